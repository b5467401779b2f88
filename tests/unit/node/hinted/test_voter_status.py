"""Which entries in the cluster configuration let a node serve level ONE by itself."""

from unittest.mock import Mock

import pytest

from kvstore.model.membership import Configuration, Member
from kvstore.model.primitives import Level
from kvstore.node.hinted.voter_status import VoterStatus

FOUNDER = Member("n1", peer="", http="", voter=True, identity="")
VOTER = FOUNDER._replace(identity="own")
LEARNER = VOTER._replace(voter=False)
OTHER = VOTER._replace(name="n2")


def status_after(*entries, is_founder, commit_index=1):
    """The status of n1, whose log has one configuration for each of `entries`. Only the first is applied."""
    log = [Configuration(index, (member,)) for index, member in enumerate(entries, 1)]
    opened = Mock(journal=Mock(commit_index=1, configuration=log[-1]))
    opened.identity.name = "n1"
    opened.identity.identity = "own"
    engine = Mock(configuration=log[-1], applied_index=1, is_founder=is_founder)
    engine.configuration_at = lambda index: log[index - 1]

    status = VoterStatus(Mock(engine=engine), opened, Mock(retired=False))
    opened.journal.commit_index = commit_index
    return status


@pytest.mark.parametrize("is_founder", [False, True])
@pytest.mark.parametrize("identity", ["own", "other", ""])
@pytest.mark.parametrize("role", ["voter", "learner", "absent"])
def test_only_a_voter_with_its_own_directory_serves(role, identity, is_founder):
    member = Member("n2" if role == "absent" else "n1", peer="", http="", voter=role != "learner", identity=identity)

    status = status_after(member, is_founder=is_founder)

    owns_entry = identity == "own" or (is_founder and not identity)
    assert status.serves_level_one == (role == "voter" and owns_entry)


@pytest.mark.parametrize(
    ("entries", "is_founder", "serves_from"),
    [
        pytest.param([FOUNDER, VOTER], True, 1, id="founder is registered"),
        pytest.param([FOUNDER, VOTER], False, 2, id="empty directory is registered"),
        pytest.param([LEARNER, VOTER, VOTER], False, 2, id="another change follows the promotion"),
        pytest.param([VOTER, OTHER, LEARNER, VOTER], True, 4, id="founder is removed and promoted again"),
        pytest.param([LEARNER, VOTER, OTHER, LEARNER, VOTER], False, 5, id="promoted twice"),
    ],
)
def test_node_serves_once_the_entry_that_made_it_a_voter_is_committed(entries, is_founder, serves_from):
    for commit_index in range(1, len(entries) + 1):
        status = status_after(*entries, is_founder=is_founder, commit_index=commit_index)

        assert status.serves_from == serves_from
        assert status.serves_level_one == (commit_index >= serves_from)


def test_promotion_that_a_new_leader_undoes_is_no_longer_awaited():
    status = status_after(VOTER, OTHER, LEARNER, VOTER, is_founder=True)
    assert not status.serves_level_one

    status._context.engine.configuration = Configuration(1, (VOTER,))
    status.members_changed()

    assert (status.serves_from, status.serves_level_one) == (1, True)


def test_search_for_the_promotion_ends_at_a_snapshot_that_is_not_applied_yet():
    status = status_after(VOTER, is_founder=False)
    engine = status._context.engine
    engine.configuration = of_snapshot = Configuration(5, (VOTER,))
    engine.configuration_at = Mock(side_effect=[of_snapshot])  # a second call would raise

    status.members_changed()

    assert status.serves_level_one


@pytest.mark.parametrize(("read", "outcome"), [(True, None), (False, "not_applied")])
def test_refusal_names_the_level_and_the_outcome(read, outcome):
    refusal = status_after(LEARNER, is_founder=False).not_a_voter(read=read)

    assert (refusal.level, refusal.outcome) == (Level.ONE, outcome)
