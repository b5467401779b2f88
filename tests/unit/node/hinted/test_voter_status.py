"""Which entries in the cluster configuration let a node serve level ONE by itself."""

from unittest.mock import Mock

import pytest

from kvstore.model.membership import Configuration, Member
from kvstore.node.hinted.voter_status import VoterStatus


@pytest.mark.parametrize("is_founder", [False, True])
@pytest.mark.parametrize("identity", ["own", "other", ""])
@pytest.mark.parametrize("role", ["voter", "learner", "absent"])
def test_only_a_voter_with_its_own_directory_serves(role, identity, is_founder):
    member = Member("n2" if role == "absent" else "n1", peer="", http="", voter=role != "learner", identity=identity)
    configuration = Configuration(1, (member,))
    opened = Mock(journal=Mock(commit_index=1))
    opened.identity.name = "n1"
    opened.identity.identity = "own"
    opened.journal.configuration = configuration
    context = Mock(engine=Mock(configuration=configuration, is_founder=is_founder))

    status = VoterStatus(context, opened, Mock(retired=False), configuration)
    owns_entry = identity == "own" or (is_founder and not identity)
    assert status.serves_level_one == (role == "voter" and owns_entry)
