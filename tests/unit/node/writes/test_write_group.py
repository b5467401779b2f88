"""Which writes of a group may be attempted again (WG1 to WG3), and what the others are told."""

import pytest

from kvstore import limits, write_failures
from kvstore.errors import NoLeader, StorageFull
from kvstore.model.primitives import Level
from kvstore.node.store import Pending, RemoteWrites
from kvstore.node.writes.write_group import DEADLINE_TOLERANCE_S, WriteGroup
from kvstore.node.writes.writes import parts
from tests.support.store.fake_context import DEADLINE_S, NOW_S, fake_context


class Request(Pending):
    """Each letter of `ops` stands for a write."""

    def __init__(self, ops, *, has_left=False):
        self.ops = ops
        self.count = len(ops)
        self.level = Level.QUORUM
        self.deadline = DEADLINE_S
        self.has_left = has_left

    def is_abandoned(self):
        return self.has_left


class WorkerRequest(Request, RemoteWrites):
    async def abandoned_places(self):
        return [1]


@pytest.fixture
async def context():
    return fake_context(leads=False)


def group_of(context, *requests, is_named=False):
    return WriteGroup(context, list(requests), None, is_named=is_named, is_expensive=False)


async def writes_to_attempt(group):
    await group.drop_outdated()
    return "".join(group.undecided)


async def test_only_the_lost_writes_of_waiting_clients_are_attempted_again(context):
    group = group_of(context, Request("ab"), Request("cd", has_left=True), WorkerRequest("efg"))
    group.record(["result", *[None] * 6])
    group.on_lost(NOW_S)

    assert await writes_to_attempt(group) == "beg"
    assert group.outcomes[0] == "result"


@pytest.mark.parametrize(("is_retry", "share_of_wait", "expected"), [(False, 2, "a"), (True, 0.5, "a"), (True, 1, "")])
async def test_refused_write_of_a_closed_client_has_a_grace_period(context, is_retry, share_of_wait, expected):
    group = group_of(context, Request("a", has_left=True))
    if is_retry:
        group.on_retry()
    context.loop.now_s += share_of_wait * limits.CLOSED_CLIENT_WAIT_S_MAX

    assert await writes_to_attempt(group) == expected


@pytest.mark.parametrize(("leader", "expected"), [("n2", ""), ("n3", "a")])
async def test_there_is_no_grace_period_at_a_leader_that_was_unreachable(context, leader, expected):
    group = group_of(context, Request("a", has_left=True))
    group.on_unreached("n2")
    context.engine.leader = leader

    assert await writes_to_attempt(group) == expected


@pytest.mark.parametrize(("is_named", "late_s", "expected"), [(False, 0, "a"), (False, 0.1, ""), (True, 0.1, "a")])
async def test_time_to_repeat_an_unnamed_write_counts_from_its_first_loss(context, is_named, late_s, expected):
    group = group_of(context, Request("a"), is_named=is_named)
    group.on_lost(NOW_S)
    group.on_lost(NOW_S + 0.5)
    context.loop.now_s += context.leaders.election_wait_s + late_s

    assert await writes_to_attempt(group) == expected


async def test_no_attempt_begins_after_the_deadline(context):
    group = group_of(context, Request("a"))
    context.loop.now_s = DEADLINE_S + DEADLINE_TOLERANCE_S
    assert await writes_to_attempt(group) == "a"

    context.loop.now_s += 0.01
    assert await writes_to_attempt(group) == ""
    assert (group.outcomes[0].outcome, group.outcomes[0].required) == ("not_applied", 2)


async def test_refusal_does_not_hide_that_an_earlier_attempt_may_be_applied(context):
    group = group_of(context, Request("abc"), is_named=True)
    group.doubt = write_failures.error(write_failures.LEADER_GONE)
    committed = write_failures.error(write_failures.LEVEL_NOT_MET)
    group.record([StorageFull("full"), committed, "result"])

    assert group.outcomes == [group.doubt, committed, "result"]


@pytest.mark.parametrize("was_lost", [False, True])
async def test_lost_write_gets_no_error_after_which_a_protocol_submits_it_again(context, was_lost):
    group = group_of(context, Request("a"))
    if was_lost:
        group.on_lost(NOW_S)
    group.fail(NoLeader("there is an election"))

    assert isinstance(group.outcomes[0], NoLeader) != was_lost


@pytest.mark.parametrize("measure", [lambda count: (count, 0), lambda size: (0, size)], ids=["operations", "bytes"])
def test_groups_are_filled_up_to_their_limits(monkeypatch, measure):
    monkeypatch.setattr(limits, "BATCH_PART_OPS_MAX", 4)
    monkeypatch.setattr(limits, "BATCH_PART_BYTES_MAX", 4)

    assert list(parts([1, 3, 2, 2, 1, 9, 1], measure)) == [[1, 3], [2, 2], [1], [9], [1]]
    assert list(parts([9], measure)) == [[9]]
