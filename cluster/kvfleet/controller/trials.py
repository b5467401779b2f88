"""Canary and blue-green trials: a new release runs alongside the old one, which keeps all its instances. No I/O.

    phase       canary                                  blue_green
    starting    `share` of the instances start, and     as many instances as the old release has start,
                get that share of the requests          and get no requests
    watching    the same, for `watch_s`                 they get all requests, for `watch_s`
    replacing   a rolling update                        the old instances end

1. If any HAProxy rejects the new release because of its error rate, the deployment fails.
2. While the agent of any HAProxy host is not alive, the watch period is paused, for `deadline_s` at most.
3. A new release that fails or is superseded during its trial gets no more requests.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvfleet.deploy.releases import Release, Rollout, Service, StrategyType, desired_replicas
from kvfleet.deploy.reports import TrialReport
from kvfleet.deploy.traffic import Phase, Traffic


class ProxyReports(NamedTuple):
    """What the HAProxy hosts report about one service's canary or blue-green trial. `trials`: the report of each host.
    `silent`: the HAProxy hosts whose agents are not alive.
    """

    trials: Mapping[str, TrialReport]
    silent: Sequence[str]


def begin(service: Service, rollout: Rollout, release: Release, routed: bool, running: Collection[int]) -> Rollout:
    """Return `rollout` with the initial traffic split of a new deployment. This starts the canary or blue-green trial,
    if the strategy has one. `routed`: whether the serving release has a route, so that the new release can be compared
    with it. `running`: the numbers of the releases that have instances.
    """
    previous_traffic = abort(rollout).traffic
    strategy = release.spec.strategy
    excluded = (
        () if previous_traffic is None else tuple(number for number in previous_traffic.excluded if number in running)
    )
    if (
        not strategy.has_trial
        or not routed
        or service.promoted == service.release
        or not desired_replicas(service, rollout)
    ):
        return replace(rollout, traffic=Traffic(service.release, excluded=excluded) if excluded else None)

    share = strategy.share if strategy.strategy_type is StrategyType.CANARY else 0.0
    traffic = Traffic(service.release, share, excluded, Phase.STARTING, watch_ms=round(1000 * strategy.watch_s))
    return replace(rollout, traffic=traffic)


def abort(rollout: Rollout) -> Rollout:
    """Return `rollout` with its canary or blue-green trial aborted, so that the new release gets no more requests. If
    the trial has already ended, the new release keeps getting requests until its instances are replaced, because the
    old release no longer has all its instances.
    """
    if (traffic := rollout.traffic) is None:
        return rollout
    excluded = (*traffic.excluded, traffic.candidate) if traffic.on_trial else traffic.excluded
    return replace(rollout, traffic=Traffic(traffic.candidate, excluded=excluded))


def trial_replicas(service: Service, rollout: Rollout, release: Release) -> int:
    """The number of instances that the new release runs during its canary or blue-green trial."""
    strategy = release.spec.strategy
    share = strategy.share if strategy.strategy_type is StrategyType.CANARY else 1
    # Rounded first, because 0.07 * 100 is 7.000000000000001.
    return math.ceil(round(share * desired_replicas(service, rollout), 6))


def advance(
    service: Service, rollout: Rollout, release: Release, ready: int, proxies: ProxyReports, now_ms: int
) -> Rollout:
    """Move a canary or blue-green trial to its next phase, if that is due. `ready`: the number of ready instances of
    the new release.
    """
    if (traffic := rollout.traffic) is None or not traffic.on_trial:
        return rollout

    canary = release.spec.strategy.strategy_type is StrategyType.CANARY
    if traffic.phase is Phase.STARTING:
        if ready >= trial_replicas(service, rollout, release):
            traffic = replace(traffic, phase=Phase.WATCHING, since_ms=now_ms, share=traffic.share if canary else 1.0)
    elif service.promoted == traffic.candidate or not (proxies.silent or traffic.watch_left_ms(now_ms)):
        # The watch is over. The new traffic split has the default phase, REPLACING.
        observed = any(report.release == traffic.candidate for report in proxies.trials.values())
        traffic = Traffic(
            traffic.candidate,
            None if canary else 1.0,
            traffic.excluded,
            watch_ms=now_ms - traffic.since_ms,
            unobserved=not observed,
        )
    elif proxies.silent:
        # Pause the watch (rule 2).
        traffic = replace(traffic, silent_since_ms=traffic.silent_since_ms or now_ms)
    elif traffic.silent_since_ms:
        # Every agent is back, so the pause ends.
        traffic = replace(traffic, paused_ms=traffic.paused_ms + now_ms - traffic.silent_since_ms, silent_since_ms=0)
    return replace(rollout, traffic=traffic)


def failure_reason(rollout: Rollout, release: Release, proxies: ProxyReports, now_ms: int) -> str:
    """Why the canary or blue-green trial has failed, or "" if it has not. It fails if a HAProxy rejects the new
    release, or if the agent of a HAProxy host has not been alive for `deadline_s`.
    """
    if (traffic := rollout.traffic) is None:
        return ""
    for host, trial in proxies.trials.items():
        if trial.release == traffic.candidate and trial.verdict:
            return f"rejected by HAProxy on {host}: {trial.verdict}"

    deadline_s = release.spec.strategy.deadline_s
    if proxies.silent and traffic.silent_since_ms and now_ms - traffic.silent_since_ms >= 1000 * deadline_s:
        host = proxies.silent[0]
        remedy = f"if it is permanently gone: 'kv agent remove {host}'"
        return f"no verdict for {deadline_s:g} s: {host} runs HAProxy and is silent; {remedy}"
    return ""


def watch_elapsed_ms(rollout: Rollout, now_ms: int) -> int:
    """How long the new release has been in its watch period. This time does not count towards the deployment's
    deadline.
    """
    if (traffic := rollout.traffic) is None or traffic.phase is Phase.STARTING:
        return 0
    return now_ms - traffic.since_ms if traffic.on_trial else traffic.watch_ms


def completion_note(rollout: Rollout) -> str:
    """The note to show for a successful deployment if its canary or blue-green release got no requests during the
    trial; otherwise "".
    """
    unobserved = rollout.traffic is not None and rollout.traffic.unobserved
    return "it got no requests while it was watched" if unobserved else ""
