"""Whether a cluster is ready for a trial: all nodes agree on a leader, reach all voters, and have caught up."""

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.model.results import ClusterView
from kvstore.util.plurals import plural


class Health(NamedTuple):
    """A cluster's health. If it is healthy, `leader` is set. Otherwise `leader` is None, and `why` gives the reason."""

    leader: str | None
    why: str = ""


def assess_health(views: Sequence[ClusterView | None]) -> Health:
    """Assess health from the nodes' cluster views. None stands for a node that did not respond."""
    answers = [view for view in views if view is not None]
    silent_count = len(views) - len(answers)
    if silent_count or not answers:
        return Health(None, f"{plural(silent_count, 'node does', 'nodes do')} not answer")

    leaders = {(view.leader, view.term) for view in answers}
    leader = answers[0].leader
    if len(leaders) > 1 or leader is None:
        return Health(None, f"the nodes name {sorted(str(name) for name, _ in leaders)} as leaders")

    commit_index = max(view.commit_index for view in answers)
    for view in answers:
        for member in view.members:
            if not (member.voter and member.reachable):
                return Health(None, f"{view.node} does not reach {member.name} as a voter")
            if (member.applied_index or 0) < commit_index or member.intents_pending:
                return Health(None, f"{member.name} has not caught up")
    return Health(leader)
