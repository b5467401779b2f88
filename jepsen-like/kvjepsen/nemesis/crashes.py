"""Crashes at moments that a random kill hardly ever meets. The check `survival` follows each."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import ClassVar, Final

from kvcluster import faults
from kvcluster.supervisor import NotReady
from kvjepsen.checking.probes import SURVIVAL
from kvjepsen.nemesis.fault import READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.nemesis.filler import filling_log
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore.errors import KvError, LocalError

_FREEZE_S_MAX: Final = 120.0
_POLL_S: Final = 0.02
_WITHOUT_MAJORITY_S: Final = 0.3
_SETTLING_S: Final = 0.2
_UNREPLICATED_S: Final = 0.1
_SYNCS_MAX: Final = 4  # enough to reach the end of the work that a new file begins


async def freeze_after_new_file(context: FaultContext, name: str, suffix: str) -> None:
    """Make node `name` freeze at one of the first syncs after its next file with `suffix` has got its name."""
    await context.send_command([name], freeze_after=[suffix, context.rng.randint(0, _SYNCS_MAX)])


async def wait_until_frozen(context: FaultContext, names: Sequence[str], count: int) -> list[str]:
    """Wait until `count` of these nodes are frozen, and return all that are. Raises NotReady."""
    deadline = time.monotonic() + _FREEZE_S_MAX
    while len(frozen := [name for name in names if context.cluster.state(name) == "paused"]) < count:
        await in_thread(context.cluster.check_alive, context.names)
        if time.monotonic() >= deadline:
            raise NotReady(f"{', '.join(names)} did not write the awaited file within {_FREEZE_S_MAX:g} s")
        await asyncio.sleep(_POLL_S)
    return frozen


class _CrashAfterNewFile(Fault):
    """Each node freezes at a step of its own, until no majority is left. The rest take writes at ONE for a moment, and
    then all are killed.
    """

    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    nodes_min = 1
    kills_together = True
    probes = (SURVIVAL,)
    suffix: ClassVar[str]

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        names = context.names
        injection = Injection(names, duration_s=0.0)
        yield injection

        writes = LastWrites(context, names, ("one", "all"))
        async with writes.writing():
            async with filling_log(context, names):
                for name in names:
                    await freeze_after_new_file(context, name, self.suffix)
                frozen = await wait_until_frozen(context, names, count=(len(names) + 1) // 2)
            await asyncio.sleep(_WITHOUT_MAJORITY_S)
            await context.kill_at_once(names)
        injection.effects.append(f"{', '.join(frozen)} died just after a new {self.suffix} file")

        await writes.restart_cut_off(names)


class CrashAfterSegment(_CrashAfterNewFile):
    """Kills the nodes while a log moves on to a new segment."""

    name = "crash-segment"
    title = "all nodes die, most of them just as they begin a new segment of a log"
    suffix = ".seg"


class CrashAfterSnapshot(_CrashAfterNewFile):
    """Kills the nodes between a snapshot and the compaction of the log that it covers."""

    name = "crash-snapshot"
    title = "all nodes die, most of them just as they have taken a snapshot"
    suffix = ".snap"


class KillIsolated(Fault):
    """Kills a node that holds pending writes at ONE and, if it led, entries that will never be committed."""

    name = "kill-isolated"
    title = "a node is cut off, takes writes at ONE, and is killed and started before its links return"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    duration_s = (0.1, 0.8)
    probes = (SURVIVAL,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.leader_or_random_node()
        writes = LastWrites(context, [target], ("one",))

        async with context.cut_off([target]) as links:
            yield Injection([target], duration_s=0.0, cut_links=links)
            async with writes.writing():
                await asyncio.sleep(context.rng.uniform(*self.duration_s))
                await context.kill_at_once([target])
            await writes.restart_cut_off([target])


class IdleFailover(Fault):
    """Deposes a leader with a single uncommitted entry, and kills it as soon as it has dropped that from its log.

    Under load a leader has many such entries, and later writes hide what it has got wrong.
    """

    name = "idle-failover"
    title = "the load pauses, the leader is cut off with one last write, and is killed once it has dropped it"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    nodes_min = 3
    probes = (SURVIVAL,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.random_follower()
        others = context.others(target)
        yield Injection([target], duration_s=0.0)

        writes = LastWrites(context, others[:1], ("all",))
        with context.pausing_load():
            await self._depose_with_one_entry(context, target, others)
            async with writes.writing():
                await context.kill_at_once([target])
        await writes.restart_cut_off([target])

    async def _depose_with_one_entry(self, context: FaultContext, target: str, others: list[str]) -> None:
        key = f"{context.new_prefix()}key"

        # A new leader restarts the timers of leases, so for a second it appends no expiry.
        async with context.client_of(others, READY_S_MAX) as client:
            await context.insist(lambda: client.transfer_leader(target))
        await asyncio.sleep(_SETTLING_S)

        # The leader takes the write only if it does not notice the cut. Opening a session would be a second entry.
        await in_thread(faults.stall, context.cluster.topology, context.links_of([target]))
        async with context.client_of([target], _UNREPLICATED_S, sessions=False) as client:
            with suppress(KvError, LocalError):
                await client.put(key, b"dropped")

        async with context.cut_off([target]), context.client_of(others, READY_S_MAX) as client:
            await context.insist(lambda: client.put(key, b"kept"))
