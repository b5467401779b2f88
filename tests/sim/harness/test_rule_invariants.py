"""A correct cluster passes through every kind of transition, and a bug in any rule is reported under that rule."""

import math
import re
from contextlib import closing, contextmanager
from functools import partial
from unittest import mock

import msgspec
import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator import invariants
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.invariants import derived_state, durability, elections, raft, replication, staleness
from kvjepsen.simulator.invariants.membership import MembershipRules
from kvjepsen.simulator.planning.plan import PlannedFault
from kvjepsen.simulator.workloads.requests import try_request, try_write
from kvstore import limits
from kvstore.model import auth, commands
from kvstore.model.primitives import Level
from kvstore.node.base import directory
from kvstore.node.leases import leases
from kvstore.node.membership.members import Membership
from kvstore.raft import assertions, membership, rules
from kvstore.raft.contact import Contact
from kvstore.raft.context import Context
from kvstore.raft.core import Core
from kvstore.raft.elections import Elections, FirstElection
from kvstore.raft.follower import Follower
from kvstore.raft.leader import Leadership
from kvstore.raft.node import RaftNode
from kvstore.raft.timer import StepTimer
from kvstore.state.auth import Auth
from kvstore.state.machine import Machine
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.busy_reporter import LongTurn
from kvstore.testing.cluster import SIM_SETTINGS, silence_logs
from kvstore.transport.messages import KEEPALIVE, Append, AppendReply, Busy, ReadRound
from tests.support.store.sim_levels import run_until

FOUNDERS = ("n1", "n2", "n3")


class Tour:
    """Takes a cluster through elections, a truncation, a snapshot's installation and changes of members."""

    def __init__(self):
        silence_logs()
        settings = SIM_SETTINGS._replace(snapshot_log_bytes=4_096, log_keep_bytes=0)
        self.cluster = SimCluster(FOUNDERS, spares=("n4",), settings=settings, segment_bytes=4_096)
        self.faults = SimNemesis(self.cluster, FOUNDERS)
        raft.observe_processes(self.cluster)
        self.cluster.on_boot.append(self.change_members_after_each_election)

    def run(self):
        with closing(self.cluster):
            self.found()
            self.delete_a_role()
            self.query_the_leader()
            self.repeat_appends()
            self.lose_an_uncommitted_change()
            self.disturb_a_follower()
            self.stall_the_leader()
            self.install_a_snapshot()
            self.inject("add", "n4", seconds=2.0)
            assert "n4" in self.leader.engine.configuration.voters

    @property
    def leader(self):
        return self.cluster.node(self.cluster.leader())

    @property
    def follower(self):
        return next(name for name in FOUNDERS if name != self.leader.name)

    def write(self, op):
        assert self.cluster.run(try_write(self.cluster, self.leader.name, op))

    def inject(self, kind, *nodes, seconds):
        self.faults.inject(PlannedFault(0.0, seconds, kind, nodes))
        self.cluster.run_for(seconds + 0.6)

    def change_members_after_each_election(self, process, _opened):
        def change():
            engine = process.node.engine
            engine.change(engine.configuration.members, lambda *_: None)

        process.node.trace.listeners.append(lambda event, _: event == "leads" and process.loop.call_soon(change))

    def found(self):
        for name in FOUNDERS:
            self.cluster.start(name)
            self.cluster.run_for(0.8)

    def delete_a_role(self):
        self.write(commands.auth(auth.USER_ADD, "user", b""))
        self.write(commands.auth(auth.ROLE_ADD, "role"))
        self.write(commands.auth(auth.ROLE_GRANT, "role", auth.ALL_VERBS, b"a", b"b"))
        self.write(commands.auth(auth.USER_GRANT, "user", "role"))
        self.write(commands.auth(auth.ROLE_DELETE, "role"))

    def query_the_leader(self):
        async def query(node):
            granted = await node.write(commands.grant(30_000), timeout_s=1.0)
            await node.keep_alive([granted.result.revision], timeout_s=1.0)
            await node.transfer_leader(node.name, timeout_s=1.0)

        self.cluster.run(self.cluster.call(self.leader.name, query))

    def repeat_appends(self):
        """The followers get two entries twice, one at a time, because their replies are lost."""
        leader = self.leader.engine
        network = self.cluster.network
        with mock.patch.object(limits, "APPEND_ENTRIES_MAX", 1):
            for name in leader.leadership.peers:
                network.block(name, leader.name)
            leader.probe()
            leader.probe()
            self.cluster.run_for(0.02)

            for name in leader.leadership.peers:
                network.reset(name, leader.name)
            network.heal_all()
            self.cluster.run_for(0.6)

    def lose_an_uncommitted_change(self):
        async def change_and_take_snapshot(node):
            members = membership.without_member(node.engine.configuration, self.follower)
            assert node.engine.change(members, lambda *_: None) is None
            (await node.backup(level=Level.ONE, timeout_s=1.0)).close()

        self.write(commands.put(b"k", b""))  # the followers do not learn of its commit before the election
        self.cluster.tasks.start(try_request(self.cluster, self.leader.name, change_and_take_snapshot))
        self.inject("isolate", self.leader.name, seconds=1.5)
        assert self.faults.events["snapshot_taken"]
        assert self.faults.events["log_truncated"]

    def disturb_a_follower(self):
        self.inject("one-way", self.leader.name, self.follower, seconds=0.6)

        engine = self.cluster.node(self.follower).engine
        engine.notify_proposals()  # so that a step runs after the pause, before the sockets are read
        self.inject("pause", self.follower, seconds=0.6)

        stale = Append(
            engine.term - 1,
            seq=1,
            prev_index=1,
            prev_term=0,
            commit_index=1,
            sync_commit=False,
            reserve=False,
            entries=[],
        )
        engine.peer_message(self.leader.name, stale, more=True)
        self.cluster.run_for(0.2)

    def stall_the_leader(self):
        leader = self.leader.engine
        for name in leader.leadership.peers:
            self.cluster.node(name).engine.peer_message(leader.name, leader.keepalive(name), more=True)
        self.cluster.run_for(0.02)

        LongTurn(self.cluster, leader.name, seconds=0.5)
        self.cluster.run_for(0.6)

    def install_a_snapshot(self):
        follower = self.follower
        self.cluster.kill(follower)
        for _ in range(12):
            self.write(commands.put(b"k", bytes(1_000)))
            self.cluster.run_for(0.02)
        self.cluster.start(follower)
        self.cluster.run_for(1.0)
        assert self.faults.events["snapshot_installed"]


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(durability, "_CHANCE_AFTER", dict.fromkeys(("snapshot_received", "log_truncated"), 1.0))
    monkeypatch.setattr(derived_state, "_ENTRIES_BETWEEN_CHECKS_MAX", 10)


def test_correct_cluster_breaks_no_rule_at_any_sync(monkeypatch):
    monkeypatch.setattr(durability, "_CHANCE_PER_SYNC", 1.0)
    Tour().run()


def wrapped(owner, name, wrapper):
    """A bug that replaces a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    return partial(mock.patch.object, owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def constant(owner, name, value):
    return wrapped(owner, name, lambda *_, **__: value)


def after(owner, name, action):
    """A bug that calls `action` with the arguments of a function, after each call of it."""

    def call_and_act(original, *args):
        result = original(*args)
        action(*args)
        return result

    return wrapped(owner, name, call_and_act)


def in_append(kind, change):
    """A bug that sets fields in the follower's verdict on an append, if it is of this `kind`."""

    def normalise(original, log, commit, prev_index, *rest):
        fit = original(log, commit, prev_index, *rest)
        return msgspec.structs.replace(fit, **change(fit, prev_index)) if isinstance(fit, kind) else fit

    return wrapped(rules, "normalise_append", normalise)


def in_members(function, **fields):
    """A bug that sets `fields` in all members that a function of `membership` returns."""
    return wrapped(membership, function, lambda original, *args: tuple(m._replace(**fields) for m in original(*args)))


def drop_uncommitted_entries(core):
    core._store.truncate(core.commit_index + 1)


def count_all_as_up_to_date(leadership):
    for progress in leadership.progress.values():
        progress.match = max(progress.match, leadership._context.core.commit_index)


def reply_before_sync(original, context, peer, message):
    send = Context.send if isinstance(message, AppendReply) else original
    send(context, peer, message)


def commit_earlier_terms(_leadership, context):
    context.journal.set_commit(context.journal.last_index - 1)


@contextmanager
def remove_two_voters():
    one_left = wrapped(membership, "without_member", lambda _original, present, _name: present.members[:1])
    any_size = wrapped(
        membership, "find_objection", lambda original, old, _new, **rest: original(old, old.members, **rest)
    )
    with one_left(), any_size():
        yield


def ignore_stale_append(original, follower, peer, message):
    if message.term >= follower._context.core.term:
        original(follower, peer, message)


def keep_rights(original, state):
    rights = state._rights
    original(state)
    state._rights = rights


def miscount_bytes(machine, *_):
    machine.contents.records_bytes += 1


def ignore_own_term(original, *args, commit_index, own_term_committed):
    return original(*args, commit_index=commit_index, own_term_committed=True)


def count_own_stall(original, contact, _heartbeat_at):
    return original(contact, heartbeat_at=math.inf)


def take_as_fresh(follower, *_):
    follower.staleness.record(0, follower._context.now_s)


def take_as_confirmation(leadership, peer, _message):
    leadership.progress[peer].confirmed_s = leadership._context.now_s


def take_report_as_fresh(node, _peer, message, *_):
    if isinstance(message, Busy):
        take_as_fresh(node._follower)


def acknowledge_whole_log(original, follower, peer, message, *, success, index, **rest):
    index = follower._context.journal.last_index if success else index
    original(follower, peer, message, success=success, index=index, **rest)


# Each key is a pattern for the start of the message that must report the bug.
BUGS = {
    "R1: .* without a conflict": after(Core, "resign", drop_uncommitted_entries),
    "R2: ": after(Core, "extend", lambda core, *_: core._store.set_commit(core._store.last_index)),
    "R3: ": in_append(rules.RejectedAppend, lambda _fit, prev_index: {"hint_index": prev_index + 1}),
    "R4: .* before both are durable": wrapped(Context, "send_after_sync", reply_before_sync),
    "R4: .* for a request that ends": wrapped(Follower, "_reply", acknowledge_whole_log),
    "R4: .* has not acknowledged": after(Leadership, "commit", count_all_as_up_to_date),
    "R5: .* durable term and vote": partial(mock.patch.object, Context, "send_after_sync", Context.send),
    "R7: ": constant(rules, "considers_vote_request", True),
    "R8: ": constant(Elections, "run_pre_vote_if_due", None),
    "R9: ": wrapped(Follower, "append", ignore_stale_append),
    "R10: ": constant(Contact, "has_majority", True),
    "R11: .* leases": partial(mock.patch.object, leases, "confirm_leadership", mock.AsyncMock(return_value=0)),
    "R11: .* ChangeRequest": partial(mock.patch.object, Membership, "_confirm_leadership", mock.AsyncMock()),
    "R13: ": after(Leadership, "__init__", commit_earlier_terms),
    "R14: .* within an election timeout": after(Core, "extend", lambda core, *_: core.hasten_election(0.04)),
    "R14: .* before it has read": partial(mock.patch.object, StepTimer, "may_campaign", True),
    "R14: .* too few heartbeats": wrapped(Contact, "has_majority", count_own_stall),
    "R15: .* staleness .* last append": after(Follower, "_on_keepalive", take_as_fresh),
    "R15: .* staleness .* replies": after(Leadership, "on_read_reply", take_as_confirmation),
    "R15: .* does not lead": wrapped(
        RaftNode, "keepalive", lambda _original, node, _peer: ReadRound(node.term, KEEPALIVE)
    ),
    "R17: ": after(RaftNode, "peer_message", take_report_as_fresh),
    "M1: .* uses": constant(membership.ActiveConfiguration, "recompute", None),
    "M1: .* has a snapshot": wrapped(RaftNode, "configuration_at", lambda _original, node, _index: node.configuration),
    "M1: .* replicates to": constant(Leadership, "members_changed", None),
    "M2: ": remove_two_voters,
    "M3: ": wrapped(membership, "find_objection", ignore_own_term),
    "M4: ": in_members("with_learner", voter=True),
    "M5: ": in_members("with_learner", identity=""),
    "M6: ": partial(mock.patch.object, FirstElection, "must_wait", False),
    "M7: ": in_members("with_identities", voter=True),
    "durability: .* does not continue its snapshot": constant(directory, "_continue_log_from", None),
    "durability: ": MUTANTS["no-fsync"],
    "derived state: .* rights": wrapped(Auth, "_clear_caches", keep_rights),
    "derived state: .* size": after(Machine, "apply", miscount_bytes),
}


@pytest.mark.parametrize("problem", BUGS)
def test_bug_is_reported_under_its_rule(problem):
    with BUGS[problem](), mock.patch.object(assertions, "fail"), pytest.raises(InvariantBroken, match=f"^{problem}"):
        Tour().run()


def test_every_numbered_rule_has_an_invariant_or_a_reason():
    def numbers(*modules):
        return {number for module in modules for number in re.findall(r"(?m)^(?:- )?([RM]\d+)", module.__doc__)}

    checks = (raft, replication, elections, staleness, invariants.reads, invariants.membership)
    assert numbers(rules, membership) == numbers(*checks)


def test_lost_directory_of_a_founder_may_campaign_without_its_registration():
    with closing(SimCluster(FOUNDERS)) as cluster:
        raft.observe_processes(cluster)
        cluster.start_all()
        run_until(cluster, cluster.leader)
        name = next(each for each in FOUNDERS if each != cluster.leader())
        run_until(cluster, lambda: cluster.monitors[name].journal.durable_index > 1)
        assert not cluster.node(name).engine.configuration.member(name).identity

        cluster.wipe(name)
        for other in {*FOUNDERS} - {name}:
            cluster.kill(other)
        host = cluster.start_on("returned", name, cluster.wiped_disks[name])

        with mock.patch.object(
            MembershipRules, "_check_right_to_vote", autospec=True, side_effect=MembershipRules._check_right_to_vote
        ) as check:
            cluster.run_for(2.0)

        assert cluster.node(host) is not None
        assert check.called


@pytest.mark.parametrize("has_booted", [False, True])
def test_later_directory_of_a_founder_may_not_vote_even_if_it_returns(has_booted):
    with closing(SimCluster(FOUNDERS)) as cluster:
        raft.observe_processes(cluster)
        for name in FOUNDERS if has_booted else FOUNDERS[:2]:
            cluster.start(name)
        cluster.run_for(0.01)
        cluster.partition(["n1"], ["n2"])

        cluster.wipe("n3")
        cluster.start("n3")
        run_until(cluster, lambda: cluster.node("n3"))
        cluster.wipe("n3")
        host = cluster.start_on("returned", "n3", cluster.wiped_disks["n3"])
        run_until(cluster, lambda: cluster.node(host))

        for listener in cluster.node(host).trace.listeners:
            if isinstance(listener.__self__, MembershipRules):
                listener("vote_granted", {})
        with pytest.raises(InvariantBroken, match=r"^M6"):
            cluster.run_for(0.01)
