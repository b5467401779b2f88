"""A single watch: progress requests are answered promptly, and resuming on another node repeats no change."""

import asyncio
from types import SimpleNamespace

from kvstore.model.commands import delete, put
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.local.watches import WatchEnd, Watches, WatchTarget
from kvstore.state.machine import Machine
from kvstore.util.memory_budget import MemoryBudget
from tests.support.steady import deadline_in, eventually
from tests.support.store.machines import apply, new_machine


def watches_of(machine: Machine) -> Watches:
    loop = asyncio.get_running_loop()
    return Watches(RequestTimeouts(loop, bucket_s=0.001), MemoryBudget(loop.time), SimpleNamespace(machine=machine))


async def test_progress_request_during_catch_up_reports_the_revision_reached() -> None:
    machine = new_machine()
    for _ in range(10):
        apply(machine, put(b"other", b""))
    watch = watches_of(machine).open(WatchTarget(b"k", prefix=False), start=1)

    reading = asyncio.ensure_future(watch.changes(deadline_in(60)))
    await asyncio.sleep(0)  # it is catching up and not yet waiting
    watch.wake()
    async with asyncio.timeout(5):
        assert await reading == []
    assert watch.revision == 10


async def test_progress_request_during_dispatch_is_answered_next() -> None:
    machine = new_machine()
    watches = watches_of(machine)
    watch = watches.open(WatchTarget(b"k", prefix=False), start=1)
    assert await watch.changes(deadline_in(0.001)) == []

    apply(machine, put(b"k", b""))
    watches.on_applied()
    assert len(await watch.changes(deadline_in(60))) == 1  # type: ignore[arg-type]

    apply(machine, put(b"other", b""))
    watches.on_applied()
    watch.wake()  # no reader is waiting
    async with asyncio.timeout(5):
        assert await watch.changes(deadline_in(60)) == []
    assert watch.revision == 2
    assert await watch.changes(deadline_in(0.01)) == []


async def test_closed_watch_resumes_after_its_last_delivered_revision() -> None:
    machine = new_machine()
    watches = watches_of(machine)
    watch = watches.open(WatchTarget(b"k", prefix=False), start=1)
    assert await watch.changes(deadline_in(0.001)) == []

    for _ in range(3):
        apply(machine, put(b"k", b""))
        watches.on_applied()
    await eventually(lambda: watches.dispatched == 3)

    watches.close()
    changes = await watch.changes(deadline_in(60))
    assert [change.revision for change in changes] == [1, 2, 3]  # type: ignore[union-attr]
    assert await watch.changes(deadline_in(60)) == WatchEnd("closed", 4)


async def test_watch_that_has_ended_resumes_at_the_changes_that_closing_it_drops() -> None:
    machine = new_machine()
    watches = watches_of(machine)
    watch = watches.open(WatchTarget(b"k", prefix=False), start=1)
    assert await watch.changes(deadline_in(0.001)) == []

    for key in (b"other", b"k", b"k"):
        apply(machine, put(key, b""))
        watches.on_applied()
    await eventually(lambda: watches.dispatched == 3)

    watches.close()  # the node stops
    watch.close()  # and becomes unavailable before a slow reader has emptied the queue
    watch.close()
    assert await watch.changes(deadline_in(60)) == WatchEnd("closed", 2)


async def test_range_watch_delivers_nothing_outside_its_range() -> None:
    machine = new_machine()
    watches = watches_of(machine)
    apply(machine, put(b"a0", b""), put(b"a1", b""), put(b"a2", b""))
    watch = watches.open(WatchTarget(b"a", prefix=True, within=(b"a1", b"a2")), start=1)
    changes = [await watch.changes(deadline_in(60))]
    assert await watch.changes(deadline_in(0.001)) == []

    apply(machine, delete(b"a0"), delete(b"a1"), delete(b"a2"))
    watches.on_applied()
    changes.append(await watch.changes(deadline_in(60)))
    assert [[change.key for change in some] for some in changes] == [[b"a1"], [b"a1"]]  # type: ignore[union-attr]
