"""The measurements that agents report to the controller, as part of a host's status (`fleet/status/HOST`)."""

from collections.abc import Mapping

import msgspec


class TrialReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """One HAProxy's report on a canary or blue-green release to which it has sent requests. `verdict`: why it rejects
    the release; "" if it does not.
    """

    release: int
    verdict: str = ""


class ProxyStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The results of one HAProxy's own health checks. `up`: the ids of the instances that pass. `down`: the reason for
    each instance that fails. An instance that has not been checked yet is in neither. `trials`: the canary or
    blue-green report for each service.
    """

    up: tuple[str, ...] = ()
    down: dict[str, str] = {}
    trials: dict[str, TrialReport] = {}


class Load(msgspec.Struct, frozen=True, omit_defaults=True):
    """The load of an autoscaled service on one host, over the last 30 s. `cpus` and `memory_mib`: means over the
    `instances` that were healthy all that time. `response_ms` and `requests_per_s`: measured at this host's HAProxy, if
    the policy needs them.
    """

    instances: int = 0
    cpus: float = 0.0
    memory_mib: float = 0.0
    response_ms: float | None = None
    requests_per_s: float = 0.0


def proxy_check_problem(instance_id: str, proxies: Mapping[str, ProxyStatus | None]) -> str:
    """Why a routed instance does not count as ready yet; "" if it passes the check of every HAProxy. `proxies`: the
    report of each live host, None for one without HAProxy.
    """
    waiting = ""
    for host, status in sorted(proxies.items()):
        if status is None or instance_id in status.up:
            continue
        if instance_id in status.down:
            return f"fails the check of HAProxy on {host}: {status.down[instance_id]}"
        waiting = waiting or f"has not been checked by HAProxy on {host}"
    return waiting
