"""A backlog of expensive writes waits outside the log, and delays neither cheap writes nor the renewal of leases."""

import asyncio

import pytest

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.model import commands, steps
from kvstore.node.admission import backlog
from kvstore.node.admission.proposals import Proposals
from kvstore.node.leases import leases
from kvstore.node.reads.read_index import confirm_leadership
from kvstore.raft.applier import Applier
from kvstore.raft.step import Stepper
from kvstore.testing.busy_reporter import LongTurn
from tests.support.long_cases import long_except
from tests.support.store.sim_deadlines import call
from tests.support.store.sim_levels import leader_and_followers, new_lease, run_until, running, start_write

LARGE = 600  # two of these are not forwarded together


@pytest.fixture(autouse=True)
def short_log(monkeypatch):
    monkeypatch.setattr(backlog, "UNAPPLIED_CHANGES_MAX", LARGE)


@pytest.fixture
def busy(monkeypatch):
    """The names of the nodes that apply nothing for now."""
    names = set()
    apply_slice = Applier.apply_slice
    schedule_step = Stepper.schedule

    def schedule_later(self):  # virtual time would stand still while a node tries to apply
        if self._context.name in names:
            asyncio.get_running_loop().call_later(0.002, schedule_step, self)
        else:
            schedule_step(self)

    monkeypatch.setattr(Stepper, "schedule", schedule_later)
    monkeypatch.setattr(Applier, "apply_slice", lambda self: self._host.name in names or apply_slice(self))
    return names


def push(cluster, name, count, timeout_s=5.0):
    """Start a push of `count` elements."""
    op = commands.atomic_batch(
        (), [steps.Push((b"list",), left=0, elements=(b"%d" % count,) * count, only_if_present=0)]
    )
    return cluster.call(name, lambda node: node.write(op, timeout_s=timeout_s))


def length(cluster):
    return len(running(cluster, cluster.leader()).machine.collections.get(b"list"))


@pytest.mark.parametrize("via", [0, 1], ids=["leader", "follower"])
def test_cheaper_writes_pass_a_backlog(cluster, via):
    name = leader_and_followers(cluster)[via]
    large = [push(cluster, name, LARGE) for _ in range(30)]

    cluster.run(start_write(cluster, name, b"key", b"value"))
    cluster.run(push(cluster, name, 50))

    assert sum(each.done() for each in large) < 10
    cluster.run(asyncio.gather(*large))
    assert length(cluster) == 30 * LARGE + 50


def test_cheap_write_passes_those_that_wait_to_be_forwarded(monkeypatch, request):
    monkeypatch.setattr(limits, "FORWARDED_BYTES_MAX", 30_000)
    cluster = request.getfixturevalue("cluster")
    follower = leader_and_followers(cluster)[1]
    large = [push(cluster, follower, LARGE) for _ in range(40)]

    cluster.run(start_write(cluster, follower, b"key", b"value"))
    assert sum(each.done() for each in large) < 10
    cluster.run(asyncio.gather(*large))


def test_long_queue_of_cheap_writes_lets_no_more_expensive_ones_into_the_log(cluster, monkeypatch):
    monkeypatch.setattr(limits, "STEP_BYTES_MAX", 20_000)
    leader = cluster.leader()
    unapplied = []
    take = Proposals.take

    def take_and_measure(self, **arguments):
        entries = take(self, **arguments)
        unapplied.append(self._backlog.unapplied_changes)
        return entries

    monkeypatch.setattr(Proposals, "take", take_and_measure)

    large = [push(cluster, leader, LARGE) for _ in range(20)]
    running(cluster, leader).engine._context.burst_bytes = 50_000  # so that the queue outlasts the first push
    cheap = [start_write(cluster, leader, b"key", bytes(15_000)) for _ in range(20)]
    cluster.run(asyncio.gather(*large, *cheap))

    assert max(unapplied) < 2 * LARGE


def test_large_write_is_not_passed_forever(cluster):
    leader = cluster.leader()
    smaller = [push(cluster, leader, LARGE) for _ in range(4)]
    large = push(cluster, leader, 2 * LARGE)

    for _ in range(20):
        cluster.run(smaller.pop(0))
        smaller.append(push(cluster, leader, LARGE))

    assert large.result().result.version == 1


@pytest.mark.parametrize("via", long_except([0, 1], [1]), ids=["leader", "follower"])
def test_write_that_waits_too_long_is_refused_and_never_applied(cluster, via):
    name = leader_and_followers(cluster)[via]
    writes = [push(cluster, name, LARGE, timeout_s=0.2) for _ in range(200)]
    run_until(cluster, lambda: all(each.done() for each in writes))

    errors = [each.exception() for each in writes if each.exception()]
    assert {(type(error), error.outcome) for error in errors} == {(Overloaded, "not_applied")}

    cluster.run_for(1.0)
    assert length(cluster) == (len(writes) - len(errors)) * LARGE
    assert running(cluster, cluster.leader()).writes_pending == (0, 0)


def test_waiting_writes_go_to_the_next_leader(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    writes = [push(cluster, leader, LARGE) for _ in range(30)]

    call(cluster, lambda node: node.transfer_leader(follower, timeout_s=5))
    assert not all(each.done() for each in writes)

    cluster.run(asyncio.gather(*writes))
    assert length(cluster) == 30 * LARGE


@pytest.mark.parametrize("via", long_except([0, 1], [1]), ids=["leader", "follower"])
def test_step_of_the_timer_adds_no_slices_to_later_turns(cluster, busy, monkeypatch, via):
    names = leader_and_followers(cluster)
    busy.add(names[via])
    for _ in range(40):
        start_write(cluster, names[0], b"key", b"value")
        cluster.run_for(0.01)

    async def entries_applied_in_a_turn(node):
        busy.clear()
        for _ in range(5):
            node.engine._stepper._step()  # as the timer does, while a step is scheduled
            await asyncio.sleep(0)
        before = node.machine.applied_index
        await asyncio.sleep(0)
        return node.machine.applied_index - before

    monkeypatch.setattr(limits, "APPLY_SLICE_ENTRIES_MAX", 1)
    assert call(cluster, entries_applied_in_a_turn, names[via]) == 1


def test_long_turn_of_a_follower_costs_its_clients_no_lease(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    kept, abandoned = (call(cluster, lambda node: new_lease(node, ttl_ms=1_000, timeout_s=2)) for _ in range(2))

    LongTurn(cluster, follower, seconds=3.0)
    assert call(cluster, lambda node: node.keep_alive([kept], timeout_s=5), follower) == [1_000]

    cluster.run_for(0.7)
    granted = running(cluster, leader).machine.leases
    assert (kept in granted, abandoned in granted) == (True, False)


def test_series_of_long_turns_of_a_follower_costs_its_clients_no_lease(cluster, monkeypatch):
    leader, follower, _ = leader_and_followers(cluster)
    lease = call(cluster, lambda node: new_lease(node, ttl_ms=1_000, timeout_s=2))
    cluster.run_for(0.2)
    machine = running(cluster, follower).machine
    apply = type(machine).apply

    def slow_apply(self, *entry):
        if self is machine:
            LongTurn(cluster, follower, seconds=1.5)
        return apply(self, *entry)

    async def renew(node):
        for _ in range(6):  # the turns in which a server accepts, reads and dispatches a request
            await asyncio.sleep(0)
        return await node.keep_alive([lease], timeout_s=30)

    monkeypatch.setattr(type(machine), "apply", slow_apply)
    for _ in range(10):
        cluster.run(start_write(cluster, leader, b"key", b"value"))

    assert call(cluster, renew, follower) == [1_000]


def test_lease_does_not_expire_while_its_renewal_waits(cluster, monkeypatch):
    lease = call(cluster, lambda node: new_lease(node, ttl_ms=1_000, timeout_s=2))

    async def confirm_slowly(context, at):
        await asyncio.sleep(2)
        return await confirm_leadership(context, at)

    monkeypatch.setattr(leases, "confirm_leadership", confirm_slowly)
    assert call(cluster, lambda node: node.keep_alive([lease], timeout_s=5)) == [1_000]

    cluster.run_for(1.3)
    assert lease not in running(cluster, cluster.leader()).machine.leases


@pytest.mark.parametrize("via", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("revoked", [False, True])
def test_renewal_waits_only_for_entries_that_may_end_its_lease(cluster, busy, via, revoked):
    names = leader_and_followers(cluster)
    lease, other = (call(cluster, lambda node: new_lease(node, ttl_ms=5_000, timeout_s=2)) for _ in range(2))
    busy.update(names)
    op = commands.revoke(lease if revoked else other)
    write = cluster.call(names[0], lambda node: node.write(op, timeout_s=5))
    cluster.run_for(0.05)

    renewal = cluster.call(names[via], lambda node: node.keep_alive([lease], timeout_s=5))
    cluster.run_for(0.05)
    assert (write.done(), renewal.done()) == (False, not revoked)

    busy.clear()
    assert cluster.run(renewal) == [0 if revoked else 5_000]
