"""Each prober notices a bug that breaks its promise, and the same run passes without the bug."""

import asyncio
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from kvjepsen.simulator import probers
from kvjepsen.simulator.faults.disks import BulkWrites
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule, Shape
from kvjepsen.simulator.probers import permissions
from kvjepsen.simulator.probers.feature_level import NEWEST_OPERATION
from kvjepsen.simulator.probers.forbidden_requests import REQUESTS_BY_VERB, Target
from kvjepsen.simulator.probers.removals import RemovalProber
from kvjepsen.simulator.running.run import run
from kvstore.auth import Authenticator
from kvstore.model import commands
from kvstore.model.auth import ADMIN, DELETE, NAMES, Rights
from kvstore.model.features import LEVEL
from kvstore.model.operations import required_level
from kvstore.node.leases.leases import LeaseKeeper
from kvstore.node.local.watches import Watch, Watches
from kvstore.node.membership.removal import RemovalCheck
from kvstore.node.reads.read_index import ReadIndex
from kvstore.node.reads.reads import Reads
from kvstore.node.writes import repetitions
from kvstore.raft.node import RaftNode
from kvstore.service.authorization import Authorizer
from kvstore.service.guards import GuardedWatch
from kvstore.state.auth import Auth
from kvstore.state.retries.sessions import Sessions
from kvstore.testing import SimCluster
from tests.support.harness import planted_bugs
from tests.support.store.sim_levels import NODES, leader_and_followers, three_nodes, write

PLAN = Schedule(
    seed=0, tight=True, nodes=NODES, spares=(), faults=(), clients=(), shape=Shape(monitored=True), probers=True
)
# A run lasts, and its probers stay busy, until shortly after its last fault. So a calm run needs a fault too: these
# delay 0% of the messages, and only set its length.
CALM = [PlannedFault(at_s=2.5, until_s=2.6, kind="slow", nodes=(), amount=0)]
LONG_CALM = [PlannedFault(at_s=4.0, until_s=4.1, kind="slow", nodes=(), amount=0)]
LOAD = PlannedFault(at_s=0.3, until_s=2.5, kind=BulkWrites.name, nodes=NODES, amount=2_000)
ISOLATION = [PlannedFault(at_s=1.0, until_s=2.8, kind="isolate", nodes=("n3",))]
RESTARTS = [
    LOAD._replace(amount=10),
    *(PlannedFault(at_s=at_s, until_s=at_s + 0.05, kind="kill", nodes=NODES) for at_s in (1.0, 1.8, 2.6)),
]


@pytest.fixture(autouse=True)
def without_inner_invariants(monkeypatch):
    """They would find some of these bugs before the prober does."""
    monkeypatch.setattr("kvjepsen.simulator.running.run.observe_processes", lambda _cluster: None)


def check_detection(names, faults, bug, problem, **knobs):
    """Run only the probers `names`. Most seeds find the bug, so the range outlasts changes of the store."""
    chosen = [kind for kind in probers.PROBERS if kind.NAME in names.split()]
    with patch.object(probers, "PROBERS", chosen):
        for seed in range(20):
            plan = PLAN._replace(seed=seed, faults=tuple(faults), knobs=knobs)
            with bug:
                found = run(plan).problem
            if found is not None:
                break

        assert str(found).startswith(f"Violation: {problem}")
        assert run(plan).problem is None


def test_ordinary_plans_have_probers():
    assert all(make_schedule(seed).probers for seed in range(10))


def test_read_that_joins_a_request_in_flight_is_noticed():
    call_leader = ReadIndex._call_leader
    requests = {}

    async def join(reads, leader):
        if reads not in requests or requests[reads].done():
            requests[reads] = asyncio.ensure_future(call_leader(reads, leader))
        return await requests[reads]

    faults = [PlannedFault(at_s=0.3, until_s=4.0, kind="slow", nodes=(), amount=30), *CALM]
    check_detection("reads", faults, patch.object(ReadIndex, "_call_leader", join), "a stale read")


def test_read_that_the_leader_serves_alone_is_noticed():
    def confirm_at_once(engine, done, _count=1):
        done(engine.status().commit_index, None)

    check_detection("reads", CALM, patch.object(RaftNode, "read_index", confirm_at_once), "an unconfirmed read")


@pytest.mark.parametrize("delay_s", [0.1, 0.6, 0.95, 1.5])
def test_delayed_read_index_does_not_serve_a_later_read(delay_s):
    """Few seeds delay a response for this long without an election."""
    call_leader = ReadIndex._call_leader

    async def delayed(reads, leader):
        response = await call_leader(reads, leader)
        await asyncio.sleep(delay_s)
        return response

    async def read_index(node):
        return await node.reads._read_index.index(asyncio.get_running_loop().time() + 10)

    cluster = three_nodes()
    leader, follower, _ = leader_and_followers(cluster)

    with patch.object(ReadIndex, "_call_leader", delayed):
        reads = {}
        for _ in range(40):  # more than may be in flight
            write(cluster, leader, b"k", b"v")
            reads[cluster.invariants.commit_index] = cluster.call(follower, read_index)
        assert all(cluster.run(read) >= committed for committed, read in reads.items())
    cluster.close()


def test_watch_that_skips_an_installed_snapshot_is_noticed():
    copy = Watches._copy_changes_to_backlog

    def skip(watches):
        watches._captured = max(watches._captured, watches.state.machine.history.compacted)
        copy(watches)

    bug = patch.object(Watches, "_copy_changes_to_backlog", skip)
    faults = [LOAD, *ISOLATION, *LONG_CALM]
    check_detection("watches reads", faults, bug, "a watch differs", history_revisions_max=4)


def test_progress_that_overtakes_events_is_noticed():
    bug = patch.object(Watch, "offered_revision", property(lambda watch: watch._watches.state.machine.revision))
    check_detection("watches reads leases revocations", CALM, bug, "a watch goes back", WATCH_QUEUE_CHANGES_MAX=1)


def test_lease_that_is_renewed_only_once_is_noticed():
    renew = LeaseKeeper._renew
    renewed = set()

    async def renew_once(keeper, timers, term, ttls_ms, deadline):
        if (keeper, *ttls_ms) not in renewed:
            renewed.add((keeper, *ttls_ms))
            await renew(keeper, timers, term, ttls_ms, deadline)

    check_detection("leases", CALM, patch.object(LeaseKeeper, "_renew", renew_once), "a renewed lease has ended early")


def keep_cached_rights(auth, clear=Auth._clear_caches):
    rights = auth._rights
    clear(auth)
    auth._rights = rights


@pytest.mark.parametrize("way", permissions.revocations(""))
def test_revocation_without_effect_is_noticed(way, monkeypatch):
    monkeypatch.setattr(permissions, "_FORBIDDEN_REQUESTS_CHANCE", 0.0)
    if way.startswith(("role", "permission")):
        bug = patch.object(Auth, "_clear_caches", keep_cached_rights)
    else:
        bug = patch.object(Authenticator, "rights", lambda *_: Rights(everything=True))

    every_way = permissions.revocations
    with patch.object(permissions, "revocations", lambda name: {way: every_way(name)[way]}):
        check_detection("revocations", CALM, bug, "revoked access was used")


def test_watch_that_outlasts_its_permission_is_noticed():
    bug = patch.object(GuardedWatch, "allowed", return_value=True)
    check_detection("revocations", LONG_CALM, bug, "revoked access was used: a watch")


@pytest.mark.parametrize(
    ("verb", "fact", "value"), [(DELETE, "lease_keys", ()), (ADMIN, "session_owner", "")], ids=["lease", "session"]
)
def test_access_through_a_lease_or_session_is_noticed(verb, fact, value):
    bug = patch.object(Authorizer, fact, return_value=value)
    with patch.dict(REQUESTS_BY_VERB, {verb: REQUESTS_BY_VERB[verb]}, clear=True):
        check_detection("revocations", CALM, bug, f"a request was served without {NAMES[verb]}")


@pytest.mark.parametrize("verb", REQUESTS_BY_VERB, ids=NAMES.get)
def test_forbidden_requests_lack_nothing_but_the_permission(verb):
    async def send_requests(node):
        granted = await node.write(commands.grant(10_000), timeout_s=1.0)
        target = Target(b"keys/", granted.result.revision, await node.open_session(timeout_s=1.0))
        await node.write(commands.put(target.key, b"", lease=target.lease), timeout_s=1.0)
        return [name for name, request in REQUESTS_BY_VERB[verb](target).items() if not await request(node)]

    cluster = three_nodes()
    assert cluster.run(cluster.call(cluster.leader(), send_requests)) == []
    cluster.close()


def test_write_that_runs_again_below_its_floor_is_noticed():
    forget = Sessions._forget_below

    def keep_floor(sessions, session, floor):
        forget(sessions, session, floor)
        session.floor = 1

    bug = patch.object(Sessions, "_forget_below", keep_floor)
    check_detection("repetitions", CALM, bug, "a repetition has another result")


def test_refused_repetition_of_an_applied_write_is_noticed():
    bug = patch.object(repetitions, "first_outcome", lambda _context, _results, _op, _level, error: error)
    check_detection("repetitions", ISOLATION, bug, "an applied write is called not applied")


def test_backup_before_the_end_of_the_replay_is_noticed():
    check_detection("backups", RESTARTS, patch.object(Reads, "wait_for_replay", AsyncMock()), "a backup lacks writes")


def test_member_whose_move_is_not_recorded_counts_as_unreachable():
    with closing(SimCluster(["n1", "n2"], seed=0)) as cluster:
        cluster.start_all()
        cluster.run_for(3)
        prober = SimpleNamespace(cluster=cluster)
        members = cluster.node("n2").engine.configuration
        assert RemovalProber._can_reach_member(prober, cluster.node("n1"), members)

        cluster.kill("n2")
        cluster.partition(["n1"], ["n2"])
        cluster.network.ports["n2"] = 9_000
        cluster.start("n2")
        cluster.run_for(1)
        assert not RemovalProber._can_reach_member(prober, cluster.node("n1"), members)


def test_replaced_node_that_ignores_its_removal_is_noticed():
    faults = [PlannedFault(at_s=1.0, until_s=2.0, kind="replace", nodes=("n3",))]
    check_detection("removals", faults, patch.object(RemovalCheck, "on_unlisted"), "a removal goes unnoticed")


def test_keepalive_that_overtakes_the_expiry_is_noticed():
    bug = planted_bugs.KEEPALIVE_OVERTAKES_EXPIRY
    check_detection("leases", LONG_CALM, bug, "a renewed lease has ended early")


def test_put_that_leaves_the_old_deadline_is_noticed():
    check_detection("races", LONG_CALM, planted_bugs.PUT_KEEPS_DEADLINE, "a race has the wrong")


def test_removal_of_a_voter_that_still_serves_level_one_is_noticed():
    faults = [*ISOLATION, PlannedFault(at_s=1.8, until_s=2.6, kind="remove", nodes=("n3",))]
    bug = planted_bugs.UNKNOWN_COUNTS_AS_NONE
    check_detection("removals", faults, bug, "a removal may lose writes")


def test_operation_above_the_held_level_is_noticed():
    assert required_level(NEWEST_OPERATION) == LEVEL, "choose an operation of the new level"
    hold = PlannedFault(at_s=0.0, until_s=2.5, kind="hold", nodes=("n3",), amount=LEVEL - 1)
    bug = planted_bugs.QUORUM_IGNORES_HELD_LEVEL
    check_detection("feature_level", [hold], bug, "an operation of a held feature level")
