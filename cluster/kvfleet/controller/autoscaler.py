"""The autoscaler of the controller: applies the rule of `kvfleet.deploy.scaling` to the load that hosts report."""

from collections.abc import Mapping

import msgspec

from kvfleet.controller.rollout import HostState
from kvfleet.deploy.releases import DeploymentStatus, Rollout, Service, ServiceSpec, scaling_policy, serving_target
from kvfleet.deploy.scaling import RESPONSE, DemandHistory, LoadMetric, Observation, Scaled, aggregate_metrics, decide
from kvfleet.deploy.traffic import Traffic
from kvfleet.registry.events import DEPLOYMENTS_STREAM
from kvstore.client import txn


class Autoscaler:
    """Decides the number of instances of each autoscaled service. Its load history lasts only as long as this host
    stays the elected controller.
    """

    def __init__(self) -> None:
        self.figures: dict[str, Mapping[str, LoadMetric]] = {}
        """The load metrics of each autoscaled service."""
        self._histories: dict[str, DemandHistory] = {}

    def step(
        self,
        name: str,
        service: Service,
        rollout: Rollout,
        spec: ServiceSpec,
        hosts: Mapping[str, HostState],
        now_ms: int,
        *,
        frozen: bool,
    ) -> Rollout:
        """Return `rollout` with the number of instances that the service needs now. `spec`: the spec of the serving
        release. `frozen`: keep the current number, because too many hosts are silent.
        """
        if (policy := scaling_policy(service, rollout, spec)) is None:
            self.forget(name)
            return msgspec.structs.replace(rollout, scaled=None)

        replicas = serving_target(service, rollout)[1]
        scaled = rollout.scaled or Scaled(replicas)
        if scaled.replicas != replicas:
            scaled = Scaled(replicas, now_ms, f"the range is {policy.min_replicas}-{policy.max_replicas}")

        loads = [host.status.load[name] for host in hosts.values() if host.alive and name in host.status.load]
        figures = aggregate_metrics(policy, spec.memory_mib, loads)
        self.figures[name] = figures

        if rollout.good and not frozen:
            silent_proxy = any(host.status.proxy is not None and not host.alive for host in hosts.values())
            response_time_unknown = policy.response_time_threshold_ms and (RESPONSE not in figures or silent_proxy)
            observation = Observation(
                figures,
                measured=sum(load.instances for load in loads),
                serving=_count_serving_instances(name, rollout, hosts),
                requests_per_s=sum(load.requests_per_s for load in loads),
                may_shrink=_is_rollout_settled(service, rollout) and not response_time_unknown,
            )
            scaled = decide(policy, scaled, observation, self._histories.setdefault(name, DemandHistory()), now_ms)
        return msgspec.structs.replace(rollout, scaled=scaled)

    def forget(self, name: str) -> None:
        """Drop the state of a service that was removed, or is no longer autoscaled."""
        self.figures.pop(name, None)
        self._histories.pop(name, None)


def _count_serving_instances(name: str, rollout: Rollout, hosts: Mapping[str, HostState]) -> int:
    """The number of a service's instances that get requests and were ready at their host's last report."""
    traffic = rollout.traffic or Traffic(0)

    return sum(
        task.service_name == name and task.ready and task_id in host.run.tasks and not traffic.is_idle(task.release)
        for host in hosts.values()
        if not host.lost
        for task_id, task in host.status.tasks.items()
    )


def _is_rollout_settled(service: Service, rollout: Rollout) -> bool:
    latest = rollout.latest
    return latest.release == service.release and latest.status in (DeploymentStatus.SUCCESS, DeploymentStatus.FAILED)


def scaling_events(name: str, service: Service, before: Rollout, after: Rollout) -> list[txn.Append]:
    """The events to publish if the replica count has changed, or if a dry run would have changed it."""
    if (current := after.scaled) is None:
        return []

    last = before.scaled or Scaled(serving_target(service, before)[1])
    if current.replicas != last.replicas:
        kind = "scaled"
        target = current.replicas
    elif current.would and current.would != last.would:
        kind = "would_scale"
        target = current.would
    else:
        return []

    fields = {"type": f"deployment.{kind}", "subject": name, "from": str(last.replicas), "to": str(target)}
    return [txn.Append(DEPLOYMENTS_STREAM, fields | {"reason": current.reason})]
