"""Watches in the simulator: every change once and in order, on any node, whatever happens to the nodes."""

import asyncio
import random

import pytest

from kvstore import limits
from kvstore.errors import Compacted, KvError, Overloaded
from kvstore.model import commands, txn_steps
from kvstore.model.primitives import Level
from kvstore.model.results import Change
from kvstore.model.transactions import transaction
from kvstore.node.local.watches import Watch, WatchEnd
from kvstore.node.node import Node
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_except

NODES = ("n1", "n2", "n3")


def put(cluster: SimCluster, key: bytes, value: bytes = b"v") -> int:
    answer = cluster.run(
        cluster.call(cluster.leader() or "n1", lambda node: node.put(key, value, level=Level.QUORUM, timeout_s=5.0))
    )
    assert answer.revision is not None
    return answer.revision


class Reader:
    """Reads a watch on one node into a list."""

    def __init__(self, cluster: SimCluster, name: str, key: bytes, *, prefix: bool, start: int | None) -> None:
        self.seen: list[Change] = []
        self.ended: WatchEnd | KvError | None = None
        self.slow = False

        async def read(node: Node) -> None:
            try:
                watch = await node.watch(key, prefix=prefix, start=start, timeout_s=5.0)
            except KvError as refused:
                self.ended = refused
                return

            loop = asyncio.get_running_loop()
            while self.ended is None:
                if self.slow:
                    await asyncio.sleep(0.01)
                    continue
                changes = await watch.changes(loop.time() + 1.0)
                if isinstance(changes, WatchEnd):
                    self.ended = changes
                else:
                    self.seen += changes

        self.future = cluster.call(name, read)

    @property
    def events(self) -> list[tuple[int, bytes, bytes | None]]:
        return [(each.revision, each.key, each.record and each.record.value) for each in self.seen]


def test_watch_on_any_node_delivers_every_change_in_order(cluster: SimCluster) -> None:
    readers = [Reader(cluster, name, b"a/", prefix=True, start=None) for name in NODES]
    key_reader = Reader(cluster, "n2", b"a/1", prefix=False, start=None)
    cluster.run_for(0.5)

    first = put(cluster, b"a/1", b"x")
    put(cluster, b"b", b"not theirs")
    put(cluster, b"a/2", b"y")
    steps = tuple(txn_steps.Put(key, b"t", lease=0) for key in (b"a/3", b"c", b"a/1"))
    cluster.run(
        cluster.call("n1", lambda node: node.write(transaction((), steps, ()), level=Level.QUORUM, timeout_s=5.0))
    )
    cluster.run(cluster.call("n3", lambda node: node.delete(b"a/2", level=Level.QUORUM, timeout_s=5.0)))
    cluster.run_for(1.0)

    expected = [
        (first, b"a/1", b"x"),
        (first + 2, b"a/2", b"y"),
        (first + 3, b"a/1", b"t"),
        (first + 3, b"a/3", b"t"),
        (first + 4, b"a/2", None),
    ]
    for reader in readers:
        assert reader.events == expected
    assert key_reader.events == [(revision, key, value) for revision, key, value in expected if key == b"a/1"]
    assert [each.previous and each.previous.value for each in key_reader.seen] == [None, b"x"]


def test_watch_from_past_revision_has_no_gap(cluster: SimCluster) -> None:
    revisions = [put(cluster, b"k", b"%d" % number) for number in range(20)]
    reader = Reader(cluster, "n2", b"k", prefix=False, start=revisions[5])
    revisions += [put(cluster, b"k", b"%d" % number) for number in range(20, 40)]
    cluster.run_for(1.0)

    assert [revision for revision, _, _ in reader.events] == revisions[5:]
    assert [value for _, _, value in reader.events] == [b"%d" % number for number in range(5, 40)]


def test_watch_starts_with_writes_after_its_creation(cluster: SimCluster) -> None:
    """Even on a lagging node, no earlier change is delivered as new."""
    behind = next(name for name in NODES if name != cluster.leader())
    cluster.partition([behind], [name for name in NODES if name != behind])
    before = put(cluster, b"k", b"before")

    reader = Reader(cluster, behind, b"k", prefix=False, start=None)
    cluster.run_for(0.2)
    cluster.network.heal_all()
    cluster.run_for(3.0)
    after = put(cluster, b"k", b"after")
    cluster.run_for(1.0)

    assert reader.events == [(after, b"k", b"after")]
    assert after == before + 1


def test_watch_from_compacted_revision_is_refused(cluster: SimCluster) -> None:
    last = [put(cluster, b"k") for _ in range(5)][-1]
    cluster.run(cluster.call("n1", lambda node: node.write(commands.compact(last - 1), timeout_s=5.0)))
    cluster.run_for(0.5)

    old, new = (Reader(cluster, "n3", b"k", prefix=False, start=start) for start in (last - 1, last))
    cluster.run_for(0.5)

    assert isinstance(old.ended, Compacted)
    assert [revision for revision, _, _ in new.events] == [last]


@pytest.mark.parametrize("compacted", [False, True])
def test_slow_reader_continues_from_the_history_while_it_is_kept(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch, compacted: bool
) -> None:
    monkeypatch.setattr(limits, "WATCH_QUEUE_CHANGES_MAX", 5)
    reader = Reader(cluster, "n1", b"", prefix=True, start=None)
    cluster.run_for(0.5)

    reader.slow = True
    cluster.run_for(1.5)
    revisions = [put(cluster, b"k") for _ in range(9)]
    if compacted:
        cluster.run(cluster.call("n1", lambda node: node.write(commands.compact(revisions[7]), timeout_s=5.0)))
    cluster.run_for(0.5)

    reader.slow = False
    cluster.run_for(0.5)

    assert [revision for revision, _, _ in reader.events] == (revisions[:5] if compacted else revisions)
    assert reader.ended == (WatchEnd("lagged", revisions[5]) if compacted else None)


def test_snapshot_install_ends_watches_that_would_have_a_gap(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    behind = next(name for name in NODES if name != cluster.leader())
    reader = Reader(cluster, behind, b"k", prefix=False, start=None)
    cluster.run_for(0.5)

    cluster.partition([behind], [name for name in NODES if name != behind])
    for number in range(300):
        last = put(cluster, b"k", b"x" * 20_000)
        if number % 20 == 10:
            leader = cluster.leader() or "n1"
            cluster.run(cluster.call(leader, lambda node, at=last: node.write(commands.compact(at), timeout_s=5.0)))
    cluster.run_for(2.0)

    cluster.network.reset(leader, behind)  # or the entries in flight would arrive before the snapshot
    cluster.network.heal_all()
    cluster.run_for(5.0)

    node = cluster.node(behind)
    assert node is not None
    assert node.compaction.installed_total >= 1
    assert reader.events == []
    assert isinstance(reader.ended, WatchEnd)
    assert reader.ended.why == "compacted"

    again = Reader(cluster, behind, b"k", prefix=False, start=node.machine.history.compacted + 1)
    cluster.run_for(1.0)
    assert [revision for revision, _, _ in again.events] == list(
        range(node.machine.history.compacted + 1, node.machine.revision + 1)
    )


@pytest.mark.parametrize("seed", long_except(range(60), [0]))
def test_watch_resumed_under_faults_sees_every_change_once(seed: int) -> None:
    silence_logs()
    cluster = SimCluster(NODES, seed=seed)
    cluster.start_all()
    cluster.run_for(2.0)

    rng = random.Random(seed)
    written: list[int] = []
    seen: list[int] = []
    for turn in range(12):
        name = rng.choice(NODES)
        if cluster.node(name) is None:
            cluster.start(name)
        resumed_from = seen[-1] + 1 if seen else 1
        reader = Reader(cluster, name, b"k", prefix=False, start=resumed_from)

        fault = rng.choice(["kill", "isolate", "pause", "nothing"])
        victim = rng.choice(NODES)
        if fault == "kill" and cluster.node(victim) is not None:
            cluster.kill(victim)
        elif fault == "isolate":
            cluster.partition([victim], [other for other in NODES if other != victim])
        elif fault == "pause":
            cluster.pause(victim)
        cluster.run_for(1.5)

        for _ in range(rng.randrange(8)):
            try:
                written.append(put(cluster, b"k", b"%d" % turn))
            except KvError as unknown:
                if unknown.outcome != "not_applied":
                    written.clear()
                    break
        cluster.run_for(rng.random())

        seen += [revision for revision, _, _ in reader.events]
        reader.ended = WatchEnd("closed", revision=0)

        cluster.network.heal_all()
        if fault == "pause":
            cluster.resume(victim)
        for each in NODES:
            if cluster.node(each) is None:
                cluster.start(each)
        cluster.run_for(3.0)

    last = Reader(cluster, "n1", b"k", prefix=False, start=seen[-1] + 1 if seen else 1)
    cluster.run_for(3.0)
    seen += [revision for revision, _, _ in last.events]

    leader = cluster.node(cluster.leader() or "n1")
    assert leader is not None
    assert seen == [revision for revision, *_ in leader.machine.changes(0, 10_000)]
    assert set(written) <= set(seen)
    cluster.close()


def test_watch_beyond_the_limit_is_refused(cluster: SimCluster) -> None:
    put(cluster, b"k")

    async def fill(node: Node) -> tuple[int, str]:
        async def opened(key: bytes) -> Watch:
            return await node.watch(key, prefix=False, start=1, timeout_s=5.0)

        held = [await opened(b"key%d" % number) for number in range(limits.WATCHES_MAX)]
        with pytest.raises(Overloaded) as refused:
            await opened(b"one more")
        assert refused.value.retry_after_s == 5.0

        held.pop()
        held.append(await opened(b"in its place"))
        return len({id(watch) for watch in held}), str(refused.value)

    count, message = cluster.run(cluster.call("n2", fill))
    assert count == limits.WATCHES_MAX == 8_192
    assert "8192 watches are open" in message
