"""Fact 9: if the reply to a forwarded command is lost, its callback is never called.

PySyncObj: `SyncObj._checkCommandsToApply` keeps the callback in `__commandsWaitingReply` until the leader changes.

kvstore: the library's forwarding is not used. `kvstore.node.base.calls.Calls` forwards with a deadline, and fails
pending calls when their connection closes.
"""

from pathlib import Path

import pytest

from kvstore.errors import DeadlineExceeded
from kvstore.model.primitives import Level
from kvstore.model.results import WriteAnswer
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode
from regressions.published import run_on_published_library

TIMEOUT_S = 3.0


@pytest.mark.long
def test_published_library_applies_the_command_and_never_replies(tmp_path: Path) -> None:
    found = run_on_published_library("lost_reply", tmp_path)
    assert found["lost"] == ["apply_command_response"]
    assert found["applied_by"] == ["a", "b", "c"]
    assert found["same_leader"]
    assert found["answers_after_two_minutes"] == []


async def write(node: SimNode) -> WriteAnswer:
    return await node.put(b"k", b"v", level=Level.QUORUM, condition=None, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("reset", [False, True])
def test_kvstore_reports_an_unknown_outcome_in_time(reset: bool) -> None:
    cluster = SimCluster(["a", "b", "c"], seed=9)
    try:
        cluster.start_all()
        cluster.run_for(3.0)
        leader = cluster.leader()
        assert leader is not None
        follower = next(name for name in cluster.names if name != leader)

        began = cluster.time.now
        cluster.network.block(leader, follower)
        answer = cluster.call(follower, write)
        cluster.run_for(0.05)
        if reset:
            cluster.network.reset(leader, follower)

        with pytest.raises(DeadlineExceeded) as raised:
            cluster.run(answer)
        assert raised.value.outcome == "unknown"
        # After a reset, the follower waits out an election, because a leader's log would show the outcome.
        waited_s = 2 * cluster.settings.election_s_max if reset else TIMEOUT_S
        assert cluster.time.now - began < waited_s + 0.5

        cluster.network.heal_all()
        cluster.run_for(3.0)
        records = [node.machine.get(b"k") for name in cluster.names if (node := cluster.node(name)) is not None]
        assert [record is not None and record.value for record in records] == [b"v"] * 3
    finally:
        cluster.close()
