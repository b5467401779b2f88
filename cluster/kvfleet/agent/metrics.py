"""The metrics of an agent. `kvstore.telemetry.metric_table` lists them, with the meaning of each."""

from collections import Counter
from collections.abc import Callable

from kvfleet.controller.controller import Controller
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import Scheduler
from kvfleet.process.runner import Runner
from kvfleet.proxy.proxy import Proxy
from kvfleet.proxy.request_counts import RequestCounts
from kvfleet.registry.agent import Agent, Component
from kvfleet.registry.rows import HealthState
from kvstore.telemetry.metrics import Histograms, Value

MetricReader = Callable[[], Value | Histograms]


def metric_readers(agent: Agent) -> dict[str, MetricReader]:
    """Map the name of each metric to a function that returns its current value. The metrics of components that this
    agent lacks are omitted.
    """
    registry = agent.registry
    readers: dict[str, MetricReader] = {
        "fleet_agent_age_seconds": lambda: -1.0 if agent.age_s() == float("inf") else agent.age_s(),
        "fleet_agent_problems": lambda: (
            len(agent.problems) + sum(bool(component.problem) for component in agent.components)
        ),
        "fleet_events_dropped_total": lambda: _dropped_events(agent),
        "fleet_hosts": lambda: len(registry.hosts),
        "fleet_hosts_silent": lambda: len(registry.silent),
        "fleet_hosts_vanished_together": lambda: int(registry.widespread_outage),
        "fleet_instances_silent": lambda: sum(
            not registered.connected for name in registry.names() for registered in registry.service(name).instances
        ),
        "fleet_own_instances": lambda: len(agent.instances),
        "fleet_own_instances_unhealthy": lambda: sum(
            instance.health_status.status is HealthState.UNHEALTHY for instance in agent.instances
        ),
    }
    for component in agent.components:
        readers |= _component_readers(component)
    return readers


def _dropped_events(agent: Agent) -> dict[str, float]:
    """How many events the agent and its components could not publish, by stream."""
    dropped: dict[str, float] = {}
    for part in (agent, *agent.components):
        if isinstance(part, Agent | Controller | Scheduler | ScheduledRuns):
            writer = part.event_writer
            dropped[writer.stream] = dropped.get(writer.stream, 0) + writer.dropped
    return dropped


def _component_readers(component: Component) -> dict[str, MetricReader]:
    if isinstance(component, Runner):
        return {"fleet_process_restarts_total": lambda: component.restarts}
    if isinstance(component, Proxy):
        routes = component.requests.routes
        return {
            "fleet_proxy_behind": lambda: int(bool(component.problem)),
            "fleet_proxy_reloads_total": lambda: component.reloads,
            "fleet_proxy_failures_total": lambda: component.failures,
            "fleet_requests_total": lambda: _response_counts(component.requests),
            "fleet_request_duration_seconds": lambda: component.durations.histograms,
            "fleet_requests_refused_total": lambda: component.requests.refusals,
            "fleet_requests_active": lambda: {name: stats.active for name, stats in component.requests.current.items()},
            "fleet_response_seconds": lambda: {
                (name, routes.get(name, "")): stats.response_ms / 1000
                for name, stats in component.requests.current.items()
            },
        }
    if isinstance(component, Controller):
        return {
            "fleet_deployed_instances_max": component.max_replicas_by_service,
            "fleet_service_load": lambda: {
                (name, figure.name): figure.ratio
                for name in component.max_replicas_by_service()
                for figure in component.autoscaler.figures.get(name, {}).values()
            },
            "fleet_controller": lambda: int(component.is_leader),
            "fleet_deployments": lambda: Counter(map(str, component.latest_statuses().values())),
            "fleet_deployed_instances_wanted": lambda: {
                name: counts.desired for name, counts in component.replica_counts().items()
            },
            "fleet_deployed_instances_ready": lambda: {
                name: counts.ready for name, counts in component.replica_counts().items()
            },
        }
    return {}


def _response_counts(requests: RequestCounts) -> dict[tuple[str, ...], float]:
    return {(name, requests.routes.get(name, ""), code): count for (name, code), count in requests.responses.items()}
