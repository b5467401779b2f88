"""The services of a node in states that clients seldom bring about."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.model import commands, steps
from kvstore.model.primitives import Stamp
from kvstore.node import queries
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.node.store import Pending
from tests.support.store.sim_deadlines import call
from tests.support.store.sim_levels import (
    ALL,
    ONE,
    QUORUM,
    alarms,
    isolate,
    leader_and_followers,
    running,
    value,
    write,
    write_one,
)


def test_stamp_of_an_unknown_member_makes_a_node_catch_up(cluster):
    """The entries that it lacks may add that member."""
    leader, follower, _ = leader_and_followers(cluster)
    cluster.network.extra_s[leader, follower] = 0.1
    write(cluster, leader, b"k", b"v")
    call(
        cluster,
        lambda node: node.wait_for_stamps([Stamp(ms=1, counter=0, node="n4", sequence=1)], timeout_s=2.0),
        follower,
    )
    assert running(cluster, follower).machine.get(b"k") is not None


def test_idle_node_leaves_its_epoch_when_a_copy_of_it_has_used_a_higher_one(cluster):
    leader, follower, other = leader_and_followers(cluster)
    hints = running(cluster, follower)._hints
    foreign_epoch = hints.epoch + (5 << 32)
    write_one(cluster, other, b"k", b"v")
    op = running(cluster, other)._hints.oldest.op
    cluster.run_for(0.5)

    async def hand_off_as_the_copy(node):
        await node._proposals.add_hints(
            [op], commands.Origin(follower, foreign_epoch, previous_epoch=0, first_sequence=1)
        )

    call(cluster, hand_off_as_the_copy, leader)
    cluster.run_for(0.2)
    assert hints.epoch > foreign_epoch


def test_names_of_keys_are_those_of_the_requested_revision(cluster):
    revision = write(cluster, "n1", b"old", b"v").revision
    write(cluster, "n1", b"old", None)
    write(cluster, "n1", b"new", b"v")

    query = queries.key_names(b"", None, limit=10, after=None, revision=revision)
    assert call(cluster, lambda node: node.view(query, timeout_s=2.0)).names == [b"old"]


def test_answered_batches_do_not_fill_their_session(cluster, monkeypatch):
    async def write_batches(node):
        writer = AtomicBatchWriter(node, asyncio.get_running_loop())
        with mock.patch.object(node, "write", wraps=node.write) as written:
            for _ in range(5):
                await writer.write((), [steps.Put((b"k",), b"v", ttl_ms=0)], auth_revision=0, timeout_s=2.0)
        return written.call_args.args[0]

    monkeypatch.setattr(limits, "ATOMIC_BATCH_SESSION_WRITES_MAX", 2)
    assert commands.is_repeatable(call(cluster, write_batches))


def test_submitted_write_knows_its_level_when_it_completes(cluster):
    completed = []

    class Request(Pending):
        def on_result(self, _results, _first, _entry):
            completed.append(self.level)

    async def submit_at_each_level(node):
        for level in (ONE, QUORUM, ALL):
            node.submit(Request(), [commands.put(b"k", b"v")], level, asyncio.get_running_loop().time() + 2.0)
            await asyncio.sleep(0.2)

    call(cluster, submit_at_each_level)
    assert completed == [ONE, QUORUM, ALL]


def test_node_that_is_cut_off_reports_its_staleness_and_the_age_of_its_hints(cluster):
    _, follower, _ = leader_and_followers(cluster)
    node = running(cluster, follower)
    assert node.oldest_hint_age_s == 0

    isolate(cluster, follower)
    write_one(cluster, follower, b"k", b"v")
    cluster.run_for(0.5)

    assert 0 < node.oldest_hint_age_s < 0.6
    with pytest.raises(DeadlineExceeded, match=r"its staleness is \d+ ms"):
        value(cluster, follower, b"k", ONE, max_staleness_s=0.1, timeout_s=0.1)


@pytest.mark.parametrize(
    ("is_cut_off", "expected"), [(False, {("divergence", "n3")}), (True, set())], ids=["connected", "cut off"]
)
def test_digests_are_compared_only_by_a_node_that_has_a_leader(cluster, is_cut_off, expected):
    if is_cut_off:
        isolate(cluster, "n1")
        cluster.run_for(2.0)

    statuses = [SimpleNamespace(alarms=[], digests=[(7, digest)]) for digest in (1, 1, 2)]
    running(cluster, "n1")._overview._compare_digests(["n1", "n2", "n3"], statuses)
    assert alarms(cluster, "n1") == expected


def test_closed_node_leaves_no_timers(cluster):
    async def timers_after_closing(node):
        await cluster.processes[node.name].member.close()
        await node.close()
        await asyncio.sleep(0.1)
        loop = asyncio.get_running_loop()
        later = loop.create_future()
        loop.call_later(3.0, later.set_result, None)
        with mock.patch.object(loop, "call_later", wraps=loop.call_later) as call_later:
            await later
        return call_later.call_args_list

    assert call(cluster, timers_after_closing) == []
