"""The metrics of an agent. `kvstore.telemetry.metrics` lists them, with the meaning of each."""

from collections import Counter
from collections.abc import Callable

from kvfleet.controller.controller import Controller
from kvfleet.process.runner import Runner
from kvfleet.proxy.proxy import Proxy
from kvfleet.proxy.request_counts import RequestCounts
from kvfleet.registry.agent import Agent, Part
from kvfleet.registry.rows import HealthState
from kvstore.telemetry.metrics import Histograms, Value

Reader = Callable[[], Value | Histograms]


def values(agent: Agent) -> dict[str, Reader]:
    """A reader for each metric, by name. The metrics of components that this agent lacks are omitted."""
    registry = agent.registry
    readers: dict[str, Reader] = {
        "fleet_agent_age_seconds": lambda: -1.0 if agent.age_s() == float("inf") else agent.age_s(),
        "fleet_agent_problems": lambda: len(agent.problems) + sum(bool(part.problem) for part in agent.parts),
        "fleet_hosts": lambda: len(registry.hosts),
        "fleet_hosts_silent": lambda: len(registry.silent),
        "fleet_hosts_vanished_together": lambda: int(registry.widespread),
        "fleet_instances_silent": lambda: sum(
            not each.connected for name in registry.names() for each in registry.service(name).instances
        ),
        "fleet_own_instances": lambda: len(agent.instances),
        "fleet_own_instances_unhealthy": lambda: sum(
            each.health_status.status is HealthState.UNHEALTHY for each in agent.instances
        ),
    }
    for part in agent.parts:
        readers |= _of_part(part)
    return readers


def _of_part(part: Part) -> dict[str, Reader]:
    if isinstance(part, Runner):
        return {"fleet_process_restarts_total": lambda: part.restarts}
    if isinstance(part, Proxy):
        routes = part.requests.routes
        return {
            "fleet_proxy_behind": lambda: int(bool(part.problem)),
            "fleet_proxy_reloads_total": lambda: part.reloads,
            "fleet_proxy_failures_total": lambda: part.failures,
            "fleet_requests_total": lambda: _responses(part.requests),
            "fleet_request_duration_seconds": lambda: part.durations.histograms,
            "fleet_requests_refused_total": lambda: part.requests.refusals,
            "fleet_requests_active": lambda: {name: each.active for name, each in part.requests.current.items()},
            "fleet_response_seconds": lambda: {
                (name, routes.get(name, "")): each.response_ms / 1000 for name, each in part.requests.current.items()
            },
        }
    if isinstance(part, Controller):
        return {
            "fleet_deployed_instances_max": part.maximums,
            "fleet_service_load": lambda: {
                (name, figure.name): figure.ratio
                for name in part.maximums()
                for figure in part.autoscaler.figures.get(name, {}).values()
            },
            "fleet_controller": lambda: int(part.leads),
            "fleet_deployments": lambda: Counter(map(str, part.newest().values())),
            "fleet_deployed_instances_wanted": lambda: {name: each.wanted for name, each in part.instances().items()},
            "fleet_deployed_instances_ready": lambda: {name: each.ready for name, each in part.instances().items()},
        }
    return {}


def _responses(requests: RequestCounts) -> dict[tuple[str, ...], float]:
    return {(name, requests.routes.get(name, ""), code): count for (name, code), count in requests.responses.items()}
