"""A new cluster's first election: a node without a log waits until its peers report having none (rule M6)."""

import random

from kvstore.node.base.directory import Bootstrap, DataDirectory, open_directory
from kvstore.raft.first_election import UNREACHABLE_AFTER_S, FirstElection
from kvstore.testing import SimDisk
from kvstore.transport import messages as wire
from kvstore.transport.interfaces import Peer
from tests.support.store.lab import Lab, LabNode, plain_append


def handshake(name: str, *, has_log: bool) -> Peer:
    return Peer(name, identity="", incarnation=1, http="", has_log=has_log)


def empty_node(*, incomplete: bool = False) -> tuple[LabNode, FirstElection]:
    """One of three nodes, with an empty directory and no handshake from any peer yet."""
    lab = Lab("n1", "n2", "n3")
    node = LabNode(lab, "n1", SimDisk())
    return node, FirstElection(node.member._context, lambda: None, founds=True, incomplete=incomplete)


def test_empty_node_waits_until_all_peers_report_no_log() -> None:
    _, election = empty_node()
    assert election.waits_for == ("n2", "n3")

    assert not election.on_handshake(handshake("n2", has_log=False))
    assert not election.on_handshake(handshake("n3", has_log=True))
    assert election.must_wait
    assert election.waits_for == ("n3",)

    assert election.on_handshake(handshake("n3", has_log=False)), "n3 has lost its log since, so no node has one"
    assert not election.must_wait


def test_incomplete_start_skips_missing_peers_but_not_those_with_logs() -> None:
    node, election = empty_node(incomplete=True)
    election.start()
    assert election.must_wait, "the peers have had no time to connect"

    node.member._context.now_s += UNREACHABLE_AFTER_S
    election.on_incoming(handshake("waits to join", has_log=True))
    assert not election.must_wait

    election.on_refusal("n3")
    assert election.waits_for == ("n3",)
    assert election.on_handshake(handshake("n3", has_log=False))

    election.on_handshake(handshake("n2", has_log=True))
    assert election.waits_for == ("n2",)


def test_node_that_joins_stops_waiting_and_is_no_founder() -> None:
    node, election = empty_node()
    election.join()
    assert not election.must_wait
    assert not election.is_founder
    assert node.member.has_log, "other empty nodes must not found the cluster with it"


def test_node_that_has_voted_does_not_wait() -> None:
    lab = Lab("n1", "n2", "n3")
    node = LabNode(lab, "n1", SimDisk())
    node.journal.set_term(1, voted_for="n2")
    assert not FirstElection(node.member._context, lambda: None, founds=True, incomplete=False).must_wait


def test_waiting_node_neither_votes_nor_adopts_terms() -> None:
    lab = Lab("n1", "n2", "n3")
    node = LabNode(lab, "n1", SimDisk())
    node.member.start(node)
    lab.now += 5.0

    for message in (
        wire.VoteRequest(term=3, last_index=9, last_term=2, pre=True, transfer=False),
        wire.VoteRequest(term=3, last_index=9, last_term=2, pre=False, transfer=False),
        wire.VoteReply(term=7, granted=False, pre=False),
        wire.AppendReply(term=7, seq=0, success=False, index=0, hint_term=0, applied=0, commit_durable=0),
        wire.TimeoutNow(term=7),
    ):
        node.member.peer_message("n2", message)
        node.run()
    assert node.member.term == 0
    assert node.journal.voted_for is None
    assert not lab.wires["n1", "n2"]

    append = plain_append(term=3, seq=1, prev_index=1, prev_term=0, commit_index=1, entries=[(3, b"\x01")])
    node.member.peer_message("n2", append)
    node.run()
    assert (node.member.term, node.member.waits_for) == (3, ())


def test_wrong_peer_list_can_be_corrected_before_first_vote() -> None:
    def open_with_peers(disk: SimDisk, **others: str) -> DataDirectory:
        return open_directory(disk, "d", Bootstrap("n1", {"n1": "h:1", **others}, ""), random.Random(1))

    disk = SimDisk()
    right_peers = {"n2": "h:2", "n3": "h:3"}
    mistyped = open_with_peers(disk, n2="h:2", n3="h:4")
    corrected = open_with_peers(disk, **right_peers)
    fresh = open_with_peers(SimDisk(), **right_peers)
    assert corrected.identity.cluster_id == fresh.identity.cluster_id != mistyped.identity.cluster_id
    assert [member.peer for member in corrected.journal.configuration.members] == ["h:1", "h:2", "h:3"]

    alone = open_with_peers(disk)
    assert alone.identity.cluster_id == corrected.identity.cluster_id, (
        "it does not begin a cluster of its own by mistake"
    )

    alone.journal.set_term(1, voted_for="n2")
    alone.journal.sync()
    assert open_with_peers(disk, n2="h:9").identity.cluster_id == corrected.identity.cluster_id, "it has voted by now"
