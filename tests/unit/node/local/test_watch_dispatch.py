"""Changes reach many watches in slices, with shared encodings and one shared scan. None is lost or repeated."""

import asyncio
import random
from unittest import mock

import pytest

from kvstore import limits
from kvstore.model import txn_steps
from kvstore.model.commands import compact, delete, delete_range, put, set_setting
from kvstore.model.transactions import transaction
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.local.watches import WatchEnd, Watches, WatchTarget, _WatchIndex
from kvstore.state.machine import Machine
from kvstore.util.memory_budget import MemoryBudget
from tests.support.long_cases import long_except
from tests.support.steady import eventually
from tests.support.store.machines import apply, new_machine
from tests.support.turns import TurnMeter

DISTANT_DEADLINE_S = 1e12


class WatchedStore:
    def __init__(self):
        loop = asyncio.get_running_loop()
        self.machine = new_machine()
        self.watches = Watches(RequestTimeouts(loop), MemoryBudget(loop.time), self)

    def apply(self, *ops):
        apply(self.machine, *ops)
        self.watches.on_applied()

    async def synced_watch(self, watched):
        watch = self.watches.open(watched, self.machine.revision + 1)
        watch.wake()
        assert await watch.changes(DISTANT_DEADLINE_S) == []
        return watch


async def read_until_current(watch):
    """(revision, key) of all changes up to the present revision."""
    seen = []
    watch.wake()
    while events := await watch.changes(DISTANT_DEADLINE_S):
        seen += [event[:2] for event in events]
    return seen


async def test_one_change_reaches_many_watches_in_slices_and_is_encoded_once():
    store = WatchedStore()
    encode = mock.Mock(return_value=b"encoded")
    targets = [
        WatchTarget(b"config", prefix=False),
        WatchTarget(b"c", prefix=True),
        WatchTarget(b"", prefix=True, within=(b"a", b"d")),
    ]
    watches = [await store.synced_watch(targets[number % 3]) for number in range(3_000)]
    readers = [asyncio.ensure_future(watch.changes(DISTANT_DEADLINE_S)) for watch in watches]
    await asyncio.sleep(0)

    with TurnMeter() as meter:
        store.apply(put(b"config", b"v"))
        await asyncio.wait(readers, return_when=asyncio.FIRST_COMPLETED)
        assert sum(reader.done() for reader in readers) < 1_000
        results = await asyncio.gather(*readers)

    assert meter.within_budget
    assert {event.encoded(encode) for (event,) in results} == {b"encoded"}
    assert encode.call_count == 1


async def test_watches_that_resume_together_share_one_scan():
    store = WatchedStore()
    keys = 600
    changes = 6_000
    store.apply(*(put(b"%d" % (number % keys), b"") for number in range(changes)))
    watches = [store.watches.open(WatchTarget(b"%d" % number, prefix=False), 1 + number) for number in range(keys)]

    with (
        mock.patch.object(Machine, "changes", autospec=True, side_effect=Machine.changes) as read,
        TurnMeter() as meter,
    ):
        seen = await asyncio.gather(*map(read_until_current, watches))

    assert seen == [[(revision + 1, b"%d" % key) for revision in range(key, changes, keys)] for key in range(keys)]
    assert read.call_count <= 3 * changes // limits.WATCH_SLICE_CHANGES_MAX
    assert meter.within_budget


async def test_watch_that_catches_up_gets_its_scattered_changes_together(monkeypatch):
    monkeypatch.setattr(limits, "WATCH_SLICE_CHANGES_MAX", 2)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 10)
    store = WatchedStore()
    store.apply(*(put(b"%d" % (number % 20), b"") for number in range(100)))

    events = await store.watches.open(WatchTarget(b"0", prefix=False), start=1).changes(DISTANT_DEADLINE_S)
    assert [event.revision for event in events] == [1, 21, 41, 61, 81]


async def test_new_watches_cannot_keep_an_older_one_from_catching_up(monkeypatch):
    monkeypatch.setattr(limits, "WATCH_SLICE_CHANGES_MAX", 10)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 10)
    store = WatchedStore()
    store.apply(*(put(b"other", b"") for _ in range(100)), put(b"k", b""))

    first = asyncio.ensure_future(
        store.watches.open(WatchTarget(b"k", prefix=False), start=1).changes(DISTANT_DEADLINE_S)
    )
    later = []
    while not first.done():
        assert len(later) < limits.WATCHES_MAX // 2
        later.append(
            asyncio.ensure_future(
                store.watches.open(WatchTarget(b"k", prefix=False), start=1).changes(DISTANT_DEADLINE_S)
            )
        )
        await asyncio.sleep(0)

    assert {events[0].revision for events in await asyncio.gather(first, *later)} == {101}


async def test_compaction_in_the_same_loop_iteration_does_not_end_a_synced_watch():
    store = WatchedStore()
    watch = await store.synced_watch(WatchTarget(b"k", prefix=False))
    store.apply(put(b"k", b""))
    store.apply(compact(1))
    assert await read_until_current(watch) == [(1, b"k")]


@pytest.mark.parametrize("bound", ["history_bytes_max", "history_revisions_max", "tombstones_max"])
async def test_entry_that_compacts_its_own_changes_ends_no_current_watch(bound):
    store = WatchedStore()
    keys = [b"cache/%d" % number for number in range(9)]
    store.apply(set_setting(bound, 4), *(put(key, b"v") for key in keys))
    other = await store.synced_watch(WatchTarget(b"config", prefix=False))
    concerned = await store.synced_watch(WatchTarget(b"cache/", prefix=True))

    store.apply(delete_range(b"cache/", b"cache0"), put(b"config", b"v"))
    assert store.machine.history.compacted >= 10
    assert [event[:2] for event in await other.changes(DISTANT_DEADLINE_S)] == [(11, b"config")]
    assert await read_until_current(concerned) == [(10, key) for key in keys]


async def test_snapshot_without_the_history_ends_only_the_watches_that_needed_it():
    store = WatchedStore()
    behind = await store.synced_watch(WatchTarget(b"k", prefix=False))
    future = store.watches.open(WatchTarget(b"k", prefix=False), start=4)
    reading = asyncio.ensure_future(future.changes(DISTANT_DEADLINE_S))
    await asyncio.sleep(0)

    store.machine = new_machine()
    apply(store.machine, put(b"k", b""), put(b"k", b""))
    store.apply(compact(2))
    behind.wake()  # a watch that has skipped the changes then reports progress, and does not wait
    assert await behind.changes(DISTANT_DEADLINE_S) == WatchEnd("compacted", 3)

    store.apply(put(b"k", b""), put(b"k", b""))
    assert [event.revision for event in await reading] == [4]


async def test_queue_holds_a_bounded_number_of_bytes(monkeypatch):
    monkeypatch.setattr(limits, "WATCH_QUEUE_BYTES_MAX", 2_500)
    store = WatchedStore()
    watch = await store.synced_watch(WatchTarget(b"", prefix=True))
    store.apply(*(put(b"%d" % number, bytes(1_000)) for number in range(7)))
    assert [len(await watch.changes(DISTANT_DEADLINE_S)) for _ in range(3)] == [3, 3, 1]


async def test_unread_queues_stay_within_the_memory_budget_and_eviction_loses_nothing():
    store = WatchedStore()
    budget = store.watches.budget
    budget.bytes_max = 8 << 20
    watches = [await store.synced_watch(WatchTarget(b"", prefix=True)) for _ in range(20)]

    store.apply(*(put(b"%d" % number, bytes(10_000)) for number in range(100)))
    await eventually(lambda: store.watches.dispatched == 100)
    assert 0 < budget.usage()["watches"] < budget.bytes_max // 2

    with budget.account("messages") as other:
        other.add(budget.bytes_max)
    assert budget.evictions["watches"] > 0

    for watch in watches:
        assert [revision for revision, _ in await read_until_current(watch)] == list(range(1, 101))
    assert budget.used == 0


@pytest.mark.parametrize("seed", long_except(range(20), [0, 1, 3, 4]))
async def test_every_change_arrives_once_and_before_later_progress_reports(seed, monkeypatch):
    """With tiny limits, watches pause, catch up from the history and rejoin at every possible point of the dispatch."""
    rng = random.Random(seed)
    store = WatchedStore()
    for name in ("TURN_ITEMS", "SLICE_ITEMS", "WATCH_QUEUE_CHANGES", "WATCH_SLICE_CHANGES"):
        monkeypatch.setattr(limits, f"{name}_MAX", rng.choice((1, 3, 20, 200)))
    monkeypatch.setattr("kvstore.node.local.watches.WATCH_BACKLOG_CHANGES_MAX", rng.choice((1, 3, 20, 200)))

    keys = [b"a", b"a1", b"a2", b"a3", b"b"]
    targets = {
        WatchTarget(b"a", prefix=False): keys[:1],
        WatchTarget(b"a", prefix=True): keys[:4],
        WatchTarget(b"a", prefix=True, within=(b"a1", b"a3")): keys[1:3],
        WatchTarget(b"", prefix=True, within=(b"a3", None)): keys[3:],
    }

    async def read(watched, start, watch):
        seen = []
        while True:
            seen += [event[:2] for event in await watch.changes(DISTANT_DEADLINE_S)]
            history = [change[:2] for change in store.machine.changes(start - 1, 10_000)]
            assert seen == [(at, key) for at, key in history if at <= watch.revision and key in targets[watched]]
            if written and watch.revision >= store.machine.revision:
                return
            for _ in range(rng.choice((0, 0, 1, 30))):
                await asyncio.sleep(0)

    readers = []
    watches = []
    written = False
    for _ in range(150):
        multi_put = transaction((), tuple(txn_steps.Put(key, b"", lease=0) for key in rng.sample(keys, 3)), ())
        store.apply(rng.choice((put(rng.choice(keys), b""), delete(rng.choice(keys)), multi_put)))
        if rng.random() < 0.1:
            watched = rng.choice(list(targets))
            start = rng.randint(1, store.machine.revision + 3)
            watches.append(store.watches.open(watched, start))
            readers.append(asyncio.ensure_future(read(watched, start, watches[-1])))
        if watches and rng.random() < 0.2:
            rng.choice(watches).wake()
        for _ in range(rng.choice((0, 1, 10))):
            await asyncio.sleep(0)

    written = True
    for watch in watches:
        watch.wake()
    async with asyncio.timeout(60):
        await asyncio.gather(*readers)


def test_index_forgets_the_length_of_a_prefix_that_is_no_longer_watched():
    index = _WatchIndex()
    watch = mock.Mock(watched=WatchTarget(b"a/", prefix=True))
    index.add(watch)
    index.remove(watch)
    assert index._prefix_lengths == {}


async def test_watches_that_a_dispatch_skips_count_as_work():
    store = WatchedStore()
    index = _WatchIndex()
    store.apply(put(b"k", b"v"))
    for _ in range(80):
        index.add(mock.Mock(watched=WatchTarget(b"k", prefix=False)))

    with TurnMeter() as meter:
        await index.dispatch(store.machine.changes(0, 1), eligible=())
    assert meter.total >= 10


async def test_changes_beyond_a_full_backlog_are_dispatched_once(monkeypatch):
    monkeypatch.setattr("kvstore.node.local.watches.WATCH_BACKLOG_CHANGES_MAX", 3)
    store = WatchedStore()
    await store.synced_watch(WatchTarget(b"", prefix=True))

    with mock.patch.object(_WatchIndex, "dispatch") as dispatch:
        store.apply(*(put(b"%d" % number, b"") for number in range(10)))
        await eventually(lambda: store.watches.dispatched == 10)
    assert [change[0] for call in dispatch.call_args_list for change in call.args[0]] == list(range(1, 11))
