"""Fact 4: replies carry no term, so a stale reply after a re-election commits entries that no other replica holds.

PySyncObj: `SyncObj.__onMessageReceived` (next_node_idx) counts any reply that arrives while the node leads.

kvstore: `AppendReply` carries a term and a sequence number, and `Dispatcher` drops replies of another
term.
"""

from pathlib import Path

import pytest

from kvstore.transport import messages as wire
from regressions.published import run_on_published_library
from regressions.schedules import advance, elect, settle
from tests.support.store.lab import Lab


@pytest.mark.long
def test_published_library_acknowledges_entries_that_only_the_leader_holds(tmp_path: Path) -> None:
    found = run_on_published_library("stale_replies", tmp_path)
    assert found["logs_were_equal"]
    assert min(found["late_answers_say"]) >= found["index"]
    assert found["acknowledged"]
    assert found["holders"] == ["a"]


def test_kvstore_drops_replies_from_earlier_terms() -> None:
    lab = Lab("a", "b", "c", "d", "e")
    a = lab.nodes["a"]
    stalled: set[tuple[str, str]] = set()

    def lead_with_one_follower(follower: str, cut: set[str]) -> None:
        stalled.add((follower, "a"))
        for number in range(8):
            a.propose(b"%s-%d" % (follower.encode(), number))
            settle(lab, cut=cut, held=stalled)

    def elect_replacement(leader: str, cut: set[str]) -> None:
        elect(lab, leader, cut=cut, held=stalled)
        advance(lab, 0.2, held=stalled)

    elect(lab, "a")
    lead_with_one_follower("b", cut={"c", "d", "e"})
    elect_replacement("c", cut={"a", "b"})
    elect(lab, "a", held=stalled)
    lead_with_one_follower("c", cut={"b", "d", "e"})
    elect_replacement("d", cut={"a", "c"})
    elect(lab, "a", held=stalled)
    assert {node.journal.entries[-1] for node in lab.nodes.values()} == {a.journal.entries[-1]}

    outcome = a.propose(b"k")
    index = a.journal.last_index
    for connection in stalled:
        answers = [message for message in lab.wires[connection] if isinstance(message, wire.AppendReply)]
        assert max(answer.index for answer in answers) >= index, "no answer is stale: the test shows nothing"

    dropped = a.member.dropped_total
    everybody_else = {"b", "c", "d", "e"}
    while any(lab.wires[connection] for connection in stalled):
        lab.deliver(*stalled)
        for name in everybody_else:
            lab.wires["a", name].clear()

    assert a.member.dropped_total > dropped
    assert a.member.leads
    assert a.journal.commit_index < index
    assert outcome == []
