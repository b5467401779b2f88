"""The autoscaling rule: a pure function from load metrics to the number of instances.

1. Scale up by `scale_up_factor` while a metric is above its threshold. After each step, wait until all instances report
   their load, or for two minutes at most. The factor is fixed rather than derived from the load, because a saturated
   process does not show how much capacity is missing.
2. Scale down by `scale_down_factor` if the remaining instances could have handled the load of the last five minutes
   with at most 80 % of their capacity. Memory does not count here, because processes seldom release it.
3. An instance without metrics is assumed to be idle when scaling up, and fully loaded when scaling down.
4. A scale-up caused by memory or response time is repeated only if the previous scale-up helped, so that a slow
   database does not get more and more connections.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.deploy.reports import Load
from kvstore.errors import BadRequest

# The names of the load metrics.
CPU: Final = "cpu"
MEMORY: Final = "memory"
RESPONSE: Final = "response_ms"

_UTILIZATION_AFTER_SCALE_DOWN_MAX: Final = 0.8
_RELATIVE_IMPROVEMENT_MIN: Final = 0.1
_SAMPLE_GAP_S_MAX: Final = 10.0


class ScalingPolicy(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The autoscaling settings of a service, as given in the TOML table [service.NAME.scaling]. If `min_replicas` and
    `max_replicas` are both 0, autoscaling is disabled.

    `cpus`: how many CPUs one instance can keep busy.
    `cpu_threshold`: the CPU use above which to scale up, as a fraction of `cpus`.
    `memory_threshold`: the memory use above which to scale up, as a fraction of the service's `memory_mib`.
    `response_time_threshold_ms`: the mean response time above which to scale up. 0 ignores response times.
    `dry_run`: publish events about the decisions, but do not scale.
    """

    min_replicas: int
    max_replicas: int
    cpus: float = 1.0
    cpu_threshold: float = 0.8
    memory_threshold: float = 0.8
    response_time_threshold_ms: float = 0.0
    scale_up_factor: float = 1.5
    scale_down_factor: float = 0.7
    dry_run: bool = False


class Scaled(msgspec.Struct, frozen=True, omit_defaults=True):
    """The autoscaler's last decision: the number of instances, when it was chosen, and why.

    `would`: in a dry run, the number that the autoscaler would have chosen.
    `tried`: for each metric that caused a scale-up, its value and the requests per second at that time. They show later
        whether the scale-up helped.
    """

    replicas: int
    at_ms: int = 0
    reason: str = ""
    would: int = 0
    tried: dict[str, tuple[float, float]] = {}


class LoadMetric(NamedTuple):
    """One measure of the load, and its threshold."""

    name: str
    value: float
    threshold: float

    @property
    def ratio(self) -> float:
        """The value divided by the threshold. Above 1, more instances are needed."""
        return self.value / self.threshold

    def __str__(self) -> str:
        return f"{self.name} {round(self.value, 2):g} of {self.threshold:g}"


@dataclass(frozen=True, slots=True)
class Observation:
    """The load of a service at one moment.

    `serving`: the number of instances that get requests.
    `measured`: how many of these have load metrics.
    `figures`: the mean of each metric over the measured instances.
    `may_shrink`: whether scaling down is allowed. False during a deployment, and while a response time that the policy
        needs is unknown.
    """

    figures: Mapping[str, LoadMetric]
    measured: int
    serving: int
    requests_per_s: float = 0.0
    may_shrink: bool = True


class _Sample(NamedTuple):
    at_s: float
    demand: float


class DemandHistory:
    """The recent history of a service's demand, which is the number of instances that its load needs. The history
    exists only in the controller's memory, so a new controller waits before it scales down.
    """

    def __init__(self) -> None:
        self._peaks: deque[_Sample] = deque()  # times ascending, demands descending
        self._since_s = -math.inf  # since when samples have come without a gap
        self._last_s = -math.inf

    def peak(self, demand: float, now_s: float) -> float:
        """Record the current demand, and return the highest demand of the last FLEET_SCALE_DOWN_S. Returns infinity
        until samples cover that whole time without a gap.
        """
        follows_last_sample = 0 <= now_s - self._last_s <= _SAMPLE_GAP_S_MAX
        if not follows_last_sample:
            self._since_s = now_s
            self._peaks.clear()
        self._last_s = now_s

        # An earlier sample that is no higher can never be the peak again.
        while self._peaks and self._peaks[-1].demand <= demand:
            self._peaks.pop()
        self._peaks.append(_Sample(now_s, demand))
        while self._peaks[0].at_s < now_s - limits.FLEET_SCALE_DOWN_S:
            self._peaks.popleft()
        return self._peaks[0].demand if now_s - self._since_s >= limits.FLEET_SCALE_DOWN_S else math.inf


def check_policy(policy: ScalingPolicy) -> None:
    """Raises BadRequest for an invalid policy."""
    minimum = policy.min_replicas
    maximum = policy.max_replicas
    for valid, problem in (
        (
            minimum == maximum == 0 or 1 <= minimum <= maximum <= limits.FLEET_REPLICAS_MAX,
            f"the range of replicas must lie within 1-{limits.FLEET_REPLICAS_MAX}, the minimum first",
        ),
        (0 < policy.cpus < math.inf, "'cpus' must be above 0"),
        (0 < policy.cpu_threshold <= 1, "'cpu_threshold' must be above 0 and at most 1"),
        (0 < policy.memory_threshold <= 1, "'memory_threshold' must be above 0 and at most 1"),
        (0 <= policy.response_time_threshold_ms < math.inf, "'response_time_threshold_ms' must be 0 or more"),
        (1 < policy.scale_up_factor <= limits.FLEET_REPLICAS_MAX, "'scale_up_factor' must be above 1"),
        (0 < policy.scale_down_factor < 1, "'scale_down_factor' must be between 0 and 1"),
    ):
        if not valid:
            raise BadRequest(f"scaling: {problem}")


def aggregate_metrics(policy: ScalingPolicy, memory_mib: int, loads: Iterable[Load]) -> dict[str, LoadMetric]:
    """Aggregate the load reports of all hosts into the metrics that `policy` uses. Metrics without data are omitted."""
    loads = [*loads]
    figures = []
    if measured := sum(load.instances for load in loads):
        cpus = sum(load.instances * load.cpus for load in loads) / measured
        figures.append(LoadMetric(CPU, cpus / policy.cpus, policy.cpu_threshold))
        if memory_mib:
            memory = sum(load.instances * load.memory_mib for load in loads) / measured
            figures.append(LoadMetric(MEMORY, memory / memory_mib, policy.memory_threshold))

    times = [(load.response_ms, load.requests_per_s) for load in loads if load.response_ms is not None]
    if policy.response_time_threshold_ms and times:
        total_rate = sum(rate for _, rate in times)
        mean = sum(ms * rate for ms, rate in times) / (total_rate or 1)  # weighted by requests; 0 without any
        figures.append(LoadMetric(RESPONSE, mean, policy.response_time_threshold_ms))
    return {metric.name: metric for metric in figures}


def scaled_up(policy: ScalingPolicy, replicas: int) -> int:
    """The number of instances after scaling up once from `replicas`."""
    return min(policy.max_replicas, max(replicas + 1, _multiply_rounding_up(replicas, policy.scale_up_factor)))


def scaled_down(policy: ScalingPolicy, replicas: int) -> int:
    """The number of instances after scaling down once from `replicas`."""
    return max(policy.min_replicas, min(replicas - 1, _multiply_rounding_up(replicas, policy.scale_down_factor)))


def _multiply_rounding_up(replicas: int, factor: float) -> int:
    return math.ceil(round(replicas * factor, 6))  # 10 * 1.1 is 11.000000000000002


def decide(policy: ScalingPolicy, before: Scaled, seen: Observation, history: DemandHistory, now_ms: int) -> Scaled:
    """Return the new scaling decision, or `before` if it still holds. Call it about once a second."""
    replicas = before.replicas
    age_s = abs(now_ms - before.at_ms) / 1000  # `before` may be from a clock that was ahead
    peak = history.peak(_instances_needed(seen, replicas), now_ms / 1000)
    if age_s < limits.FLEET_LOAD_WINDOW_S:
        return before  # the metrics still include the time before that decision

    # Rule 4 forgets a metric once it is within its threshold again.
    within_threshold = {name for name, metric in seen.figures.items() if metric.ratio <= 1}
    tried = {name: reading for name, reading in before.tried.items() if name not in within_threshold}

    target = replicas
    reason = ""
    cause = _scale_up_cause(seen, tried)
    if cause is not None:
        if seen.measured >= replicas or age_s >= limits.FLEET_SCALE_STEP_S_MAX:  # rule 1
            target = scaled_up(policy, replicas)
            reason = str(cause)
    elif seen.may_shrink and peak <= _UTILIZATION_AFTER_SCALE_DOWN_MAX * scaled_down(policy, replicas):
        target = scaled_down(policy, replicas)
        reason = f"the load needs {peak:.1f} instances"

    if policy.dry_run:
        would = 0 if target == replicas else target  # 0 stands for no change
        return before if would == before.would else Scaled(replicas, now_ms, reason, would)
    if target == replicas:
        return msgspec.structs.replace(before, would=0, tried=tried)
    if cause is not None and cause.name != CPU:  # rule 4
        tried[cause.name] = cause.value, seen.requests_per_s
    return Scaled(target, now_ms, reason, tried=tried)


def _instances_needed(observation: Observation, replicas: int) -> float:
    """The number of instances at which the load would be exactly at its threshold. An unmeasured instance counts as
    fully loaded.
    """
    figures = observation.figures
    cpu_ratio = figures[CPU].ratio if CPU in figures else 0.0
    response_ratio = figures[RESPONSE].ratio if RESPONSE in figures else 0.0
    unmeasured = max(0, replicas - observation.measured)
    return max(cpu_ratio * observation.measured + unmeasured, response_ratio * replicas)


def _scale_up_cause(observation: Observation, tried: Mapping[str, tuple[float, float]]) -> LoadMetric | None:
    """The metric that calls for scaling up, if any. Instances without metrics count as idle. A metric is ignored if the
    last scale-up that it caused did not help.
    """
    measured_share = observation.measured / max(observation.measured, observation.serving, 1)
    causes = []
    for name, metric in observation.figures.items():
        # HAProxy measures the response time over all instances.
        ratio = metric.ratio if name == RESPONSE else metric.ratio * measured_share
        may_help = name not in tried or _scale_up_has_helped(metric, observation.requests_per_s, *tried[name])
        if ratio > 1 and may_help:
            causes.append(metric)
    return max(causes, key=lambda metric: metric.ratio, default=None)


def _scale_up_has_helped(
    metric: LoadMetric, requests_per_s: float, value_before: float, requests_before: float
) -> bool:
    more_served = metric.name == RESPONSE and requests_per_s > (1 + _RELATIVE_IMPROVEMENT_MIN) * requests_before
    return more_served or metric.value <= (1 - _RELATIVE_IMPROVEMENT_MIN) * value_before
