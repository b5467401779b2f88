"""Fact 3: on a healthy cluster, a follower truncates entries that do not conflict, even applied ones.

PySyncObj: `SyncObj.__onMessageReceived` deletes everything after prevLogIdx. A leader moves nextIndex back on every
acknowledgement, and so resends entries that the follower already has.

kvstore: `rules.normalise_append` truncates only at a conflict, and `Leadership.on_append_reply` never moves the next
index back on success.
"""

from pathlib import Path

import pytest

from kvstore.transport import messages as wire
from regressions.published import run_on_published_library
from regressions.schedules import followers
from tests.support.store.lab import Lab


@pytest.mark.long
def test_published_library_truncates_acknowledged_and_applied_entries(tmp_path: Path) -> None:
    found = run_on_published_library("truncates", tmp_path)
    assert found["acknowledged"] == 5
    assert found["lost"] == 2
    assert found["last_index"] < found["applied_index"]


def test_kvstore_resends_nothing_after_late_acknowledgements() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    to_follower = (leader.name, follower.name)
    to_leader = (follower.name, leader.name)
    for number in range(5):
        leader.propose(b"%d" % number)
        lab.deliver(to_follower)
    complete = list(follower.journal.entries)
    assert complete == leader.journal.entries

    lab.deliver(to_leader)
    lab.now += 0.06
    leader.run()

    sent = [message for message in lab.wires[to_follower] if isinstance(message, wire.Append)]
    assert sent
    assert [message.entries for message in sent] == [[]] * len(sent)
    while lab.deliver(to_follower):
        assert follower.journal.entries == complete
        assert follower.journal.durable_index == complete[-1][1]


def test_kvstore_truncates_nothing_on_a_duplicate_append() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]

    appends = []
    for number in range(5):
        leader.propose(b"%d" % number)
        appends.append(lab.wires[leader.name, follower.name][-1])
        lab.settle()
    lab.advance(0.1)
    complete = list(follower.journal.entries)
    applied = follower.member.applied_index
    assert applied == complete[-1][1]

    for message in appends:
        assert isinstance(message, wire.Append)
        assert message.entries
        lab.wires[leader.name, follower.name].append(message)
        lab.settle()
        assert follower.journal.entries == complete
    assert follower.member.applied_index == applied
    assert follower.error is None
