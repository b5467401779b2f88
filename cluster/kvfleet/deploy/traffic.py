"""How requests are split between releases, and whether a canary or blue-green release is rejected. No I/O.

A service's traffic split is a single value in its rollout row. Every HAProxy follows that value, so one write switches
the traffic on all hosts.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.deploy.reports import TrialReport
from kvfleet.registry.rows import ServiceInstance

_FAILURES_TO_REJECT_MIN: Final = 5
_ERROR_RATE_TOLERANCE: Final = 0.01
_BASELINE_BUCKET_S: Final = 10.0
_BASELINE_BUCKETS_MAX: Final = 360


class Phase(StrEnum):
    """The phase of a canary or blue-green release: starting its first instances, being watched for errors, or replacing
    the old release.
    """

    STARTING = "starting"
    WATCHING = "watching"
    REPLACING = "replacing"


class Traffic(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a service's requests are split between its releases.

    `candidate`: the new release.
    `share`: the candidate's share of the requests; other releases get the rest. If None, requests are spread over all
        instances regardless of their release.
    `excluded`: the releases that get no requests.
    `since_ms`, `watch_ms`: the start and length of the period in which the candidate is watched for errors.
    `paused_ms`: how long that period has been paused, which extends it.
    `silent_since_ms`: when the current pause began, 0 if there is none. The period is paused while the agent of a
        HAProxy host is not alive.
    `unobserved`: the period ended without any request to the candidate.
    """

    candidate: int
    share: float | None = None
    excluded: tuple[int, ...] = ()
    phase: Phase = Phase.REPLACING
    since_ms: int = 0
    watch_ms: int = 0
    paused_ms: int = 0
    silent_since_ms: int = 0
    unobserved: bool = False

    @property
    def on_trial(self) -> bool:
        """Whether the candidate is still in its canary or blue-green trial, in which the old release keeps all its
        instances.
        """
        return self.phase is not Phase.REPLACING

    def is_idle(self, release: int) -> bool:
        """Whether the release with this number should get no requests under this traffic split."""
        if release in self.excluded:
            return True
        if release == self.candidate:
            return self.share == 0
        return self.share == 1  # the candidate gets everything

    def watch_left_ms(self, now_ms: int) -> int:
        """The time left in the watch period."""
        ends_ms = self.since_ms + self.watch_ms + self.paused_ms
        return max(0, ends_ms - (self.silent_since_ms or now_ms))  # during a pause, time stands still

    def describe_watch(self, now_ms: int | None = None) -> str:
        """Describe the watch period, such as "10 % for 180 s more". Without `now_ms`, its full length is given instead
        of the time left. Returns "" outside the watch period.
        """
        if self.phase is not Phase.WATCHING:
            return ""
        length = f"{self.watch_ms / 1000:g} s" if now_ms is None else f"{self.watch_left_ms(now_ms) / 1000:.0f} s more"
        paused = ", paused while the agent of a HAProxy host is silent" if self.silent_since_ms else ""
        return f"{100 * (self.share or 0):g} % for {length}{paused}"


def release_number(instance: ServiceInstance) -> int:
    """The number of the release that an instance runs; 0 if the instance does not come from a deployment."""
    text = instance.metadata.get("release", "")
    return int(text) if text.isascii() and text.isdecimal() else 0


def weights(traffic: Traffic, instances: Sequence[tuple[int, int]]) -> list[int]:
    """Compute the HAProxy weight of each ready instance, so that each release gets its share of the requests.
    `instances` holds (release number, configured weight) pairs. A release whose share is 0 still gets requests if no
    other release can take them.
    """
    active = [0 if traffic.is_idle(release) else weight for release, weight in instances]
    if not any(active):
        # Fall back to the releases whose share is 0, and as a last resort to the excluded ones.
        standby = [0 if release in traffic.excluded else weight for release, weight in instances]
        return standby if any(standby) else [weight for _, weight in instances]

    is_candidate = [release == traffic.candidate for release, _ in instances]
    new_total = sum(weight for weight, candidate in zip(active, is_candidate, strict=True) if candidate)
    old_total = sum(active) - new_total
    if traffic.share is None or not new_total or not old_total:
        return active

    # For example, with a share of 10 %, one new and three old instances of equal weight get 10, 30, 30 and 30 %.
    new_share_per_weight = traffic.share / new_total
    old_share_per_weight = (1 - traffic.share) / old_total
    shares = [
        weight * (new_share_per_weight if candidate else old_share_per_weight)
        for weight, candidate in zip(active, is_candidate, strict=True)
    ]

    # Weights are integers, so use their whole range, and round no share down to nothing.
    scale = limits.FLEET_WEIGHT_MAX / max(shares)
    return [max(1, round(share * scale)) if share else 0 for share in shares]


class RequestTally(NamedTuple):
    """A count of requests, and of those that failed (with status 5xx, or without a response)."""

    requests: int = 0
    failures: int = 0

    def plus(self, other: RequestTally) -> RequestTally:
        """The sum of this tally and `other`."""
        return RequestTally(self.requests + other.requests, self.failures + other.failures)

    @property
    def error_rate(self) -> float:
        """The fraction of the requests that failed."""
        return self.failures / self.requests if self.requests else 0.0


def rejection_reason(new: RequestTally, old: RequestTally) -> str:
    """Why the new release is rejected, or "" if it is not. It is rejected if it has at least five failures, and its
    error rate exceeds twice the old release's rate plus 1 %.
    """
    if new.failures < _FAILURES_TO_REJECT_MIN or new.error_rate <= _ERROR_RATE_TOLERANCE + 2 * old.error_rate:
        return ""
    return (
        f"{new.failures} of {new.requests} requests failed, against {old.failures} of {old.requests} of the old release"
    )


@dataclass(slots=True)
class _CanaryAnalysis:
    """The request counts of the `old` and the `new` release during one canary or blue-green trial. `verdict`: why the
    new release is rejected; "" if it is not.
    """

    traffic: Traffic
    old: RequestTally
    new: RequestTally = RequestTally()  # noqa: RUF009
    verdict: str = ""


class CanaryAnalyzer:
    """Compares the error rate of each canary or blue-green release with that of the old release, using the requests
    that one HAProxy has handled.
    """

    def __init__(self) -> None:
        self._traffic: Mapping[str, Traffic] = {}
        self._analyses: dict[str, _CanaryAnalysis] = {}
        # For each service, the requests outside a trial release, in buckets: (start time, tally).
        self._recent: dict[str, deque[tuple[float, RequestTally]]] = {}

    def update_traffic(self, traffic: Mapping[str, Traffic], now_s: float) -> None:
        """Update the traffic shares of every deployed service from the store."""
        previous = self._analyses
        self._analyses = {}
        self._traffic = traffic
        self._recent = {name: buckets for name, buckets in self._recent.items() if name in traffic}

        for name, split in traffic.items():
            if name in previous and previous[name].traffic.candidate == split.candidate:
                previous[name].traffic = split  # a verdict outlasts the watch: it may not have reached the store yet
                self._analyses[name] = previous[name]
            elif split.on_trial:
                self._analyses[name] = _CanaryAnalysis(split, self._baseline_tally(name, split, now_s))

    def observe(self, tallies: Iterable[tuple[str, int, RequestTally]], now_s: float) -> bool:
        """Add new request counts, given as (service, release, tally). Returns True if they cause a new release to be
        rejected.
        """
        for name, release, tally in tallies:
            analysis = self._analyses.get(name)
            if analysis is not None and analysis.traffic.on_trial and release == analysis.traffic.candidate:
                analysis.new = analysis.new.plus(tally)
            elif name in self._traffic and tally.requests and release not in self._traffic[name].excluded:
                self._record_baseline(name, tally, now_s)
                if analysis is not None:
                    analysis.old = analysis.old.plus(tally)

        pending = [
            analysis for analysis in self._analyses.values() if analysis.traffic.on_trial and not analysis.verdict
        ]
        for analysis in pending:
            analysis.verdict = rejection_reason(analysis.new, analysis.old)
        return any(analysis.verdict for analysis in pending)

    def traffic(self, name: str) -> Traffic:
        """The traffic shares that this HAProxy applies to a service. They are the shares in the store, except that a
        release rejected by this HAProxy gets no requests.
        """
        traffic = self._traffic.get(name, Traffic(candidate=0))  # the default spreads requests over all instances
        analysis = self._analyses.get(name)
        if analysis is not None and analysis.verdict and traffic.on_trial:
            return Traffic(traffic.candidate, excluded=(*traffic.excluded, traffic.candidate))
        return traffic

    def trials(self) -> dict[str, TrialReport]:
        """This HAProxy's report on each canary or blue-green release that has received requests, by service name. The
        host sends these reports to the controller.
        """
        return {
            name: TrialReport(analysis.traffic.candidate, analysis.verdict)
            for name, analysis in self._analyses.items()
            if analysis.new.requests
        }

    def _record_baseline(self, name: str, tally: RequestTally, now_s: float) -> None:
        buckets = self._recent.setdefault(name, deque(maxlen=_BASELINE_BUCKETS_MAX))
        if buckets:
            started_s, bucket = buckets[-1]
            if now_s - started_s < _BASELINE_BUCKET_S:
                buckets[-1] = (started_s, bucket.plus(tally))
                return
        buckets.append((now_s, tally))

    def _baseline_tally(self, name: str, traffic: Traffic, now_s: float) -> RequestTally:
        """The old release's requests from just before the trial. A blue-green trial needs them for comparison, because
        the old release gets no requests during the watch period.
        """
        is_all_or_nothing = traffic.share in (0, 1)
        if not is_all_or_nothing:
            return RequestTally()

        age_s_max = traffic.watch_ms / 1000 + _BASELINE_BUCKET_S
        tallies = [tally for at_s, tally in self._recent.get(name, ()) if now_s - at_s <= age_s_max]
        return RequestTally(sum(tally.requests for tally in tallies), sum(tally.failures for tally in tallies))
