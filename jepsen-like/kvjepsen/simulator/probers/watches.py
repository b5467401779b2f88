"""A watch delivers every change once and in order, or says that it cannot.

1. Its events are exactly those of the log, from its start up to the revision that it reports or names for resuming.
2. It keeps up with its node, and never reports progress beyond it or ahead of its events, even on request.
3. It ends as `compacted` or `lagged` only if the history no longer reaches it, as after an installed snapshot.
4. A watch "from now on" begins after every committed write.
"""

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.base import TIMEOUT_S, Prober, unless_failed
from kvjepsen.simulator.probers.timeline import Timeline
from kvstore.errors import KvError
from kvstore.model.results import Change
from kvstore.node.base.directory import DataDirectory
from kvstore.node.store import Watch, WatchEnd
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess

_PREFIXES: Final = (b"", b"k", b"k", b"k1", b"prober/")
_PROGRESS_S: Final = 0.5
# One wait may end without progress because the process was paused.
_WAITS_WITHOUT_PROGRESS_MAX: Final = 3


@dataclass(slots=True)
class _Delivery:
    """What one watch has delivered as all changes after the revision `after`, and up to `until`."""

    host: str
    prefix: bytes
    after: int
    until: int
    events: list[Change] = field(default_factory=list)


class WatchProber(Prober):
    """Keeps a watch open in every process. Its reader is slow at times."""

    NAME = "watches"

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._deliveries: list[_Delivery] = []

    def on_boot(self, process: SimProcess, _opened: DataDirectory) -> None:
        self.tasks.start(unless_failed(self.cluster.call(process.name, partial(self._keep_watching, process.name))))

    async def _keep_watching(self, host: str, node: SimNode) -> None:
        while self.is_active:
            with suppress(KvError):
                await self._watch(host, node)
            await asyncio.sleep(0.1)

    async def _watch(self, host: str, node: SimNode) -> None:
        prefix = self.rng.choice(_PREFIXES)
        newest = self.newest_revision()
        present = node.machine.revision
        past = max(present - self.rng.randrange(30), node.machine.history.compacted)
        # A client that resumes at another node may be behind that node, or ahead of it.
        start = self.rng.choice((None, present + 1, past + 1, past + 1, newest + 1))

        with closing(await node.watch(prefix, prefix=True, start=start, timeout_s=TIMEOUT_S)) as watch:
            if start is None and watch.revision < newest:
                raise Violation(f"a watch begins in the past: at {host} after {watch.revision}, instead of {newest}")
            after = watch.revision if start is None else start - 1
            delivery = _Delivery(host, prefix, after, after)
            self._deliveries.append(delivery)
            await self._read(node, watch, delivery)

    async def _read(self, node: SimNode, watch: Watch, delivery: _Delivery) -> None:
        loop = asyncio.get_running_loop()
        waits_without_progress = 0
        while self.rng.random() > 0.02:  # now and then, another kind of watch takes its place
            was_behind = delivery.until < node.machine.revision
            if was_behind and self.rng.random() < 0.2:
                watch.wake()
            events = await watch.changes(loop.time() + _PROGRESS_S)
            if not self.is_active:
                return
            if not isinstance(events, list):
                _record_end(node, events, delivery)
                return

            if watch.revision > max(node.machine.revision, delivery.after):
                raise Violation(f"a watch is ahead of its node: {delivery.host} reports revision {watch.revision}")
            if events and events[0].revision <= delivery.until:
                raise Violation(f"a watch goes back: {delivery.host} sent {events[0].revision} after {delivery.until}")
            is_stuck = was_behind and watch.revision == delivery.until
            waits_without_progress = waits_without_progress + 1 if is_stuck else 0
            if waits_without_progress > _WAITS_WITHOUT_PROGRESS_MAX:
                raise Violation(f"a watch is stuck at {watch.revision}, and {delivery.host} at {node.machine.revision}")

            delivery.events += events
            delivery.until = watch.revision
            if self.rng.random() < 0.2:
                await asyncio.sleep(self.rng.uniform(0.0, 0.6))

    def check(self, timeline: Timeline) -> None:
        for delivery in self._deliveries:
            changes = timeline.changes(delivery.prefix, delivery.after, delivery.until)
            for event, change in zip_longest(delivery.events, changes):
                if event != change:
                    raise Violation(
                        f"a watch differs from the log: {delivery.host} delivered {event!r:.400} for {change!r:.400}"
                    )
            self.checked += len(changes)


def _record_end(node: SimNode, end: WatchEnd, delivery: _Delivery) -> None:
    if end.why != "closed" and delivery.until >= node.machine.history.compacted:
        raise Violation(f"a watch has ended without cause: {end} at {delivery.host}, after {delivery.until}")
    if end.why != "compacted":
        delivery.until = end.revision - 1  # its client resumes there, and expects to miss nothing
