"""All kinds of faults by name."""

from typing import Final

from kvjepsen.nemesis.clocks import ClockDrift, ClockJump, ClockSet, Reboot
from kvjepsen.nemesis.crashes import CrashAfterSegment, CrashAfterSnapshot, IdleFailover, KillIsolated
from kvjepsen.nemesis.disks import BitFlip, DiskFull, SlowStorage, SlowSync, TornTail, WrongDisk
from kvjepsen.nemesis.elections import StaleCandidate
from kvjepsen.nemesis.fault import Fault
from kvjepsen.nemesis.guards import Guards
from kvjepsen.nemesis.lag import CrashDuringInstallation, Lag
from kvjepsen.nemesis.members import Membership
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
from kvjepsen.nemesis.power import PowerLoss
from kvjepsen.nemesis.processes import (
    ExhaustDescriptors,
    Kill,
    KillAll,
    KillLeader,
    KillStarting,
    Pause,
    PauseLeader,
    RollingRestart,
    TransferLeadership,
)
from kvjepsen.nemesis.races import Races
from kvjepsen.nemesis.webhooks import WebhookFault
from kvjepsen.nemesis.workers import CutWorkers, KillWorkers, PauseWorkers

FAULTS: Final[dict[str, Fault]] = {
    fault.name: fault
    for fault in (
        Kill(),
        KillLeader(),
        KillAll(),
        KillStarting(),
        KillIsolated(),
        IdleFailover(),
        StaleCandidate(),
        CrashAfterSegment(),
        CrashAfterSnapshot(),
        CrashDuringInstallation(),
        Pause(),
        PauseLeader(),
        RollingRestart(),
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
        PowerLoss(),
        TornTail(),
        BitFlip(),
        WrongDisk(),
        Membership(),
        Guards(),
        Races(),
        DiskFull(),
        MemoryFull(),
        Overload(),
        ClockJump(),
        ClockSet(),
        ClockDrift(),
        Reboot(),
        ExhaustDescriptors(),
        Lag(),
        SlowSync(),
        SlowStorage(),
        TransferLeadership(),
        WebhookFault(),
        KillWorkers(),
        PauseWorkers(),
        CutWorkers(),
    )
}
