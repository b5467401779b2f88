"""Calls between members outlast the reset of a connection, whichever of its ends notices."""

from contextlib import closing
from functools import partial
from itertools import product

import pytest

from kvstore.errors import MembersUnreachable
from kvstore.model import commands
from kvstore.node.gossip.subscriber_reports import SUBSCRIBERS_REPORT_ITEMS_MAX
from kvstore.node.local.subscriber_counts import THIS_PROCESS
from kvstore.testing.network import SimNetwork
from tests.support.long_cases import long_except
from tests.support.store.failover import enable_auth
from tests.support.store.linked_cluster import LinkedCluster
from tests.support.store.sim_levels import ALL, ONE, QUORUM, start_write

ROUND_TRIP_S = 0.02
RESETS = {
    "both ends": SimNetwork.reset_dialed,
    "dialer": SimNetwork.forget,
    "listener": partial(SimNetwork.forget, resets_target=True),
}
LINKS = {"from the leader": (0, 1), "to the leader": (1, 0), "from a follower": (2, 1), "to a follower": (1, 2)}


@pytest.fixture
def cluster():
    with closing(LinkedCluster(3, round_trip_s=ROUND_TRIP_S, spares=["n4"])) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("seen_by", "link", "auth"),
    long_except(
        product(RESETS, LINKS, [False, True]),
        [
            ("dialer", "from the leader", False),
            ("listener", "from a follower", False),
            ("both ends", "to a follower", False),
            ("both ends", "to the leader", True),
        ],
    ),
)
def test_reset_delays_a_request_by_about_an_election_timeout_at_most(cluster, seen_by, link, auth):
    _, follower, _ = cluster.voters
    cluster.run(cluster.call(follower, lambda node: node.write(commands.grant(600_000), timeout_s=1.0)))
    if auth:
        enable_auth(cluster)
    cluster.run_for(3.0)
    timeout_s = cluster.settings.election_s_max + 20 * ROUND_TRIP_S
    kinds = {
        "put": lambda node: node.put(b"a", b"v", level=QUORUM, timeout_s=timeout_s),
        "put at all": lambda node: node.put(b"b", b"v", level=ALL, timeout_s=timeout_s),
        "get": lambda node: node.get(b"c", level=QUORUM, timeout_s=timeout_s),
        "get at all": lambda node: node.get(b"c", level=ALL, timeout_s=timeout_s),
        "keepalive": lambda node: node.keep_alive([1], timeout_s=timeout_s),
    }

    requests = []
    for step in range(12):
        if step == 6:
            RESETS[seen_by](cluster.network, *(cluster.voters[number] for number in LINKS[link]))
        requests += [(kind, cluster.call(follower, request)) for kind, request in kinds.items()]
        cluster.run_for(0.4 * ROUND_TRIP_S)
    cluster.run_for(2 * timeout_s)

    assert {kind for kind, request in requests if request.exception()} == set()
    assert cluster.elections == 0


@pytest.mark.parametrize("seen_by", RESETS)
def test_receipt_outlasts_a_reset(cluster, seen_by):
    leader, follower, origin = cluster.voters
    cluster.cut(origin, leader)  # so only the origin knows the write
    written = cluster.run(start_write(cluster, origin, b"k", b"v", ONE))
    receipt = cluster.call(follower, lambda node: node.receipt(written.receipt, timeout_s=1.0))
    cluster.run_for(0.2 * ROUND_TRIP_S)

    RESETS[seen_by](cluster.network, origin, follower)

    assert cluster.run(receipt).state == "pending"


def test_receipt_of_a_killed_node_is_refused_at_once(cluster):
    _, follower, origin = cluster.voters
    cluster.kill(origin)

    receipt = cluster.call(follower, lambda node: node.receipt(f"{origin}.1.1", timeout_s=5.0))
    cluster.run_for(2 * ROUND_TRIP_S)

    assert isinstance(receipt.exception(), MembersUnreachable)


@pytest.fixture
def without_tickets(monkeypatch):
    """Followers issue none, as when they have not applied the rise of the feature level yet."""
    monkeypatch.setattr("kvstore.node.writes.tickets.IssuedTickets.issue", lambda _self, _count: None)


def test_write_without_a_ticket_gets_the_response_that_waited_for_a_redial(without_tickets):
    with closing(LinkedCluster(3, round_trip_s=ROUND_TRIP_S)) as cluster:
        leader, follower, _ = cluster.voters
        cluster.network.reset_dialed(leader, follower)
        cluster.run_for(0.2 * ROUND_TRIP_S)

        assert cluster.run(cluster.try_request(follower, "put")) is None


def test_redial_ends_no_call_that_began_after_it(without_tickets):
    with closing(LinkedCluster(3, round_trip_s=ROUND_TRIP_S)) as cluster:
        leader, follower, _ = cluster.voters
        cluster.network.forget(leader, follower)
        cluster.tasks.start(cluster.try_request(follower, "get"))
        cluster.run_for(5 * ROUND_TRIP_S)

        errors = cluster.keep_writing(follower, every_s=0.5 * ROUND_TRIP_S)
        cluster.run_for(2 * cluster.settings.election_s_max)

        assert errors == []


def reachable_members(cluster, name):
    view = cluster.run(cluster.call(name, lambda node: node.cluster()))
    return {member.name for member in view.members if member.reachable}


def test_status_shows_a_voter_as_reachable_during_a_redial(cluster):
    leader, follower, _ = cluster.voters
    cluster.network.reset(leader, follower)
    assert follower in reachable_members(cluster, leader)


def test_status_shows_a_learner_as_reachable_while_it_redials(cluster, monkeypatch):
    leader = cluster.leader()
    monkeypatch.setattr(cluster.node(leader).membership, "_is_promotable", lambda *_: False)
    cluster.start("n4")
    cluster.run(cluster.call(leader, lambda node: node.add_member("n4", "n4:8481", timeout_s=3.0)))
    cluster.run_for(3.0)

    cluster.network.reset_dialed("n4", leader)
    cluster.run_for(0.5 * ROUND_TRIP_S)

    assert "n4" in reachable_members(cluster, leader)


# -- counts of subscribers


def set_subscribers(cluster, name, channels, *, count):
    async def update(node):
        node.subscriber_counts.update(THIS_PROCESS, [(channel, False, count) for channel in channels])

    cluster.run(cluster.call(name, update))


def counted_channels(cluster, name):
    return set(cluster.node(name).subscriber_counts.channels())


@pytest.mark.parametrize("seen_by", RESETS)
def test_reset_during_a_report_hides_no_subscriber(cluster, seen_by):
    _, counter, holder = cluster.voters
    channels = {b"%d" % number for number in range(2 * SUBSCRIBERS_REPORT_ITEMS_MAX)}
    set_subscribers(cluster, holder, sorted(channels), count=1)
    cluster.run_for(0.5)

    set_subscribers(cluster, holder, [b"new"], count=1)
    RESETS[seen_by](cluster.network, holder, counter)

    for _ in range(150):
        cluster.run_for(0.5 * ROUND_TRIP_S)
        assert counted_channels(cluster, counter) >= channels


@pytest.mark.parametrize("dialer", ["counter", "holder"])
@pytest.mark.parametrize("count", [0, 1], ids=["unsubscribe", "subscribe"])
def test_changes_during_a_redial_count_right_after_it(cluster, dialer, count):
    _, counter, holder = cluster.voters
    channels = [b"first", b"second"]
    set_subscribers(cluster, holder, channels, count=1 - count)
    cluster.run_for(0.1)

    link = (counter, holder) if dialer == "counter" else (holder, counter)
    cluster.network.reset_dialed(*link)
    for channel in channels:
        cluster.run_for(0.2 * ROUND_TRIP_S)
        set_subscribers(cluster, holder, [channel], count=count)
    cluster.run_for(10 * ROUND_TRIP_S)

    assert counted_channels(cluster, counter) == set(channels if count else [])


def test_refresh_of_the_counts_waits_for_a_redial(cluster):
    _, counter, holder = cluster.voters
    cluster.network.reset_dialed(counter, holder)
    set_subscribers(cluster, holder, [b"lock"], count=1)

    cluster.set_round_trip(counter, cluster.leader(), seconds=0.0)  # its response must not hide a missing wait
    cluster.run(cluster.call(counter, lambda node: node.refresh_subscriber_counts()))

    assert counted_channels(cluster, counter) == {b"lock"}


@pytest.mark.parametrize("was_reset", [False, True], ids=["first connection", "after a reset"])
def test_failed_dials_hide_no_subscriber_of_a_member_that_is_still_connected(cluster, was_reset):
    _, counter, holder = cluster.voters
    set_subscribers(cluster, holder, [b"lock"], count=1)
    if was_reset:
        cluster.network.reset_dialed(holder, counter)
    cluster.run_for(0.5)

    cluster.network.block_dialing(counter, holder)
    cluster.run_for(2.5)

    assert counted_channels(cluster, counter) == {b"lock"}


def test_subscribers_of_a_killed_member_are_dropped_at_once(cluster):
    _, counter, holder = cluster.voters
    set_subscribers(cluster, holder, [b"lock"], count=1)
    cluster.run_for(0.5)

    cluster.kill(holder)
    cluster.run_for(10 * ROUND_TRIP_S)

    assert counted_channels(cluster, counter) == set()
