"""Reads at level ALL share a survey, and keep their guarantees."""

import asyncio
from contextlib import nullcontext

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvstore import limits
from kvstore.errors import KvError, MembersUnreachable
from kvstore.model import commands, steps
from kvstore.node import peer_api
from kvstore.transport.messages import Append, Call
from tests.support.store.sim_deadlines import call
from tests.support.store.sim_levels import ALL, leader_and_followers, three_nodes, value, values, write, write_one


@pytest.fixture
def cluster():
    cluster = three_nodes()
    write(cluster, "n1", b"k", b"old", ALL)
    yield cluster
    cluster.close()


def record_calls(cluster, name):
    """A list that collects the calls which reads at level ALL make to `name`."""
    methods = []
    calls = cluster.node(name)._calls
    receive = calls.on_message

    def record(peer, message):
        if isinstance(message, Call) and message.method in ("survey", "drain", "inspect"):
            methods.append(message.method)
        receive(peer, message)

    calls.on_message = record
    return methods


def drop_entries_for(cluster, name, seconds):
    """For a while, `name` gets calls and their responses, but no entries."""
    engine = cluster.node(name).engine
    receive = engine.peer_message
    until = cluster.time.now + seconds

    def drop_entries(peer, message, more):
        if not isinstance(message, Append) or cluster.time.now > until:
            receive(peer, message, more)

    engine.peer_message = drop_entries


def start_reads(cluster, name, timeouts_s):
    async def read_together(node):
        reads = [node.get(b"k", level=ALL, timeout_s=timeout_s) for timeout_s in timeouts_s]
        return await asyncio.gather(*reads, return_exceptions=True)

    return cluster.call(name, read_together)


def test_reads_that_arrive_together_share_a_call(cluster):
    methods = record_calls(cluster, "n2")

    answers = cluster.run(start_reads(cluster, "n1", timeouts_s=[2.0] * (peer_api.SURVEY_KEYS_MAX + 1)))
    assert {answer.record.value for answer in answers} == {b"old"}
    assert methods == ["survey"] * 2


def test_read_does_not_join_a_survey_that_has_begun(cluster):
    leader, near, _ = leader_and_followers(cluster)
    cluster.network.extra_s[near, leader] = 0.1
    start_reads(cluster, leader, timeouts_s=[2.0])
    cluster.run_for(0.03)

    write_one(cluster, near, b"k", b"new")
    assert value(cluster, leader, b"k", ALL) == b"new"


@pytest.mark.parametrize(
    ("mutant", "expected"), [(nullcontext, b"new"), (MUTANTS["all-at-read-index"], b"old")], ids=["correct", "mutant"]
)
def test_read_sees_a_handoff_that_follows_its_read_index(cluster, mutant, expected):
    leader, holder, reader = leader_and_followers(cluster)
    cluster.network.extra_s[holder, leader] = 0.05
    write_one(cluster, holder, b"k", b"new")

    with mutant():
        reads = start_reads(cluster, reader, timeouts_s=[2.0])
        cluster.run_for(0.03)
        drop_entries_for(cluster, reader, seconds=0.1)
        assert cluster.run(reads)[0].record.value == expected


@pytest.mark.parametrize("new", [b"new", None], ids=["put", "delete"])
def test_every_voter_has_the_value_that_a_read_has_returned(cluster, new):
    leader, near, far = leader_and_followers(cluster)
    cluster.network.extra_s[leader, far] = 0.1
    write(cluster, leader, b"k", new)

    assert value(cluster, near, b"k", ALL) == new
    assert values(cluster, b"k") == [new] * 3


def test_each_read_of_a_survey_keeps_its_own_deadline(cluster):
    _, near, far = leader_and_followers(cluster)
    cluster.network.extra_s[far, near] = 0.3

    short, long = cluster.run(start_reads(cluster, near, timeouts_s=[0.1, 3.0]))
    assert (type(short), short.missing, long.record.value) == (MembersUnreachable, (far,), b"old")


def test_every_voter_has_a_key_of_another_type_after_it_was_read(cluster):
    _, near, far = leader_and_followers(cluster)
    drop_entries_for(cluster, far, seconds=0.1)
    add = steps.SetAdd((b"set",), (b"member",))
    call(cluster, lambda node: node.write(commands.atomic_batch((), [add]), timeout_s=2.0))

    value(cluster, near, b"set", ALL)
    assert b"set" in cluster.node(far).machine.contents.names(b"", None)


def retire(cluster, name):
    leader = cluster.leader()
    deadline = cluster.processes[leader].loop.time() + 2
    cluster.run(cluster.call(leader, lambda node: node.membership._retirement.retire(name, deadline)))


def test_read_on_a_retired_member_counts_once_towards_the_limit(cluster, monkeypatch):
    _, retired, _ = leader_and_followers(cluster)
    retire(cluster, retired)
    monkeypatch.setattr(limits, "READS_PENDING_MAX", 1)

    assert value(cluster, retired, b"k", ALL) == b"old"


@pytest.mark.parametrize("cut_off_after_s", [0.03, 0.05, 0.07, 0.09])
def test_retired_member_that_is_cut_off_fails_the_read_with_an_error_of_level_all(cluster, cut_off_after_s):
    leader, retired, other = leader_and_followers(cluster)
    retire(cluster, retired)
    for peer in (leader, other):
        cluster.network.extra_s[retired, peer] = 0.02  # so each step of the read takes this long

    reading = start_reads(cluster, retired, timeouts_s=[5.0])
    cluster.run_for(cut_off_after_s)
    for peer in (leader, other):
        cluster.network.block(retired, peer)
        cluster.network.block(peer, retired)

    (answer,) = cluster.run(reading)
    if isinstance(answer, KvError):
        assert answer.required == 3, answer
    else:
        assert answer.record.value == b"old"
