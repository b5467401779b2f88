"""All kinds of faults by name."""

from typing import Final

from kvjepsen.nemesis.clocks import ClockDrift, ClockJump, ClockSet, Reboot
from kvjepsen.nemesis.disks import BitFlip, DiskFull, SlowStorage, SlowSync, TornTail
from kvjepsen.nemesis.fault import Fault
from kvjepsen.nemesis.members import Lag, Membership
from kvjepsen.nemesis.memory import MemoryFull
from kvjepsen.nemesis.network import (
    Bridge,
    CutClients,
    Delay,
    Halves,
    Isolate,
    IsolateLeader,
    Loss,
    OneWay,
    Reset,
    Ring,
    Stall,
)
from kvjepsen.nemesis.overload import Overload
from kvjepsen.nemesis.power import Power
from kvjepsen.nemesis.processes import (
    Descriptors,
    Kill,
    KillAll,
    KillLeader,
    KillStarting,
    Pause,
    PauseLeader,
    Rolling,
    Transfer,
)
from kvjepsen.nemesis.webhooks import Webhook
from kvjepsen.nemesis.workers import CutWorkers, KillWorkers, PauseWorkers

FAULTS: Final[dict[str, Fault]] = {
    fault.name: fault
    for fault in (
        Kill(),
        KillLeader(),
        KillAll(),
        KillStarting(),
        Pause(),
        PauseLeader(),
        Rolling(),
        Halves(),
        Isolate(),
        IsolateLeader(),
        Bridge(),
        Ring(),
        OneWay(),
        Delay(),
        Reset(),
        Stall(),
        Loss(),
        CutClients(),
        Power(),
        TornTail(),
        BitFlip(),
        Membership(),
        DiskFull(),
        MemoryFull(),
        Overload(),
        ClockJump(),
        ClockSet(),
        ClockDrift(),
        Reboot(),
        Descriptors(),
        Lag(),
        SlowSync(),
        SlowStorage(),
        Transfer(),
        Webhook(),
        KillWorkers(),
        PauseWorkers(),
        CutWorkers(),
    )
}
