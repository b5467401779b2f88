"""A follower that falls so far behind that it needs a snapshot."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from kvcluster.supervisor import NotReady
from kvjepsen.checking.probes import GUARDS, SURVIVAL
from kvjepsen.nemesis import guards
from kvjepsen.nemesis.crashes import freeze_after_new_file, wait_until_frozen
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.nemesis.filler import filling_log
from kvjepsen.nemesis.overtaking import Overtaking
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore import limits
from kvstore.storage.journal_format import decode_header

_FILLING_S_MAX: Final = 180.0
_POLL_S: Final = 0.05
_WATCHERS_S: Final = 0.5  # for the watchers at the other nodes to receive what is about to be compacted
_SNAPSHOTS_INSTALLED_METRIC: Final = "kv_snapshots_installed_total"


class Lag(Fault):
    """Cuts off a follower until the others have dropped the log and the history that it lacks.

    It stays alive, so the snapshot arrives at a node with watches, waiting requests and pending writes. Later
    writes at the other nodes have superseded some of those.
    """

    name = "lag"
    title = "a follower is cut off until the log that it needs is gone, and then installs a snapshot"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    nodes_min = 3
    duration_s = (0.5, 1.0)
    probes = (GUARDS, SURVIVAL)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.random_follower()
        others = context.others(target)
        installed = await context.metric(target, _SNAPSHOTS_INSTALLED_METRIC)
        writes = LastWrites(context, [target], ("one",))
        overtaking = Overtaking(context, target, context.rng.choice(others))

        async with context.cut_off([target]) as links:
            injection = Injection([target], duration_s=0.0, cut_links=links)
            yield injection

            async with writes.writing():
                await asyncio.gather(overtaking.write(), asyncio.sleep(context.rng.uniform(*self.duration_s)))
            index = await _compact_history(context, others)
            await _fill_until_log_begins_after(context, others, index)
            await self.before_snapshot(context, target)

        injection.effects.append(await self.follow_snapshot(context, target, installed))
        await writes.check_healed()
        await overtaking.check_healed()

    async def before_snapshot(self, context: FaultContext, target: str) -> None:
        """Called just before the links of `target` return."""

    async def follow_snapshot(self, context: FaultContext, target: str, installed: float) -> str:
        """Wait until `target` has more than `installed` snapshots, and describe that. Raises NotReady."""
        await context.wait_metric_above(target, _SNAPSHOTS_INSTALLED_METRIC, installed, "no snapshot was installed")
        return f"{target} installed a snapshot"


class CrashDuringInstallation(Lag):
    """Kills a follower between storing the leader's snapshot and starting its new log, or just afterwards."""

    name = "crash-install"
    title = "a follower needs a snapshot, and dies while it installs it"
    needs = Lag.needs | {Requirement.FAULT_AGENT}

    async def before_snapshot(self, context: FaultContext, target: str) -> None:
        await freeze_after_new_file(context, target, ".snap")

    async def follow_snapshot(self, context: FaultContext, target: str, installed: float) -> str:
        async with filling_log(context, context.others(target)):  # under a light load, the sync might not come
            await wait_until_frozen(context, [target], count=1)
        await context.kill_at_once([target])
        await in_thread(context.cluster.start, target)
        return f"{target} died just after it had stored a snapshot"


async def _compact_history(context: FaultContext, nodes: list[str]) -> int:
    """Drop the history so far, which a snapshot would otherwise bring along. Returns a log index from after that."""
    async with context.client_of(nodes[:1], READY_S_MAX) as client:
        written = await context.insist(lambda: client.put(FILLER_KEY, b""))
        await asyncio.sleep(_WATCHERS_S)
        await guards.compact_and_try_the_past(context, client, nodes[0], written.revision or 0)

        await context.insist(lambda: client.get(FILLER_KEY))  # now this node knows that all of the above is committed
        return int((await context.insist(client.cluster_document))["commit_index"])


async def _fill_until_log_begins_after(context: FaultContext, nodes: list[str], index: int) -> None:
    journals = [context.cluster.topology.data_dir(name) / "journal" for name in nodes]
    deadline = time.monotonic() + _FILLING_S_MAX

    async with filling_log(context, nodes):
        while min(map(dropped_index, journals)) <= index:
            await in_thread(context.cluster.check_alive, context.names)
            if time.monotonic() >= deadline:
                raise NotReady(f"{', '.join(nodes)} did not drop their log up to {index} within {_FILLING_S_MAX:g} s")
            await asyncio.sleep(_POLL_S)


def dropped_index(journal: Path) -> int:
    """The log index up to which a running node has dropped its `journal`; 0 if it is dropping a segment just now."""
    try:
        path = min(journal.glob("*.seg"), key=lambda path: int(path.stem))
        with path.open("rb") as file:
            header, _ = decode_header(file.read(limits.SEGMENT_HEADER_BYTES), str(path))
    except FileNotFoundError:
        return 0
    return header.base_index
