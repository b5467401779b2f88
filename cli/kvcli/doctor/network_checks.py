"""Checks of the links between members: their round trips and packet loss, and whether another voter should lead."""

import math
from collections.abc import Mapping
from typing import Final

from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.help.cluster_diagnosis import best
from kvstore.model.member_health import unhealthy_members
from kvstore.model.membership import majority
from kvstore.model.results import ClusterView

# Shares of the election timeout.
ROUND_TRIP_SHARE_ADVISED: Final = 0.2
ROUND_TRIP_SHARE_MAX: Final = 0.5
# Another leader is suggested if it would halve the round trip to a majority, and save at least this much.
ROUND_TRIP_SAVING_S_MIN: Final = 0.02
LOSS_RATIO_ADVISED: Final = 0.01
LOSS_RATIO_MAX: Final = 0.03  # as in the alert KvPacketLoss

ByLink = Mapping[tuple[str, str], float]
"""A measurement for each source and target."""


def network(evidence: Evidence) -> Outcome:
    """The round trips and the packet loss between members."""
    round_trips = _by_link(evidence, "kv_peer_round_trip_seconds")
    timeouts = evidence.values("kv_raft_election_timeout_seconds")
    losses = _by_link(evidence, "kv_peer_packet_loss_ratio")
    lossy = {link: ratio for link, ratio in losses.items() if ratio > LOSS_RATIO_ADVISED}

    seen = []
    findings = []
    if lossy:
        seen.append(f"up to {max(lossy.values()):.0%} of the packets are lost")
        findings.append(_packet_loss(lossy))
    if evidence.views:
        view = best(list(evidence.views.values()))
        findings += _lossy_leader(view, lossy) or _distant_leader(view, round_trips, lossy)
    if round_trips and timeouts:
        longest_s, (source, target) = max((seconds, link) for link, seconds in round_trips.items())
        summary = f"round trips take up to {_milliseconds(longest_s)} ({source} to {target})"
        seen.append(summary)
        findings += _long_round_trip(summary, longest_s, min(timeouts.values()))

    if not seen:
        return Outcome(None, skipped="no node has measured a round trip")
    return Outcome("; ".join(seen), findings)


def _packet_loss(lossy: ByLink) -> Finding:
    links = ", ".join(f"{ratio:.0%} from {source} to {target}" for (source, target), ratio in sorted(lossy.items()))
    return Finding(
        "packet_loss",
        f"packets are lost: {links}",
        "check the network between these hosts: docs/runbooks/alerts.md#kvpacketloss",
        Exit.ABSENT if max(lossy.values()) > LOSS_RATIO_MAX else Exit.OK,
    )


def _long_round_trip(summary: str, round_trip_s: float, timeout_s: float) -> list[Finding]:
    if round_trip_s <= ROUND_TRIP_SHARE_ADVISED * timeout_s:
        return []
    heartbeat_ms = 10 * math.ceil(round(100 * round_trip_s, 1))  # the round trip, rounded up to 10 ms
    finding = Finding(
        "round_trip_long",
        f"{summary}, and election_ms_min is {1000 * timeout_s:.0f}: a failover may need several elections",
        f"set on all nodes: heartbeat_ms={heartbeat_ms} election_ms_min={6 * heartbeat_ms} "
        f"election_ms_max={10 * heartbeat_ms}",
        Exit.ABSENT if round_trip_s > ROUND_TRIP_SHARE_MAX * timeout_s else Exit.OK,
    )
    return [finding]


def _lossy_leader(view: ClusterView, lossy: ByLink) -> list[Finding]:
    """Advice if the leader needs a lossy link to reach a majority, and another voter does not."""
    candidates = _candidates(view, lossy)
    if not candidates or view.leader in candidates or view.leader not in _healthy_voters(view):
        return []
    detail = f"the leader {view.leader} reaches a majority only over links that lose packets"
    return [Finding("leader_lossy", detail, _transfer(view, candidates[0]), Exit.OK)]


def _distant_leader(view: ClusterView, round_trips: ByLink, lossy: ByLink) -> list[Finding]:
    """Advice if another voter is much closer to a majority than the leader."""
    distances_s = {name: _to_majority(view, name, round_trips, unknown=math.inf) for name in _candidates(view, lossy)}
    leader_s = distances_s.get(view.leader or "", math.inf)
    if leader_s == math.inf:
        return []

    nearest_s, nearest = min((seconds, name) for name, seconds in distances_s.items())
    if nearest_s > leader_s / 2 or leader_s - nearest_s < ROUND_TRIP_SAVING_S_MIN:
        return []
    detail = (
        f"a round trip to a majority takes {_milliseconds(leader_s)} from the leader {view.leader}, "
        f"and {_milliseconds(nearest_s)} from {nearest}"
    )
    return [Finding("leader_distant", detail, _transfer(view, nearest), Exit.OK)]


def _transfer(view: ClusterView, successor: str) -> str:
    command = f"kv member transfer {successor}"
    priorities = {member.name: member.priority for member in view.members if member.priority is not None}
    if successor in priorities and priorities[successor] < max(priorities.values()):
        return f"{command}; first raise its leader_priority to {max(priorities.values())}, or the transfer is undone"
    return command


def _candidates(view: ClusterView, lossy: ByLink) -> list[str]:
    """The healthy voters that reach a majority without a lossy link."""
    return [name for name in _healthy_voters(view) if _to_majority(view, name, lossy, unknown=0.0) == 0]


def _to_majority(view: ClusterView, name: str, measurements: ByLink, *, unknown: float) -> float:
    """The measurement of the worst link that `name` needs for its best majority. Infinite if there is no majority."""
    costs = [0.0]  # its own vote
    for other in _healthy_voters(view):
        if other != name:
            directions = [measurements[link] for link in ((name, other), (other, name)) if link in measurements]
            costs.append(max(directions, default=unknown))

    needed = majority(sum(member.voter for member in view.members))
    return sorted(costs)[needed - 1] if len(costs) >= needed else math.inf


def _healthy_voters(view: ClusterView) -> list[str]:
    unhealthy = unhealthy_members(view)
    return [member.name for member in view.members if member.voter and member.name not in unhealthy]


def _by_link(evidence: Evidence, metric: str) -> ByLink:
    return {
        (name, labels.get("member", "?")): value
        for name, samples in evidence.nodes(metric).items()
        for labels, value in samples.rows(metric)
    }


def _milliseconds(seconds: float) -> str:
    return f"{max(1, round(1000 * seconds))} ms"
