"""When a cluster counts as healthy, before and after a trial."""

from typing import Any

import pytest

from kvjepsen.odds.health import Health, assess_health
from kvstore.model.results import ClusterView, MemberView


def member(name: str, **more: Any) -> MemberView:
    healthy: dict[str, Any] = {
        "name": name, "role": "leader" if name == "n1" else "follower", "voter": True, "reachable": True,
        "http": "", "peer": "", "match_index": 7, "applied_index": 7, "intents_pending": 0, "digest": None,
    }  # fmt: skip
    return MemberView(**{**healthy, **more})


def view(node: str, *, leader: str | None = "n1", term: int = 2, **second: Any) -> ClusterView:
    """The view that `node` has of two members. `second` overrides fields of n2."""
    members = [member("n1"), member("n2", **second)]
    return ClusterView("c", node, leader, term, commit_index=7, revision=5, members=members, alarms=[])


def test_two_agreeing_nodes_are_healthy() -> None:
    assert assess_health([view("n1"), view("n2")]) == Health("n1")


@pytest.mark.parametrize(
    ("views", "why"),
    [
        pytest.param([], "0 nodes do not answer", id="no nodes"),
        pytest.param([view("n1"), None], "1 node does not answer", id="silent node"),
        pytest.param([view("n1", leader=None)], "the nodes name ['None'] as leaders", id="no leader"),
        pytest.param([view("n1"), view("n2", leader="n2")], "the nodes name ['n1', 'n2'] as leaders", id="two leaders"),
        pytest.param([view("n1"), view("n2", term=3)], "the nodes name ['n1', 'n1'] as leaders", id="two terms"),
        pytest.param([view("n1", reachable=False)], "n1 does not reach n2 as a voter", id="unreachable"),
        pytest.param([view("n1", voter=False)], "n1 does not reach n2 as a voter", id="learner"),
        pytest.param([view("n1", applied_index=6)], "n2 has not caught up", id="behind"),
        pytest.param([view("n1", applied_index=None)], "n2 has not caught up", id="unknown index"),
        pytest.param([view("n1", intents_pending=1)], "n2 has not caught up", id="pending hints"),
    ],
)
def test_unhealthy_cluster_gives_the_reason(views: list[ClusterView | None], why: str) -> None:
    assert assess_health(views) == Health(None, why)
