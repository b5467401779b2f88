"""The autoscaling rule: a pure function from load metrics ("figures") to the number of instances.

1. Scale up by `scale_up_factor` while a metric is above its threshold, once the last step has been measured or is two
   minutes old. Steps are fixed factors, not ratios: a saturated process does not show how much capacity is missing.
2. Scale down by `scale_down_factor` if for five minutes the load would have used at most 80 % of the smaller number of
   instances. Memory does not count here, because processes seldom return it.
3. Instances without metrics count as idle for scaling up, and as at their threshold for scaling down.
4. A step caused by memory or response time is repeated only if the last one helped, so that a slow database does not
   get more and more connections.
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

CPU: Final = "cpu"
MEMORY: Final = "memory"
RESPONSE: Final = "response_ms"
_HEADROOM: Final = 0.8
_HELPED: Final = 0.1
_GAP_S_MAX: Final = 10.0


class ScalingPolicy(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A [service.NAME.scaling] table. If both bounds are 0, the number is fixed for now. `cpus`: how many CPUs one
    instance can keep busy; `cpu_threshold` is a share of them, `memory_threshold` a share of `memory_mib`.
    `response_time_threshold_ms`: 0 ignores response times. `dry_run`: only publish events.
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
    """The number of instances that the controller has chosen, when and why. `would`: the number that a dry run would
    choose. `tried`: for each metric, its value and the requests per second at the last step that it caused, to tell
    whether that step helped.
    """

    replicas: int
    at_ms: int = 0
    reason: str = ""
    would: int = 0
    tried: dict[str, tuple[float, float]] = {}


class Figure(NamedTuple):
    """One measure of the load, and its threshold."""

    name: str
    value: float
    threshold: float

    @property
    def ratio(self) -> float:
        """Above 1, more instances are needed."""
        return self.value / self.threshold

    def __str__(self) -> str:
        return f"{self.name} {round(self.value, 2):g} of {self.threshold:g}"


@dataclass(frozen=True, slots=True)
class Observation:
    """A service at one moment. `serving`: the number of instances that get requests. `figures`: means over the
    `measured` ones among them. `may_shrink`: False during a deployment, and while a response time that the policy needs
    is unknown.
    """

    figures: Mapping[str, Figure]
    measured: int
    serving: int
    requests_per_s: float = 0.0
    may_shrink: bool = True


class DemandHistory:
    """The number of instances that the load needed, over the last minutes. It is in the controller's memory only, so a
    new controller waits before it scales down.
    """

    def __init__(self) -> None:
        self._peaks: deque[tuple[float, float]] = deque()  # times ascending, demands descending
        self._since_s = self._last_s = -math.inf

    def peak(self, demand: float, now_s: float) -> float:
        """Record the current demand; return the window's peak, or infinity until a full window has no gap."""
        if not 0 <= now_s - self._last_s <= _GAP_S_MAX:
            self._since_s = now_s
            self._peaks.clear()
        self._last_s = now_s
        while self._peaks and self._peaks[-1][1] <= demand:
            self._peaks.pop()
        self._peaks.append((now_s, demand))
        while self._peaks[0][0] < now_s - limits.FLEET_SCALE_DOWN_S:
            self._peaks.popleft()
        return self._peaks[0][1] if now_s - self._since_s >= limits.FLEET_SCALE_DOWN_S else math.inf


def check_policy(policy: ScalingPolicy) -> None:
    """Raises BadRequest for an invalid policy."""
    least, most = policy.min_replicas, policy.max_replicas
    for valid, problem in (
        (
            least == most == 0 or 1 <= least <= most <= limits.FLEET_REPLICAS_MAX,
            f"the range of replicas lies within 1-{limits.FLEET_REPLICAS_MAX}, the minimum first",
        ),
        (0 < policy.cpus < math.inf, "'cpus' is above 0"),
        (0 < policy.cpu_threshold <= 1, "'cpu_threshold' is above 0 and at most 1"),
        (0 < policy.memory_threshold <= 1, "'memory_threshold' is above 0 and at most 1"),
        (0 <= policy.response_time_threshold_ms < math.inf, "'response_time_threshold_ms' is 0 or more"),
        (1 < policy.scale_up_factor <= limits.FLEET_REPLICAS_MAX, "'scale_up_factor' is above 1"),
        (0 < policy.scale_down_factor < 1, "'scale_down_factor' is between 0 and 1"),
    ):
        if not valid:
            raise BadRequest(f"scaling: {problem}")


def figures_of(policy: ScalingPolicy, memory_mib: int, loads: Iterable[Load]) -> dict[str, Figure]:
    """The known metrics that `policy` uses, aggregated from the reports of all hosts."""
    loads, figures = [*loads], []
    if measured := sum(each.instances for each in loads):
        cpus = sum(each.instances * each.cpus for each in loads) / measured
        figures.append(Figure(CPU, cpus / policy.cpus, policy.cpu_threshold))
        if memory_mib:
            memory = sum(each.instances * each.memory_mib for each in loads) / measured
            figures.append(Figure(MEMORY, memory / memory_mib, policy.memory_threshold))
    times = [(each.response_ms, each.requests_per_s) for each in loads if each.response_ms is not None]
    if policy.response_time_threshold_ms and times:
        mean = sum(ms * rate for ms, rate in times) / (sum(rate for _, rate in times) or 1)
        figures.append(Figure(RESPONSE, mean, policy.response_time_threshold_ms))
    return {each.name: each for each in figures}


def more(policy: ScalingPolicy, replicas: int) -> int:
    """The number of instances after one step up."""
    return min(policy.max_replicas, max(replicas + 1, _times(replicas, policy.scale_up_factor)))


def fewer(policy: ScalingPolicy, replicas: int) -> int:
    """The number of instances after one step down."""
    return max(policy.min_replicas, min(replicas - 1, _times(replicas, policy.scale_down_factor)))


def _times(replicas: int, factor: float) -> int:
    return math.ceil(round(replicas * factor, 6))  # 10 * 1.1 is 11.000000000000002


def decide(policy: ScalingPolicy, before: Scaled, seen: Observation, history: DemandHistory, now_ms: int) -> Scaled:
    """Return the new scaling decision, or `before` if it still holds. Call it about once a second."""
    replicas, age_s = before.replicas, abs(now_ms - before.at_ms) / 1000
    peak = history.peak(_demand(seen, replicas), now_ms / 1000)
    if age_s < limits.FLEET_LOAD_WINDOW_S:
        return before
    below = {name for name, figure in seen.figures.items() if figure.ratio <= 1}
    tried = {name: each for name, each in before.tried.items() if name not in below}
    target, reason = replicas, ""
    if (cause := _cause(seen, tried)) is not None:
        if seen.measured >= replicas or age_s >= limits.FLEET_SCALE_STEP_S_MAX:
            target, reason = more(policy, replicas), str(cause)
    elif seen.may_shrink and peak <= _HEADROOM * fewer(policy, replicas):
        target, reason = fewer(policy, replicas), f"the load needs {peak:.1f} instances"
    if policy.dry_run:
        would = 0 if target == replicas else target
        return before if would == before.would else Scaled(replicas, now_ms, reason, would)
    if target == replicas:
        return msgspec.structs.replace(before, would=0, tried=tried)
    if cause is not None and cause.name != CPU:
        tried[cause.name] = cause.value, seen.requests_per_s
    return Scaled(target, now_ms, reason, tried=tried)


def _demand(seen: Observation, replicas: int) -> float:
    """How many instances the load would put exactly at their threshold. An unmeasured instance counts as one."""
    cpu, response = (seen.figures[name].ratio if name in seen.figures else 0.0 for name in (CPU, RESPONSE))
    return max(cpu * seen.measured + max(0, replicas - seen.measured), response * replicas)


def _cause(seen: Observation, tried: Mapping[str, tuple[float, float]]) -> Figure | None:
    """The metric that calls for scaling up, if any. Unmeasured instances count as idle, and a metric is ignored if its
    last step did not help.
    """
    known = seen.measured / max(seen.measured, seen.serving, 1)
    causes = [
        figure
        for name, figure in seen.figures.items()
        if figure.ratio * (1 if name == RESPONSE else known) > 1
        and (name not in tried or _has_helped(figure, seen.requests_per_s, *tried[name]))
    ]
    return max(causes, key=lambda figure: figure.ratio, default=None)


def _has_helped(figure: Figure, requests_per_s: float, value_before: float, requests_before: float) -> bool:
    more_served = figure.name == RESPONSE and requests_per_s > (1 + _HELPED) * requests_before
    return more_served or figure.value <= (1 - _HELPED) * value_before
