"""The fields of a node's errors under each fault and at each bound. A request that has ended leaves nothing behind."""

import asyncio

import pytest

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model.streams import FIRST_ID
from kvstore.node import peer_api, queries
from tests.support.store.sim_levels import ALL, NODES, ONE, QUORUM, isolate, leader_and_followers, running, write

TIMEOUT_S = 0.1  # shorter than an election timeout
FUTURE_REVISION = 1 << 62


def get(level=QUORUM, **options):
    return lambda node: node.view(queries.get(b"k", **options), level=level, timeout_s=TIMEOUT_S)


def put(level=QUORUM):
    return lambda node: node.put(b"k", b"v", level=level, timeout_s=TIMEOUT_S)


def receipt(text):
    return lambda node: node.receipt(text, timeout_s=TIMEOUT_S)


def call(peer, method, request=peer_api.EMPTY):
    return lambda node: node._calls.call(peer, method, request, node._context.deadline_in(TIMEOUT_S))


def watch(node):
    return node.watch(b"k", prefix=False, start=None, timeout_s=TIMEOUT_S)


def backup(node):
    return node.backup(level=QUORUM, timeout_s=TIMEOUT_S)


def lease(node):
    return node.lease(7, timeout_s=TIMEOUT_S)


def remaining_ms(node):
    return node.remaining_ms([7], timeout_s=TIMEOUT_S)


def keep_alive(node):
    return node.keep_alive([7], timeout_s=TIMEOUT_S)


def add_member(node):
    return node.add_member("n4", "n4:8481", timeout_s=TIMEOUT_S)


def wait_for_events(node):
    return node.wait_for_events({b"s": FIRST_ID}, timeout_s=TIMEOUT_S)


READS = [get(), watch, backup, lease, remaining_ms, receipt("n9.1.1")]


def assert_fails(cluster, name, request, code, outcome, **fields):
    with pytest.raises(KvError) as raised:
        cluster.run(cluster.call(name, request))
    expected = {"code": code, "outcome": outcome, **fields}
    assert {field: getattr(raised.value, field) for field in expected} == expected

    node = running(cluster, name)
    assert (node.reads.open, node.writes_pending, node.proposals_waiting) == (0, (0, 0), 0)


def test_node_without_a_majority_names_the_missing_voters(cluster):
    isolate(cluster, "n1")
    cluster.run_for(4.0)

    for outcome, requests in ((None, READS), ("not_applied", [put(), keep_alive, add_member])):
        for request in requests:
            assert_fails(cluster, "n1", request, "no_quorum", outcome, required=2, missing=("n2", "n3"))
    assert_fails(cluster, "n1", put(ALL), "no_quorum", "not_applied", required=3, missing=("n2", "n3"))
    assert_fails(cluster, "n1", get(ONE, max_staleness_s=1.0), "timeout", None)


@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize(
    ("send", "outcome"), [*((each, None) for each in READS), (put(), "unknown"), (keep_alive, "unknown")]
)
def test_timeout_of_a_read_is_safe_to_retry_and_that_of_a_write_is_not(cluster, at_leader, send, outcome):
    leader, follower, _ = leader_and_followers(cluster)
    name = leader if at_leader else follower
    isolate(cluster, name)
    assert_fails(cluster, name, send, "timeout", outcome, retry_safe=outcome is None)


def test_request_that_needs_a_frozen_member_names_it(cluster):
    leader, healthy, frozen = leader_and_followers(cluster)
    cluster.pause(frozen)

    for request, code, outcome, required in [
        (get(ALL), "members_unreachable", None, 3),
        (put(ALL), "members_unreachable", "not_applied", 3),
        (receipt(f"{frozen}.1.1"), "members_unreachable", None, None),
        (lambda node: node.remove_member(healthy, force=False, timeout_s=5), "membership_refused", "not_applied", None),
    ]:
        assert_fails(cluster, leader, request, code, outcome, required=required, missing=(frozen,))


def test_read_at_all_counts_the_voters_that_have_reported_the_key(cluster):
    for method in (peer_api.SURVEY, peer_api.INSPECT):
        running(cluster, "n3")._calls.serve(method, lambda *_: asyncio.sleep(60))
    assert_fails(cluster, "n1", get(ALL), "members_unreachable", None, required=3, acked=2, missing=("n3",))


def test_fenced_node_refuses_clients_and_peers(cluster):
    leader, fenced, _ = leader_and_followers(cluster)
    running(cluster, fenced).peer_refuses_start(leader, "a newer process runs")

    for level in (ONE, QUORUM, ALL):
        assert_fails(cluster, fenced, get(level), "not_a_voter", None, level=level)
    for request, level in [(watch, QUORUM), (backup, QUORUM), (get(ONE, max_staleness_s=9), ONE), (receipt(""), None)]:
        assert_fails(cluster, fenced, request, "not_a_voter", None, level=level)
    assert_fails(cluster, fenced, put(ONE), "not_a_voter", "not_applied", level=ONE)

    for request in [
        call(fenced, peer_api.DRAIN),
        call(fenced, peer_api.SURVEY, peer_api.SurveyRequest([b"k"])),
        call(fenced, peer_api.INSPECT, peer_api.InspectRequest(b"k", 1)),
        receipt(f"{fenced}.1.1"),
    ]:
        assert_fails(cluster, leader, request, "not_a_voter", None)


def test_impossible_read_has_no_outcome(cluster):
    for request, code in [
        (lease, "lease_not_found"),
        (get(ONE, min_revision=FUTURE_REVISION), "timeout"),
        (get(ALL, min_revision=FUTURE_REVISION), "timeout"),
        (lambda node: node.view(queries.revision(at_least=FUTURE_REVISION), timeout_s=TIMEOUT_S), "timeout"),
        (lambda node: node.view(queries.leases(), level=ALL, timeout_s=TIMEOUT_S), "bad_request"),
        (call("n2", peer_api.RECEIPT, peer_api.ReceiptRequest("n3.1.1", 100)), "bad_request"),
        (call("n2", peer_api.INSPECT), "bad_request"),
    ]:
        assert_fails(cluster, "n1", request, code, None)


def test_refusal_at_a_bound_names_what_is_counted(cluster, monkeypatch):
    for bound, request, outcome, level, retry_after_s, detail in [
        ("READS_PENDING_MAX", get(), None, QUORUM, 1, "0 reads are waiting already"),
        ("READS_PENDING_MAX", get(ONE, min_revision=FUTURE_REVISION), None, ONE, 1, "0 reads are waiting already"),
        ("PROPOSALS_PENDING_MAX", put(), "not_applied", QUORUM, 1, "0 writes are waiting already"),
        ("PROPOSALS_PENDING_BYTES_MAX", put(ALL), "not_applied", ALL, 1, "0 bytes of writes are waiting already"),
        ("WATCHES_MAX", watch, None, None, 5, "0 watches are open on this node"),
        ("BACKUPS_MAX", backup, None, None, 1, "0 backups are being read from this node already"),
        ("STREAM_WAITS_MAX", wait_for_events, None, None, 1, "0 readers of streams are waiting already"),
    ]:
        with monkeypatch.context() as patch:
            patch.setattr(limits, bound, 0)
            fields = {"level": level, "retry_after_s": retry_after_s, "detail": detail}
            assert_fails(cluster, "n1", request, "overloaded", outcome, **fields)


def test_request_that_has_ended_makes_room_for_the_next(cluster, monkeypatch):
    for bound in ("READS_PENDING_MAX", "PROPOSALS_PENDING_MAX", "STREAM_WAITS_MAX", "BACKUPS_MAX"):
        monkeypatch.setattr(limits, bound, 1)
    leader = cluster.leader()

    for request in [put(), put(ALL), get(), get(ALL), get(ONE, max_staleness_s=9), wait_for_events] * 2:
        cluster.run(cluster.call(leader, request))

    for _ in range(2):
        opened = cluster.run(cluster.call(leader, lambda node: node.backup(level=QUORUM, timeout_s=5)))
        assert_fails(cluster, leader, backup, "overloaded", None)
        opened.close()
        opened.close()  # must not free a second slot


def test_busy_node_keeps_room_for_the_reads_of_its_peers(cluster, monkeypatch):
    monkeypatch.setattr(limits, "CALLS_SERVED_MAX", 8)
    cluster.kill("n2")
    cluster.start("n2")
    cluster.run_for(2.0)
    running(cluster, "n2")._calls.serve(peer_api.FLUSH_SUBSCRIBERS, lambda *_: asyncio.sleep(60))

    def occupy_slots(node):
        deadline = node._context.deadline_in(TIMEOUT_S)
        return node._calls.call_each(["n2"] * 6, peer_api.FLUSH_SUBSCRIBERS, peer_api.EMPTY, deadline)

    cluster.run(cluster.call("n1", occupy_slots))

    for method in (peer_api.LAST_HINT, peer_api.WRITES):
        assert_fails(cluster, "n1", call("n2", method), "overloaded", "not_applied")
    assert cluster.run(cluster.call("n1", get(ALL))).record is None


def test_completed_requests_do_not_stay_in_memory_until_their_deadlines(cluster):
    for name in NODES:
        for level in (QUORUM, ONE, ALL):
            write(cluster, name, b"k", b"v", level, timeout_s=50)
            cluster.run(cluster.call(name, lambda node, level=level: node.get(b"k", level=level, timeout_s=50)))
        cluster.run(cluster.call(name, lambda node: node.keep_alive([7], timeout_s=50)))
    cluster.run_for(0.1)

    for name in NODES:
        node = running(cluster, name)
        assert not any(node.deadlines._buckets.values())
        assert not any([node._calls._open, node._writes._tasks, node._writes._groups, node.reads._tasks])
        assert not node.leases._renewing
