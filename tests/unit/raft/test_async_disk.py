"""A leader that syncs its journal off the event loop: which copies count, and what waits for the sync."""

import asyncio
import errno
import threading

from kvstore.storage.disk import DiskThread
from kvstore.storage.journal import JournalFailed
from tests.support.store.lab import Lab, LabNode, plain_append


def slow_leader(lab: Lab) -> tuple[LabNode, LabNode, LabNode]:
    """Return a leader whose fsyncs the test completes by hand, and its two followers."""
    leader = lab.elect()
    leader.slow_disk = True
    first, second = (node for node in lab.nodes.values() if node is not leader)
    return leader, first, second


def test_two_followers_commit_before_the_leaders_fsync(lab: Lab) -> None:
    leader, first, second = slow_leader(lab)
    outcome = leader.propose(b"x")
    index = leader.journal.last_index

    lab.deliver((leader.name, first.name))
    lab.deliver((first.name, leader.name))
    assert (outcome, leader.journal.durable_index) == ([], index - 1), "one of three is no majority"

    lab.deliver((leader.name, second.name))
    lab.deliver((second.name, leader.name))
    assert (outcome, leader.log) == ([b"x"], [b"x"])
    assert leader.member.count_voters_holding(index) == 2

    leader.finish()
    assert leader.member.count_voters_holding(index) == 3


def test_a_leader_counts_its_own_copy_when_its_fsync_has_ended(lab: Lab) -> None:
    leader, first, _ = slow_leader(lab)
    outcome = leader.propose(b"x")
    lab.deliver((leader.name, first.name))
    lab.deliver((first.name, leader.name))
    assert outcome == []

    leader.finish()
    leader.run()
    assert outcome == [b"x"]


def test_proposals_during_an_fsync_form_one_group_commit(lab: Lab) -> None:
    leader, _, _ = slow_leader(lab)
    last_index = leader.journal.last_index
    for command in (b"x", b"y", b"z"):
        leader.propose(command)

    leader.finish()
    leader.run()
    assert leader.journal.durable_index == last_index + 1

    leader.finish()
    assert (leader.journal.durable_index, leader.disk_job) == (last_index + 3, None)


def test_deposed_leader_completes_pending_fsync_before_replying(lab: Lab) -> None:
    leader, first, _ = slow_leader(lab)
    shared = leader.journal.entries[-1]
    leader.propose(b"x")
    index = leader.journal.last_index
    term = leader.member.term
    assert leader.disk_job is not None

    entries = [(term + 1, b"\x00y")]
    conflicting = plain_append(
        term + 1, seq=1, prev_index=shared.index, prev_term=shared.term, commit_index=shared.index, entries=entries
    )
    replies = lab.wires[leader.name, first.name]
    replies.clear()
    leader.member.peer_message(first.name, conflicting)

    for _ in ("the truncated entry", "the new term and its entry"):  # one sync for each
        leader.run()
        assert (list(replies), leader.journal.durable_index) == ([], index - 1)
        leader.finish()

    leader.run()
    assert [(reply.term, reply.index) for reply in replies] == [(term + 1, index)]
    assert leader.disk_job is None
    assert leader.journal.entries[-1] == (b"\x00y", index, term + 1)
    assert leader.journal.durable_index == index

    restarted = LabNode(lab, leader.name, leader.disk)
    assert restarted.journal.entries == leader.journal.entries


def test_follower_syncs_in_the_background_while_it_writes_a_large_snapshot(lab: Lab) -> None:
    leader, follower, other = slow_leader(lab)
    follower.slow_disk = True
    follower.snapshots.writes_large_snapshot = True

    outcome = leader.propose(b"x")
    lab.settle()
    assert (outcome, follower.journal.durable_index) == ([], other.journal.durable_index - 1)
    assert follower.journal.entries[-1] == other.journal.entries[-1]

    follower.finish()
    lab.advance(0.002, step=0.001)
    assert outcome == [b"x"]


def test_failed_background_fsync_stops_the_node(lab: Lab) -> None:
    leader, first, _ = slow_leader(lab)
    outcome = leader.propose(b"x")

    leader.disk.failing["sync"] = errno.EIO
    leader.finish()
    lab.deliver((leader.name, first.name))
    lab.deliver((first.name, leader.name))
    leader.run()

    assert isinstance(leader.error, JournalFailed)
    assert leader.log == []
    assert len(outcome) == 1
    assert isinstance(outcome[0], Exception)


async def test_disk_thread_reports_each_completion_once() -> None:
    thread = DiskThread(asyncio.get_running_loop())
    completions: asyncio.Queue[tuple[int, OSError | None]] = asyncio.Queue()
    for number in range(3):
        thread.start(lambda: None, lambda error, number=number: completions.put_nowait((number, error)))  # type: ignore[misc]
        assert await completions.get() == (number, None)

    disk_error = OSError(errno.EIO, "no")

    def fail() -> None:
        raise disk_error

    thread.start(fail, lambda error: completions.put_nowait((3, error)))
    assert await completions.get() == (3, disk_error)

    thread.close()
    assert completions.empty()


async def test_finish_runs_the_callback_before_returning() -> None:
    thread = DiskThread(asyncio.get_running_loop())
    release = threading.Event()
    completions = []
    thread.start(release.wait, completions.append)  # type: ignore[arg-type]
    assert completions == []

    release.set()
    thread.finish()
    assert completions == [None]

    completed = asyncio.Event()

    def on_completion(error: OSError | None) -> None:
        completions.append(error)
        completed.set()

    thread.start(lambda: None, on_completion)
    await completed.wait()
    assert completions == [None, None], "the first callback is not called again"
    thread.close()
