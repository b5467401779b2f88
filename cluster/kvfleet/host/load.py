"""Measures the load of autoscaled services on this host: CPU and memory from /proc, and requests from HAProxy.

The means over the last 30 s are kept in memory. The host's status is updated only when a metric has changed by a tenth
of its threshold, so a fleet under steady load writes nothing to the store.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple

import msgspec
import structlog

from kvfleet import limits
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.deploy.releases import HostStatus, scaling_policy
from kvfleet.deploy.reports import Load
from kvfleet.deploy.scaling import RESPONSE, ScalingPolicy, aggregate_metrics
from kvfleet.deploy.traffic import release_number
from kvfleet.process import shim
from kvfleet.process.runner import Runner
from kvfleet.proxy.request_counts import RequestCounts
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_SIGNIFICANT_CHANGE_FRACTION: Final = 0.1
_RECENT_REQUESTS_MIN: Final = 20  # HAProxy's mean spans 1,024 requests: after fewer new ones it describes the past
_REQUESTS: Final = 0  # takes the place of a pid, for the samples of a service's requests


class Usage(NamedTuple):
    """The CPU time used so far, and the memory, of a process and its descendants."""

    cpu_s: float
    memory_mib: float


def read_usage(pid: int, with_memory: bool) -> Usage:
    """Read the CPU time and memory of a process and its descendants from /proc. The CPU time of exited children is
    included in that of their parents. Shared memory is counted once.
    """
    ticks = 0
    for process_id in shim.descendants(pid):
        with suppress(OSError, ValueError):  # it has just ended
            fields = Path(f"/proc/{process_id}/stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime

    memory_mib = shim.memory_bytes(pid, 0) / (1 << 20) if with_memory else 0.0
    return Usage(ticks / os.sysconf("SC_CLK_TCK"), memory_mib)


class _Sample(NamedTuple):
    """One measurement. `total` is a cumulative counter: the CPU seconds of an instance, or the requests of
    a service.
    """

    at_s: float
    total: float
    memory_mib: float = 0.0


class LoadMeter:
    """Samples the load of autoscaled services between `start` and `stop`."""

    def __init__(
        self,
        runner: Runner,
        deployed: DeployedServices,
        requests: RequestCounts | None,
        usage: Callable[[int, bool], Usage] = read_usage,
    ) -> None:
        """`requests`: the request counts of this host's HAProxy, if it has one."""
        self._runner = runner
        self._deployed = deployed
        self._requests = requests
        self._usage = usage
        self._windows: dict[tuple[str, int], deque[_Sample]] = {}  # by service and pid
        self._loads: dict[str, Load] = {}
        self._tasks = Tasks("load sampling", essential=True)

    def report(self, status: HostStatus) -> HostStatus:
        """Return a copy of the host's `status` with the load of each autoscaled service added."""
        return msgspec.structs.replace(status, load=self._loads)

    async def start(self) -> None:
        """Start sampling. An instance's load is reported only after it has been sampled for a full averaging window."""
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop sampling. Idempotent."""
        await self._tasks.stop()

    async def _run(self) -> None:
        while True:
            try:
                self.measure(asyncio.get_running_loop().time())
            except OSError as error:  # better to report nothing than stale metrics
                log.warning("cannot measure the load", problem=str(error))
                self._loads = {}
            await asyncio.sleep(limits.FLEET_LOAD_SAMPLE_S)

    def measure(self, now_s: float) -> None:
        """Sample every autoscaled service once, and update the reported loads."""
        scaled = {
            name: (policy, spec.memory_mib)
            for name, deployed in self._deployed.services.items()
            if (spec := deployed.serving_spec) is not None
            and (policy := scaling_policy(deployed.service, deployed.rollout, spec)) is not None
        }

        # N intervals lie between N + 1 samples.
        window_size = round(limits.FLEET_LOAD_WINDOW_S / limits.FLEET_LOAD_SAMPLE_S) + 1
        samples = self._take_samples(scaled, now_s) if scaled else {}
        self._windows = {
            key: deque([*self._windows.get(key, ()), sample], maxlen=window_size) for key, sample in samples.items()
        }

        loads = {}
        for name, (policy, memory_mib) in scaled.items():
            full_windows = {
                pid: window
                for (service, pid), window in self._windows.items()
                if service == name and len(window) == window_size
            }
            if full_windows:
                load = self._average_load(name, full_windows)
                last = self._loads.get(name)
                if last is None or _has_changed_significantly(policy, memory_mib, last, load):
                    loads[name] = load
                else:
                    loads[name] = last
        self._loads = loads

    def _take_samples(
        self, scaled: Mapping[str, tuple[ScalingPolicy, int]], now_s: float
    ) -> dict[tuple[str, int], _Sample]:
        samples = {}
        for status, instance in self._runner.tasks().values():
            if not status.pid or instance is None or not instance.healthy:
                continue
            name = instance.service_name
            if name in scaled and not self._deployed.services[name].traffic.is_idle(release_number(instance)):
                _, memory_limit_mib = scaled[name]
                samples[name, status.pid] = _Sample(now_s, *self._usage(status.pid, bool(memory_limit_mib)))

        for name, (policy, _) in scaled.items():
            if policy.response_time_threshold_ms and self._requests is not None and name in self._requests.current:
                samples[name, _REQUESTS] = _Sample(now_s, self._requests.total(name))
        return samples

    def _average_load(self, name: str, windows: dict[int, deque[_Sample]]) -> Load:
        requests = windows.pop(_REQUESTS, None)
        load = Load()
        if windows:
            memory_mib = fmean(sample.memory_mib for window in windows.values() for sample in window)
            cpus = fmean(map(_rate_per_s, windows.values()))
            load = Load(len(windows), round(cpus, 4), round(memory_mib, 1))

        if requests is not None and self._requests is not None:
            recent = requests[-1].total - requests[0].total >= _RECENT_REQUESTS_MIN
            response_ms = self._requests.current[name].response_ms if recent else 0
            load = msgspec.structs.replace(
                load, response_ms=response_ms, requests_per_s=round(_rate_per_s(requests), 2)
            )
        return load


def _rate_per_s(window: deque[_Sample]) -> float:
    return max(0.0, window[-1].total - window[0].total) / (window[-1].at_s - window[0].at_s)


def _has_changed_significantly(policy: ScalingPolicy, memory_mib: int, last: Load, load: Load) -> bool:
    before = aggregate_metrics(policy, memory_mib, [last])
    after = aggregate_metrics(policy, memory_mib, [load])
    if last.instances != load.instances or before.keys() != after.keys():
        return True

    slow = RESPONSE in after and after[RESPONSE].ratio > 1  # then the rate shows whether a step has helped
    if slow and abs(load.requests_per_s - last.requests_per_s) > _SIGNIFICANT_CHANGE_FRACTION * last.requests_per_s:
        return True
    return any(abs(after[name].ratio - before[name].ratio) >= _SIGNIFICANT_CHANGE_FRACTION for name in after)
