"""If links are down but one voter reaches all of a live majority, they all serve again within 10 s."""

from contextlib import ExitStack, closing
from itertools import combinations, permutations

import pytest

from kvstore.limits import PEER_SILENCE_S_MAX
from tests.support.long_cases import long_after
from tests.support.store.linked_cluster import LinkedCluster

RECOVERY_S = 10.0
BOTH_WAYS = "-"
ONE_WAY = ">"
NO_DIALING = "!"
LONG_TIMEOUTS = {"heartbeat_s": 0.2, "election_s_min": 1.5, "election_s_max": 2.5}


@pytest.fixture
def start():
    with ExitStack() as clusters:
        yield lambda size, **options: clusters.enter_context(closing(LinkedCluster(size, **options)))


def graphs(size, fault, *, distinct=1):
    """Every set of dead links, up to the numbering of all but the first `distinct` voters. Voter 0 leads."""
    is_directed = fault != BOTH_WAYS
    links = list(permutations(range(size), 2) if is_directed else combinations(range(size), 2))
    numberings = [(*range(distinct), *others) for others in permutations(range(distinct, size))]
    link_type = tuple if is_directed else frozenset

    seen = set()
    for count in range(len(links) + 1):
        for dead in combinations(links, count):
            if frozenset(map(link_type, dead)) in seen:
                continue
            seen.update(frozenset(link_type((numbering[a], numbering[b])) for a, b in dead) for numbering in numberings)
            if not is_directed or any((b, a) not in dead for a, b in dead):
                yield dead


def graph_cases():
    for size, fault in [(3, BOTH_WAYS), (3, ONE_WAY), (3, NO_DIALING), (4, BOTH_WAYS), (5, BOTH_WAYS)]:
        for dead in graphs(size, fault):
            is_small = size == 3 and (fault == BOTH_WAYS or len(dead) == 1)
            label = f"{size}:" + ",".join(f"{a}{fault}{b}" for a, b in dead)
            yield pytest.param(size, fault, dead, id=label, marks=() if is_small else pytest.mark.long)


def reach_by_voter(voters, dead):
    """For each voter, itself and those to which its link has no fault."""
    return [
        {peer for b, peer in enumerate(voters) if (a, b) not in dead and (b, a) not in dead} for a in range(len(voters))
    ]


@pytest.mark.parametrize(("size", "fault", "dead"), list(graph_cases()))
def test_every_graph_of_dead_links(start, size, fault, dead):
    cluster = start(size, seed=f"{fault} {dead}")
    voters = cluster.voters
    break_link = {BOTH_WAYS: cluster.cut, ONE_WAY: cluster.network.block, NO_DIALING: cluster.network.block_dialing}
    for a, b in dead:
        break_link[fault](voters[a], voters[b])

    cluster.serving()  # its writes make the logs differ
    cluster.run_for(RECOVERY_S - 2.0)
    serving = cluster.serving()
    cluster.run_for(1.0)
    elections = cluster.elections
    cluster.run_for(3.0)
    serving &= cluster.serving()
    assert cluster.elections == elections <= 3

    reach = reach_by_voter(voters, dead)
    majorities = [reached for reached in reach if 2 * len(reached) > size]
    live = {name for name, reached in zip(voters, reach, strict=True) if len(reached) > 1}
    if live in majorities:
        assert serving == live
    elif reach[0] in majorities:
        assert len(serving) >= len(reach[0])
    else:  # chance picks the next leader
        assert len(serving) >= min(map(len, majorities), default=0)

    if reach[0] == live:
        assert elections == 0


def graphs_with_a_special_follower(*quick):
    """The graphs of three and five voters, in which voter 1 differs from the other followers."""
    for size in (3, 5):
        for dead in graphs(size, BOTH_WAYS, distinct=2):
            label = f"{size}:" + ",".join(f"{a}-{b}" for a, b in dead)
            yield pytest.param(size, dead, id=label, marks=() if label in quick else pytest.mark.long)


def cut_and_settle(cluster, dead):
    """Cut the `dead` links, and check that elections end. Returns the voters that serve then."""
    for a, b in dead:
        cluster.cut(cluster.voters[a], cluster.voters[b])
    cluster.serving()  # its writes make the logs differ
    cluster.run_for(2 * RECOVERY_S)

    elections = cluster.elections
    cluster.run_for(RECOVERY_S)
    serving = cluster.serving()
    assert cluster.elections == elections <= 3
    return serving


@pytest.mark.parametrize(("size", "dead"), list(graphs_with_a_special_follower("3:1-2", "5:0-1,1-2,1-3")))
def test_every_graph_with_a_preferred_voter(start, size, dead):
    cluster = start(size, seed=str(dead), round_trip_s=0.06)
    preferred = cluster.voters[1]
    set_priority(cluster, preferred, 90)

    serving = cut_and_settle(cluster, dead)

    reach = reach_by_voter(cluster.voters, dead)
    majorities = [reached for reached in reach if 2 * len(reached) > size]
    assert len(serving) >= min(map(len, majorities), default=0)
    if reach[0] in majorities:
        assert len(serving) >= len(reach[0])
    if len(reach[1]) == size:
        assert cluster.leader() == preferred


@pytest.mark.parametrize(("size", "dead"), list(graphs_with_a_special_follower("5:0-2")))
def test_every_graph_with_a_hung_disk(start, size, dead):
    cluster = start(size, seed=str(dead))
    leader, hung, *_ = cluster.voters
    cluster.hang_disk(hung, seconds=600.0)
    assert cluster.run(cluster.try_request(leader, "put")) is None

    serving = cut_and_settle(cluster, dead) - {hung}

    its_links = [(1, other) for other in range(size) if other != 1]
    reach = reach_by_voter(cluster.voters, [*dead, *its_links])
    live = {name for name, reached in zip(cluster.voters, reach, strict=True) if len(reached) > 1}
    if live in reach and 2 * len(live) > size:
        assert serving >= live


def test_leadership_goes_straight_to_the_voter_that_reaches_most(start):
    cluster = start(size=5)
    leader, better, best, *unreached = cluster.voters

    cluster.cut(leader, *unreached)
    cluster.cut(better, unreached[0])
    cluster.run_for(RECOVERY_S)
    assert (cluster.leader(), cluster.elections) == (best, 1)


@pytest.mark.long
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("round_trip_s", "sync_s"), [(0.0004, 0.005), (0.02, 0.005), (0.1, 0.005), (0.002, 0.1)])
def test_handover_under_load_fails_no_write(start, size, round_trip_s, sync_s):
    cluster = start(size, round_trip_s=round_trip_s)
    cluster.sync_s = dict.fromkeys(cluster.voters, sync_s)
    cluster.sync_jitter = 0.5
    leader, unreached, *_ = cluster.voters
    errors = cluster.keep_writing(leader, every_s=0.007)

    cluster.cut(leader, unreached)
    cluster.run_for(RECOVERY_S)
    assert cluster.serving() == set(cluster.voters)
    assert (errors, cluster.elections) == ([], 1)


def test_reelected_leader_waits_again_before_it_hands_over(start):
    cluster = start(size=3)
    leader, preferred, _ = cluster.voters

    set_priority(cluster, preferred, 90)
    cluster.run_for(2 * RECOVERY_S)

    cluster.run(cluster.call(leader, lambda node: node.transfer_leader(leader, timeout_s=2.0)))
    cluster.run_for(3.0)
    assert (cluster.leader(), cluster.elections) == (leader, 2)


# -- no other rule hands leadership back


@pytest.mark.parametrize("offset_ms", long_after(1, [-1_500, 1_500, 600_000]))
def test_voter_with_another_clock_leads_only_once_that_is_repaired(start, offset_ms):
    cluster = start(size=3)
    leader, unreached, hub = cluster.voters

    cluster.cut(leader, unreached)
    cluster.jump_clock(hub, offset_ms)
    cluster.run_for(RECOVERY_S)
    assert cluster.elections == 0

    cluster.jump_clock(hub, -offset_ms)
    cluster.run_for(RECOVERY_S)
    assert (cluster.leader(), cluster.elections) == (hub, 1)


def set_priority(cluster, name, priority):
    cluster.priorities[name] = priority
    cluster.kill(name)
    cluster.start(name)
    cluster.run_for(0.5)


def test_clocks_on_both_sides_of_the_median_do_not_prevent_a_handover(start):
    cluster = start(size=3)
    leader, middle, preferred = cluster.voters
    for name, offset_ms in [(leader, -700), (preferred, 700)]:
        skew_ms = cluster.node(name).host_clock.wall_ms() - cluster.node(middle).host_clock.wall_ms()
        cluster.jump_clock(name, offset_ms - skew_ms)

    set_priority(cluster, preferred, 90)
    cluster.run_for(RECOVERY_S)
    assert cluster.leader() == preferred


def test_priority_outranks_reach(start):
    cluster = start(size=3)
    leader, unreached, hub = cluster.voters
    set_priority(cluster, hub, 0)

    cluster.cut(leader, unreached)
    cluster.run_for(RECOVERY_S)
    assert cluster.elections == 0


def test_preferred_voter_takes_over_once_its_links_are_repaired(start):
    cluster = start(size=3)
    _, preferred, other = cluster.voters
    set_priority(cluster, preferred, 90)

    cluster.cut(preferred, other)
    cluster.run_for(RECOVERY_S)
    assert cluster.elections == 0

    cluster.network.heal_all()
    cluster.run_for(RECOVERY_S)
    assert (cluster.leader(), cluster.elections) == (preferred, 1)


@pytest.mark.parametrize("is_one_down", [False, True], ids=["all up", "one down"])
def test_distant_leader_yields_to_priority(start, is_one_down):
    cluster = start(size=5, **LONG_TIMEOUTS)
    leader, its_neighbour, preferred, *others = cluster.voters
    for name in (leader, its_neighbour):
        cluster.set_round_trip(name, preferred, *others, seconds=0.32)
    if is_one_down:
        cluster.kill(others[0])

    set_priority(cluster, preferred, 90)
    cluster.run_for(2 * RECOVERY_S)

    assert (cluster.leader(), cluster.elections) == (preferred, 1)


def test_long_link_of_the_preferred_voter_does_not_count_as_dead(start):
    cluster = start(size=3, **LONG_TIMEOUTS)
    _, preferred, other = cluster.voters
    cluster.set_round_trip(preferred, other, seconds=0.36)

    set_priority(cluster, preferred, 90)
    cluster.run_for(2 * RECOVERY_S)

    assert (cluster.leader(), cluster.elections) == (preferred, 1)


def test_leader_whose_links_slow_down_gradually_steps_down(start):
    """The followers must not take its delay for distance."""
    cluster = start(size=3)
    leader, *followers = cluster.voters
    cluster.keep_writing(leader, every_s=0.2)

    for round_trip_s, duration_s in [(0.2, 1.0), (0.45, 25.0), (0.65, RECOVERY_S)]:
        cluster.set_round_trip(leader, *followers, seconds=round_trip_s)
        cluster.run_for(duration_s)

    assert cluster.leader() in followers


@pytest.mark.long
def test_voter_with_a_slow_disk_is_passed_over(start):
    cluster = start(size=5)
    leader, slow, healthy, other, unreached = cluster.voters
    cluster.slow_disk(slow, seconds=60.0, delay_s=1.0)
    cluster.keep_writing(leader, every_s=0.2)

    cluster.cut(unreached, leader, other)
    cluster.run_for(3 * RECOVERY_S)
    assert (cluster.leader(), cluster.elections) == (healthy, 1)


# -- no election where it would gain nothing


def test_voter_that_answers_calls_but_ignores_the_log_causes_no_election(start, monkeypatch):
    cluster = start(size=3)
    monkeypatch.setattr(cluster.node(cluster.voters[1]).engine._stepper, "on_message", lambda *_: None)
    cluster.run_for(RECOVERY_S)
    assert cluster.elections == 0


def test_silent_voter_that_reconnects_causes_no_election(start, monkeypatch):
    """That is how a host looks that loses large packets. It would look the same to the next leader."""
    cluster = start(size=3)
    leader, lossy, _ = cluster.voters
    deliver = cluster.node(lossy).peer_message
    monkeypatch.setattr(cluster.node(lossy), "peer_message", lambda peer, *rest: peer == leader or deliver(peer, *rest))

    for _ in range(2):
        cluster.run_for(PEER_SILENCE_S_MAX + 1.0)
        cluster.network.reset(leader, lossy)
    assert cluster.elections == 0


def test_short_outages_of_a_link_cause_no_election(start):
    cluster = start(size=3)
    for _ in range(2):
        cluster.cut(*cluster.voters[:2])
        cluster.run_for(5.5)
        cluster.network.heal_all()
        cluster.run_for(3.0)
    assert cluster.elections == 0


@pytest.mark.long
@pytest.mark.parametrize(("size", "round_trip_s"), [(3, 0.002), (3, 0.1), (5, 0.02)])
@pytest.mark.parametrize("fault", ["stop", "kill", "power_off", "pause"])
def test_followers_that_restart_in_turn_cause_no_election(start, size, round_trip_s, fault):
    cluster = start(size, round_trip_s=round_trip_s)
    leader, *followers = cluster.voters
    errors = cluster.keep_writing(leader, every_s=0.1)

    for name, down_s in zip(2 * followers, [0.5, 3.0, 6.5, 12.0], strict=False):
        getattr(cluster, fault)(name)
        cluster.run_for(down_s)
        recover = cluster.resume if fault == "pause" else cluster.start
        recover(name)
        cluster.run_for(3.0)

    assert (errors, cluster.elections) == ([], 0)


@pytest.mark.long
@pytest.mark.parametrize("is_one_down", [False, True], ids=["all up", "one down"])
@pytest.mark.parametrize(("sync_s", "apply_s"), [(0.005, 0.0), (0.5, 0.0), (0.005, 0.15)])
def test_busy_cluster_has_no_election(start, is_one_down, sync_s, apply_s):
    cluster = start(size=5)
    cluster.sync_s.update(dict.fromkeys(cluster.voters, sync_s))
    cluster.apply_s.update(dict.fromkeys(cluster.voters, apply_s))
    if is_one_down:
        cluster.kill(cluster.voters[-1])

    cluster.keep_writing(cluster.voters[1], every_s=0.03)
    cluster.run_for(2 * RECOVERY_S)
    assert cluster.elections == 0
