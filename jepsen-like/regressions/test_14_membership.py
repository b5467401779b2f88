"""Fact 14: the check for one membership change at a time is dead code, and after a restart a change takes effect only
when it is applied.

PySyncObj: `SyncObj.__changeCluster` tests `__changeClusterIDx`, which is never set. `SyncObj.__init__` takes the
members from its caller, not from the log.

kvstore: `kvstore.raft.membership` allows one change at a time, which takes effect when it is appended. A restart
recovers the members from snapshot and log.
"""

import pytest

from kvstore.model.membership import Member
from regressions.published import run_on_published_library
from regressions.schedules import restart
from tests.support.store.lab import Lab, LabNode


@pytest.fixture(scope="module")
def published_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, object]]:
    results: dict[str, dict[str, object]] = run_on_published_library(
        "membership", tmp_path_factory.mktemp("membership")
    )
    return results


@pytest.mark.long
def test_the_published_library_takes_two_changes_at_once(published_results: dict[str, dict[str, object]]) -> None:
    assert published_results["two_at_once"] == {"denied": 0, "uncommitted_changes": 2, "others": ["b", "c", "d", "e"]}


@pytest.mark.long
def test_published_library_ignores_a_logged_membership_change_after_restart(
    published_results: dict[str, dict[str, object]],
) -> None:
    case = published_results["restart"]
    assert case == {"others_before": ["b", "c", "d"], "entry_survived": True, "others_after": ["b", "c"]}


def with_learner(node: LabNode, name: str) -> str | None:
    members = (*node.member.configuration.members, Member(name, peer="", http="", voter=False, identity=""))
    refusal = node.member.change(tuple(sorted(members)), lambda _result, _index, _error: None)
    return None if refusal is None else str(refusal)


def test_kvstore_refuses_a_second_change_until_the_first_commits() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    lab.advance(0.1)

    assert with_learner(leader, "d") is None
    assert "one at a time" in str(with_learner(leader, "e"))
    leader.run()
    assert leader.member.configuration.names == ("a", "b", "c", "d")

    lab.advance(0.1, "d")
    assert with_learner(leader, "e") is None


def test_kvstore_never_changes_two_voters_at_once() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    lab.advance(0.1)

    voters = tuple(Member(name, peer="", http="", voter=True, identity="") for name in ("a", "b", "c", "d", "e"))
    assert "only one voter" in str(leader.member.change(voters, lambda _result, _index, _error: None))


def test_kvstore_restarted_node_uses_the_membership_in_its_log() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    lab.advance(0.1)

    assert with_learner(leader, "d") is None
    leader.run()
    index = leader.member.configuration.index
    assert leader.journal.commit_index < index

    restarted = restart(lab, leader.name)
    assert restarted.member.configuration.index == index
    assert restarted.member.configuration.names == ("a", "b", "c", "d")
