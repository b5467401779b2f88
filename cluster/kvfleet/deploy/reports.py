"""The measurements that agents report to the controller, as part of a host's status (`fleet/status/HOST`)."""

from collections.abc import Mapping

import msgspec


class TrialReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """One HAProxy's report on a canary or blue-green release that it has sent requests to. `verdict`: the reason why
    this HAProxy rejects the release; "" if it does not reject it.
    """

    release: int
    verdict: str = ""


class ProxyStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The results of one HAProxy's own health checks. An instance that has not been checked yet is not listed.

    `up`: the ids of the instances that pass their check.
    `down`: the ids of the instances that fail their check, each with the reason.
    `trials`: the report on the canary or blue-green release of each service.
    """

    up: tuple[str, ...] = ()
    down: dict[str, str] = {}
    trials: dict[str, TrialReport] = {}


class Load(msgspec.Struct, frozen=True, omit_defaults=True):
    """The load of an autoscaled service on one host, over the last 30 s.

    `instances`: the number of instances that were healthy during all that time.
    `cpus`, `memory_mib`: the mean CPU and memory use of these instances.
    `response_ms`, `requests_per_s`: measured by this host's HAProxy, if the scaling policy uses response times.
    """

    instances: int = 0
    cpus: float = 0.0
    memory_mib: float = 0.0
    response_ms: float | None = None
    requests_per_s: float = 0.0


def proxy_check_problem(instance_id: str, proxies: Mapping[str, ProxyStatus | None]) -> str:
    """Why HAProxy's health checks do not yet count an instance as ready; "" if it passes the check of every HAProxy.
    `proxies` maps each live host to the report of its HAProxy, or to None if it runs no HAProxy.
    """
    waiting = ""
    for host, status in sorted(proxies.items()):
        if status is None or instance_id in status.up:
            continue
        if instance_id in status.down:
            return f"fails the check of HAProxy on {host}: {status.down[instance_id]}"
        waiting = waiting or f"has not been checked by HAProxy on {host}"
    return waiting
