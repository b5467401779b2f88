"""Reads return the latest committed write, and the history does not change.

1. A read at QUORUM or ALL has every revision that was acknowledged, or applied on any node, before it was sent. Reads
   overlap, so that one arrives while its node waits for the read index of another.
2. A read at ONE with `min_revision` has that revision.
3. The pages of a range at a past revision show exactly that revision, even if each comes from another node.
4. With several voters, a read at QUORUM or ALL takes a round trip, even at the leader.
"""

import asyncio
from functools import partial
from itertools import count
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.own_entries import MEMBER_CHANGE, NEW_TERM, OwnEntry
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.base import TIMEOUT_S, Prober, unless_failed
from kvjepsen.simulator.probers.timeline import Timeline
from kvstore.model import commands
from kvstore.model.primitives import Level, prefix_end
from kvstore.model.results import Record
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess

_KEY: Final = b"prober/read"
_LISTED_PREFIX: Final = b"k"  # the keys of the main clients
# A read that takes this long is followed by another, and so on at growing intervals.
_OVERLAP_DELAYS_S: Final = (0.1, 0.2, 0.3, 0.6)


class ReadProber(Prober):
    """Reads at every node around each of its writes, at each node that starts, and amid the leader's own entries."""

    NAME = "reads"

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._floor = 0
        self._listings: list[tuple[int, list[tuple[bytes, Record]]]] = []

    async def run(self) -> None:
        for number in count():
            await self.pause(0.5)
            self.tasks.start(self._write_amid_reads(b"%d" % number))
            if self.rng.random() < 0.3:
                self.tasks.start(self._list_past_revision())

    def on_boot(self, process: SimProcess, _opened: DataDirectory) -> None:
        self.tasks.start(self._read(process.name))

    def on_own_entry(self, entry: OwnEntry) -> None:
        if entry.kind in (NEW_TERM, MEMBER_CHANGE) or self.rng.random() < 0.1:
            self.tasks.start(self._read(entry.host))

    async def _write_amid_reads(self, value: bytes) -> None:
        for host in self.nodes():
            self.tasks.start(self._read_while_delayed(host))
        await asyncio.sleep(self.rng.uniform(0.0, self.rng.choice((0.001, 0.02))))

        revision = await unless_failed(self.cluster.call(self.leading_host(), partial(_put, value)))
        if revision is not None:
            self._floor = max(self._floor, revision)
            for host in self.nodes():
                self.tasks.start(self._read(host))

    async def _read_while_delayed(self, host: str) -> None:
        """Read, and as long as that read waits, read again after other clients' writes."""
        first = self.tasks.start(self._read(host))
        revision = self.newest_revision()
        for delay_s in _OVERLAP_DELAYS_S:
            await asyncio.sleep(delay_s)
            if first.done():
                return
            if self.newest_revision() > revision:
                revision = self.newest_revision()
                self.tasks.start(self._read(host))

    async def _read(self, host: str) -> None:
        floor = max(self._floor, self.newest_revision())
        level = self.rng.choices((Level.QUORUM, Level.ALL, Level.ONE), (17, 1, 2))[0]
        min_revision = floor if level is Level.ONE else None
        sent_s = self.cluster.time.now
        had_other_voters = self._has_other_voters(host)
        get = partial(SimNode.get, key=_KEY, level=level, min_revision=min_revision, timeout_s=TIMEOUT_S)
        response = await unless_failed(self.cluster.request(host, get))
        if response is None:
            return

        is_immediate = level is not Level.ONE and self.cluster.time.now == sent_s
        if is_immediate and had_other_voters and self._has_other_voters(host):
            raise Violation(f"an unconfirmed read at {level.value}: {host} responded without a round trip")
        if response.revision < floor:
            raise Violation(
                f"a stale read at {level.value}: {host} returned revision {response.revision}, "
                f"but {floor} was committed before the request at {sent_s:.6f} s"
            )
        self._floor = max(self._floor, response.revision)
        self.checked += 1

    def _has_other_voters(self, host: str) -> bool:
        node = self.cluster.node(host)
        return node is not None and len(node.engine.configuration.voters) > 1

    async def _list_past_revision(self) -> None:
        revision = max(self.newest_revision() - self.rng.randrange(10), 1)
        read_page = partial(
            SimNode.range,
            start=_LISTED_PREFIX,
            end=prefix_end(_LISTED_PREFIX),
            revision=revision,
            limit=self.rng.randint(1, 4),
            level=Level.ONE,
            timeout_s=TIMEOUT_S,
        )
        records: list[tuple[bytes, Record]] = []
        while page := await unless_failed(self.cluster.request(self.any_host(), read_page)):
            records += page.records
            if page.next_key is None:
                self._listings.append((revision, records))
                return
            read_page = partial(read_page, after=page.next_key)
            await asyncio.sleep(self.rng.uniform(0.0, 0.1))

    def check(self, timeline: Timeline) -> None:
        for revision, records in self._listings:
            expected = sorted(timeline.records(_LISTED_PREFIX, revision).items())
            if records != expected:
                raise Violation(f"a past revision has changed: {revision} was {expected!r:.600}, not {records!r:.600}")
            self.checked += 1


async def _put(value: bytes, node: SimNode) -> int:
    auth_revision = node.auth.revision if node.auth.enabled else 0
    written = await node.write(commands.checked(commands.put(_KEY, value), auth_revision), timeout_s=TIMEOUT_S)
    return written.result.revision
