"""Every administrative action, with every fault of one node, sent to the leader, a healthy follower and the sick node.

An action is refused or leaves a cluster that serves, and what it reports is true.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from itertools import product
from typing import NamedTuple

import pytest

from kvjepsen.odds.combinations import plan
from kvstore.errors import DeadlineExceeded, KvError, MembershipRefused, Unavailable
from kvstore.model import commands
from kvstore.testing.cluster import PORT, SimCluster
from tests.support.store.sick_nodes import SPARE, Site, use_fast_hash
from tests.support.store.sim_levels import QUORUM, run_until

# An action is sent before any node knows of the fault, or after this many seconds of writes.
NOTICED_S = 5.0
SETTING = "leases_max", 12_345


@pytest.fixture(autouse=True)
def _fast_hash(monkeypatch):
    use_fast_hash(monkeypatch)


async def try_write(node):
    op = commands.checked(commands.put(b"k", b"v"), node.auth.revision if node.auth.enabled else 0)
    with suppress(KvError):
        return await node.write(op, timeout_s=3.0)


def keep_writing(site, name, seconds):
    """Write at the node `name` once a second, and return the future of each write."""
    writes = []
    for _ in range(round(seconds)):
        writes.append(site.cluster.call(name, try_write))
        site.cluster.run_for(1.0)
    return writes


def assert_serves(site, sick):
    """After the time in which any fault takes effect, every healthy voter acknowledges a write."""
    healthy = [name for name in site.leader.engine.configuration.voters if name != sick]
    keep_writing(site, healthy[0], NOTICED_S + 2)
    for name in set(site.leader.engine.configuration.voters) - {sick}:
        assert site.run(site.cluster.call(name, try_write)), f"{name} serves no write"


# -- the actions


async def add(site, via, _target=None):
    view = await site.client(via).add_member(SPARE, f"{SPARE}:{PORT}")
    assert SPARE in [member.name for member in view.members]


async def add_and_start(site, via, target=None):
    site.cluster.start(SPARE)
    await add(site, via, target)


async def transfer(site, via, target):
    view = await site.client(via).transfer_leader(target)
    assert view.leader == site.cluster.leader()
    assert target in (None, view.leader)


async def back_up(site, via, _target):
    committed = site.cluster.node(site.names[1]).engine.applied_index
    with closing(await site.cluster.call(via, lambda node: node.backup(level=QUORUM, timeout_s=5.0))) as backup:
        assert backup.index >= committed


def client_call(method, *arguments):
    return lambda site, via, _target: getattr(site.client(via), method)(*arguments)


class Action(NamedTuple):
    """`is_done(leader, target)` checks the lasting effect, if there is one. `targets` are the members to try it on."""

    send: Callable
    is_done: Callable | None = None
    targets: tuple = (None,)


ROLES = ("leader", "follower", "sick")
ACTIONS = {
    "add": Action(add, lambda leader, _: SPARE in leader.engine.configuration.names),
    "promote": Action(add_and_start, lambda leader, _: SPARE in leader.engine.configuration.voters),
    "remove": Action(
        lambda site, via, target: site.client(via).remove_member(target),
        lambda leader, target: target not in leader.engine.configuration.names,
        targets=ROLES,
    ),
    "transfer": Action(transfer, targets=(None, *ROLES)),
    "add user": Action(client_call("add_user", "app"), lambda leader, _: "app" in leader.auth.users),
    "setting": Action(
        client_call("change_setting", *SETTING), lambda leader, _: SETTING in leader.machine.settings.items()
    ),
    "enable auth": Action(client_call("enable_auth", "root-password"), lambda leader, _: leader.auth.enabled),
    "compact": Action(client_call("compact", 2), lambda leader, _: leader.machine.history.compacted == 2),
    "backup": Action(back_up),
}


class Case(NamedTuple):
    voters: int
    fault: str
    strikes: str  # the first leader, or a follower
    delay_s: float
    action: str
    target: str | None
    via: str


def all_cases():
    actions = [(name, target) for name, action in ACTIONS.items() for target in action.targets]
    for voters, fault, strikes, delay_s, (action, target), via in product(
        (3, 4), plan.NODE_FAULTS, ROLES[:2], (0.0, NOTICED_S), actions, ROLES
    ):
        is_leader_sick = strikes == "leader" and not delay_s
        if is_leader_sick and "leader" in (target, via):
            continue  # the same as "sick"
        if via == "sick" and fault in (plan.KILLED, plan.FROZEN):
            continue  # it answers nothing
        yield Case(voters, fault, strikes, delay_s, action, target, via)


QUICK_CASES = {
    Case(voters=3, fault=plan.HUNG, strikes="follower", delay_s=0.0, action="remove", target="follower", via="leader"),
    Case(voters=3, fault=plan.FULL, strikes="follower", delay_s=0.0, action="remove", target="leader", via="follower"),
    Case(voters=3, fault=plan.FULL, strikes="follower", delay_s=0.0, action="add", target=None, via="sick"),
    Case(voters=3, fault=plan.FULL, strikes="follower", delay_s=0.0, action="add user", target=None, via="sick"),
    Case(voters=3, fault=plan.FULL, strikes="follower", delay_s=0.0, action="setting", target=None, via="sick"),
}


def error_of(site, request):
    try:
        site.run(request, timeout_s=12.0)
    except (DeadlineExceeded, MembershipRefused, Unavailable) as error:
        return error
    return None


def must_succeed(case):
    """Refusing everything would be safe too. So this is what a healthy node has to accept."""
    if "sick" in (case.via, case.target) or (case.strikes == "leader" and not case.delay_s):
        return False
    return case.action != "remove" or case.voters == 4


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=() if case in QUICK_CASES else pytest.mark.long) for case in all_cases()],
    ids=lambda case: "-".join(map(str, case)),
)
def test_action_is_refused_or_leaves_a_cluster_that_serves(case):
    with closing(Site(case.voters)) as site:
        sick = site.names[0 if case.strikes == "leader" else -1]
        site.inject(case.fault, sick)
        keep_writing(site, site.names[1], case.delay_s)

        leader = site.cluster.leader()
        follower = next(name for name in site.names if name not in (leader, sick))
        names = {"leader": leader, "follower": follower, "sick": sick, None: None}
        action = ACTIONS[case.action]
        target = names[case.target]

        error = error_of(site, action.send(site, names[case.via], target))
        assert error is None or not must_succeed(case)
        assert not isinstance(error, MembershipRefused) or sick in error.detail
        outcome = "committed" if error is None else error.outcome

        run_until(site.cluster, site.cluster.leader)
        assert_serves(site, sick)
        if action.is_done is not None and outcome != "unknown":
            assert action.is_done(site.leader, target) == (outcome == "committed"), outcome


# -- what the enumeration lacks: sick learners, a second fault, and deposed leaders


@pytest.mark.parametrize("voters", [1, 3])
def test_learner_whose_disk_hangs_is_promoted_only_after_it_has_recovered(voters):
    with closing(Site(voters)) as site:
        engine = site.leader.engine
        site.run(add_and_start(site, engine.name))
        while not engine.configuration.member(SPARE).identity:
            site.cluster.run_for(0.005)
            assert site.cluster.time.now < 20
        site.cluster.run_for(0.02)

        site.cluster.hang_disk(SPARE, seconds=2.0)
        site.cluster.run_for(1.9)
        assert SPARE not in engine.configuration.voters

        run_until(site.cluster, lambda: SPARE in engine.configuration.voters)


@pytest.mark.long
@pytest.mark.parametrize("fault", [plan.HUNG, plan.FULL])
@pytest.mark.parametrize("voters", [2, 4])
def test_removing_a_sick_voter_restores_writes_if_half_of_the_disks_have_failed(voters, fault):
    with closing(Site(voters)) as site:
        leader = site.names[0]
        sick = site.names[voters // 2 :]
        for name in sick:
            site.inject(fault, name)
        assert not site.run(site.cluster.call(leader, try_write))

        site.run(site.client(leader).remove_member(sick[0], force=True))
        assert_serves(site, sick[-1])


def cluster_that_prefers_n1_and_n2(*arguments, **options):
    cluster = SimCluster(*arguments, **options)
    cluster.priorities = {"n1": 100, "n2": 100}
    return cluster


@pytest.mark.parametrize("action", ["remove", "transfer"])
@pytest.mark.parametrize("fault", [plan.HUNG, plan.FULL])
def test_leader_does_not_hand_over_to_a_preferred_voter_that_has_failed_its_check(fault, action):
    with closing(Site(4, cluster_that_prefers_n1_and_n2)) as site:
        site.run(transfer(site, "n1", "n1"))
        site.inject(fault, "n2")
        term = site.leader.engine.term

        site.run(ACTIONS[action].send(site, "n1", "n1" if action == "remove" else None))

        assert site.cluster.leader() in ("n3", "n4")
        assert site.leader.engine.term == term + 1


def test_deposed_leader_does_not_judge_by_its_outdated_members():
    with closing(Site(size=3)) as site:
        old, *others = site.names
        site.cluster.pause(old)
        site.cluster.partition([old], others)
        run_until(site.cluster, lambda: site.cluster.leader() != old)
        site.run(add(site, site.cluster.leader()))

        removal = site.cluster.call(old, lambda node: node.remove_member(SPARE, force=False, timeout_s=2.0))
        site.cluster.resume(old)
        with pytest.raises(Unavailable):
            site.run(removal)
