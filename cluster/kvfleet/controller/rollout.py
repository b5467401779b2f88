"""The rollout of a service from one release to the next, one step at a time.

`step` is a pure function from the current rows of the store to the desired ones. All state is in the rows, so its
caller can be replaced between any two steps.

A deployment goes through these states:

    from          to            when
    pending       in_progress   its hosts have prepared the release, and the release command has succeeded
    in_progress   success       the desired instances are ready, and no old one is assigned
    either        rollback      `_find_failure` finds a failure
    either        failed        a newer release is deployed
    success       rollback      it fails during probation (rule 3), or another service of its application fails
    rollback      failed        the last complete release is restored, or `deadline_s` has passed again

The rules:

1. Every host that will run a release prepares it first. A host that cannot is skipped, and the others take its share.
   If none can, the deployment fails before anything has changed.
2. An old instance is stopped only if enough others are ready: the desired number less `max_unavailable`. An instance is
   ready if it passes its agent's health check and, if it has a route, that of every HAProxy. It is not ready if its
   host's agent is silent, since its state is then unknown. Exception: old instances that hold the only port that their
   successor can use are stopped first, one at a time.
3. A deployment fails if an instance fails or crashes repeatedly, or if the deadline passes. The last complete release
   is then restored by the same rules. If that takes another `deadline_s`, the failure is reported while the rollback
   continues. Repeated crashes still cause a rollback for `FLEET_PROBATION_S` after the deployment was complete.
4. The instances of a lost host are replaced elsewhere, and are stopped when it returns. If only one instance may run,
   the lost host has already stopped it (`kvfleet.process.shim`, rule 5).
5. An instance that crashes repeatedly while others of its release are stable is replaced on another host, by rule 2.
   Until the next deployment no host is tried twice, so a release that fails everywhere eventually stops moving.
6. If the store was restored from a backup, and hosts run a release newer than any in it, nothing changes until the next
   deployment.
7. A canary or blue-green release first runs on trial alongside the old one (`kvfleet.controller.trials`).
8. The release command runs on one host, after preparation and before any instance starts, and never concurrently with
   that of an earlier release. If its host is lost the deployment fails, because the command may have run.
9. The instances of a draining host are replaced on others, by rule 2. When it returns to service, instances move to it
   from hosts that run at least two more instances than it does (`kvfleet.deploy.drains`).

The services of an application also wait for each other (`kvfleet.deploy.applications`).
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.controller import trials
from kvfleet.deploy import applications
from kvfleet.deploy.releases import (
    Assigned,
    Deployment,
    DeploymentStatus,
    HostRun,
    HostStatus,
    JobStatus,
    Release,
    Rollout,
    Service,
    Stage,
    TaskStatus,
    desired_replicas,
    no_eligible_host_message,
    release_key,
    serving_target,
)
from kvfleet.deploy.reports import proxy_check_problem

_NO_RELEASE: Final = 0  # releases are numbered from 1
_UNREPORTED_TASK_STATUS: Final = TaskStatus("", _NO_RELEASE)
_PREPARED: Final = ""  # the value in `HostStatus.prepared` for success; any other is the reason for a failure
_ACTIVE_STATUSES: Final = (DeploymentStatus.PENDING, DeploymentStatus.IN_PROGRESS)


@dataclass(frozen=True, slots=True)
class HostState:
    """A host as the controller sees it.

    `alive`: its agent is alive.
    `lost`: its agent has been silent for so long that other hosts take over its instances.
    `acknowledged`: it has received its current assignments (`run`).
    `draining`: its instances should move to other hosts.
    `returning`: its drain ended recently, so instances should move back to it.
    """

    run: HostRun
    status: HostStatus
    alive: bool = True
    lost: bool = False
    acknowledged: bool = True
    draining: bool = False
    returning: bool = False

    @property
    def removed(self) -> bool:
        """Whether the host accepts no services: it was removed from the fleet, or runs only HAProxy."""
        return not self.status.services


class AssignedTask(NamedTuple):
    """An instance that is assigned to a host. `ready`: it is reported ready, and its host is alive."""

    task_id: str
    host: str
    release: int
    status: TaskStatus
    ready: bool

    @property
    def silent(self) -> bool:
        """Whether the instance was ready in its host's last report, but the host's agent is no longer alive."""
        return self.status.ready and not self.ready

    @property
    def stable(self) -> bool:
        """Whether it is ready and has not crashed lately."""
        return self.ready and not self.status.failed and not self.status.crashes


class ReplicaTarget(NamedTuple):
    """The number of instances (`replicas`) that one release should reach; `release` is 0 if nothing should run.
    `serving_replicas`: the number of instances that serve requests in the meantime.
    """

    release: int
    replicas: int
    serving_replicas: int


class Failure(NamedTuple):
    """Why a deployment has failed, with the last lines of output that explain it."""

    reason: str
    log: tuple[str, ...] = ()


@dataclass(slots=True)
class _StepPlan:
    """Collects the changes that one rollout step makes to the hosts' assignments."""

    name: str
    """The name of the service."""
    hosts: Mapping[str, HostState]
    runs: dict[str, HostRun] = field(default_factory=dict)
    """The new assignments, of only those hosts whose assignments change."""
    given_up: Mapping[str, str] = field(default_factory=dict)
    """The crashing instances that are replaced elsewhere, each with its host (rule 5)."""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The hosts that could not prepare the newest release, each with the reason."""
    peers: applications.Peers = field(default_factory=dict)

    def host_run(self, host: str) -> HostRun:
        """The host's assignments, including the changes of this step so far."""
        return self.runs.get(host, self.hosts[host].run)

    def eligible_hosts(self, release: Release) -> list[str]:
        """The hosts that are alive and may run `release`."""
        return [
            name
            for name, host in self.hosts.items()
            if host.alive and not host.status.refuses(name, self.name, release)
        ]

    def assign_task(self, host: str, release: int) -> None:
        tasks = self.host_run(host).tasks | {self._unused_task_id(release): Assigned(self.name, release)}
        self.runs[host] = msgspec.structs.replace(self.host_run(host), tasks=tasks)

    def _unused_task_id(self, release: int) -> str:
        used_ids = set(self.given_up)
        for name, host in self.hosts.items():
            used_ids.update(self.host_run(name).tasks, host.status.tasks, host.status.taken)

        number = 1
        while (task_id := f"{self.name}-{release}-{number}") in used_ids:
            number += 1
        return task_id

    def unassign_task(self, task: AssignedTask) -> None:
        tasks = dict(self.host_run(task.host).tasks)
        tasks.pop(task.task_id, None)
        self.runs[task.host] = msgspec.structs.replace(self.host_run(task.host), tasks=tasks)

    def unassign_from_lost_hosts(self, *, only_removed: bool = False) -> None:
        """Unassign the instances on lost hosts. A host that comes back then stops these instances, which have been
        replaced elsewhere. `only_removed`: leave alone the hosts that are still part of the fleet.
        """
        for host_name, host in self.hosts.items():
            if only_removed and not host.removed:
                continue
            if host.lost:
                self.unassign_all_from_host(host_name)

    def unassign_all_from_host(self, host: str) -> None:
        """Unassign every instance of the service from a host."""
        tasks = self.host_run(host).tasks
        other_tasks = {task_id: task for task_id, task in tasks.items() if task.service_name != self.name}
        if other_tasks != tasks:
            self.runs[host] = msgspec.structs.replace(self.host_run(host), tasks=other_tasks)

    def request_preparation(self, chosen: Iterable[str], key: str) -> None:
        """Make the `chosen` hosts prepare the release `key`, and cancel the service's other preparations."""
        chosen = set(chosen)
        for host in self.hosts:
            run = self.host_run(host)
            others = self._of_other_services(run.prepare)
            prepare = (*others, key) if host in chosen else others
            if {*prepare} != {*run.prepare}:
                self.runs[host] = msgspec.structs.replace(run, prepare=prepare)

    def assign_release_command(self, chosen: str, key: str) -> None:
        """Assign the release command of the release `key` to the host `chosen` ("" for no host), and unassign all other
        release commands of the service.
        """
        for host in self.hosts:
            run = self.host_run(host)
            others = self._of_other_services(run.jobs)
            jobs = (*others, key) if host == chosen else others
            if {*jobs} != {*run.jobs}:
                self.runs[host] = msgspec.structs.replace(run, jobs=jobs)

    def cancel_preparations(self) -> None:
        self.request_preparation(chosen=(), key="")

    def cancel_release_commands(self) -> None:
        self.assign_release_command(chosen="", key="")

    def _of_other_services(self, release_keys: Iterable[str]) -> tuple[str, ...]:
        """The keys, each of the form SERVICE/NUMBER, that belong to other services."""
        return tuple(key for key in release_keys if key.rpartition("/")[0] != self.name)


def releases_needed(service: Service, rollout: Rollout, now_ms: int) -> set[int]:
    """The numbers of the releases that `step` may look up for this service."""
    previous = rollout.previous if _on_probation(service, rollout, now_ms) else _NO_RELEASE
    return {service.release, rollout.good, previous} - {_NO_RELEASE}


def step(
    name: str,
    service: Service,
    rollout: Rollout,
    release_of: Callable[[int], Release],
    hosts: Mapping[str, HostState],
    now_ms: int,
    peers: applications.Peers | None = None,
) -> tuple[Rollout, dict[str, HostRun]]:
    """Take one step of a service's rollout. Returns the updated rollout, and the new assignment rows of the hosts whose
    assignments change.
    """
    plan = _StepPlan(name, hosts, peers=peers or {})
    release = release_of(service.release)
    routed = {number for number in releases_needed(service, rollout, now_ms) if release_of(number).spec.route}
    tasks = _assigned_tasks(name, hosts, routed)

    is_new_release = not rollout.deployments or rollout.deployments[-1].release != service.release
    if is_new_release:
        rollout = _start_deployment(rollout, service.release, release, now_ms)
        old_has_route = rollout.good in routed
        assigned_releases = {task.release for task in tasks}
        rollout = trials.begin(service, rollout, release, old_has_route, assigned_releases)
    elif any(task.release > service.release for task in tasks):  # the store was restored from a backup: change nothing
        return rollout, {}

    if rollout.latest.status in _ACTIVE_STATUSES:
        rollout = _skip_unprepared_hosts(rollout, release, plan, now_ms)
    target = _replica_targets(service, rollout, release)[0].release  # the newest release that should run
    if target != _NO_RELEASE:
        plan.skipped = rollout.latest.skipped if target == service.release else {}
        rollout = _mark_crashing_tasks_to_move(rollout, target, release_of(target), tasks, plan)

    if (failure := _find_failure(service, rollout, release, tasks, plan, now_ms)) is not None:
        rollout = _with_status(trials.abort(rollout), DeploymentStatus.ROLLBACK, now_ms, failure.reason, failure.log)
        plan.skipped = {}
        had_succeeded = rollout.good == service.release
        if had_succeeded:
            # The caller may not have loaded the previous release, so the rollback to it begins in the next step.
            return msgspec.structs.replace(rollout, good=rollout.previous, previous=_NO_RELEASE), {}

    # No instance starts or stops while the deployment is pending (rules 1 and 8).
    if rollout.latest.status is DeploymentStatus.PENDING:
        rollout = _advance_pending_deployment(rollout, release, desired_replicas(service, rollout), plan, now_ms)
    if rollout.latest.status is DeploymentStatus.PENDING:  # it could not advance yet
        plan.assign_release_command(rollout.latest.job_host, release_key(name, service.release))
        return rollout, plan.runs

    plan.cancel_release_commands()
    if rollout.latest.status is not DeploymentStatus.IN_PROGRESS:
        plan.cancel_preparations()

    ready_count = sum(task.ready and task.release == service.release for task in tasks)
    rollout = trials.advance(service, rollout, release, ready_count, _proxy_reports(plan), now_ms)
    tasks = _stop_excluded_releases(service, rollout, tasks, plan)
    targets_reached = _converge_all_targets(_replica_targets(service, rollout, release), release_of, tasks, plan)

    complete = targets_reached and not rollout.on_trial
    if complete:
        plan.unassign_from_lost_hosts(only_removed=True)
    if rollout.latest.status is DeploymentStatus.IN_PROGRESS:
        rollout = _succeed_if_complete(rollout, complete, plan.peers, now_ms)
    elif rollout.latest.status is DeploymentStatus.ROLLBACK:
        rollout = _end_rollback_if_due(rollout, release, complete, now_ms)
    return rollout, plan.runs


def remove(name: str, hosts: Mapping[str, HostState]) -> tuple[bool, dict[str, HostRun]]:
    """Take one step in removing a service. Returns whether all its instances have stopped, and the new assignment rows
    of the hosts that still refer to the service. A lost host stops its instances when it comes back.
    """
    plan = _StepPlan(name, hosts)
    plan.cancel_preparations()
    plan.cancel_release_commands()

    must_wait = False
    for host_name, host in hosts.items():
        has_instances = any(task.service_name == name for task in host.run.tasks.values())
        if has_instances and host.removed and not host.lost:
            must_wait = True  # they may still run, and a removed host does not report
        else:
            plan.unassign_all_from_host(host_name)
            if not host.acknowledged and not host.lost:
                must_wait = True

    all_stopped = not must_wait and not plan.runs and not _has_unassigned_processes(plan)
    return all_stopped, plan.runs


# -- the states of a deployment


def _start_deployment(rollout: Rollout, number: int, release: Release, now_ms: int) -> Rollout:
    if rollout.deployments and rollout.latest.status in _ACTIVE_STATUSES:
        rollout = _with_status(
            rollout, DeploymentStatus.FAILED, now_ms, f"release {number} came before it was complete"
        )

    deployment = Deployment.of(number, release, DeploymentStatus.PENDING, now_ms)
    history = rollout.deployments[-limits.FLEET_DEPLOYMENTS_KEPT + 1 :]  # leaves room for the new one
    return msgspec.structs.replace(rollout, deployments=(*history, deployment), given_up={}, previous=_NO_RELEASE)


def _with_status(
    rollout: Rollout, status: DeploymentStatus, now_ms: int, reason: str = "", log: tuple[str, ...] = ()
) -> Rollout:
    """A copy of `rollout` in which the newest deployment has the given `status`, `reason` and `log`."""
    return _update_deployment(rollout, status=status, updated_at_ms=now_ms, reason=reason, log=log)


def _update_deployment(rollout: Rollout, **fields: Any) -> Rollout:
    """A copy of `rollout` in which the newest deployment has the given `fields` replaced."""
    changed = msgspec.structs.replace(rollout.latest, **fields)
    return msgspec.structs.replace(rollout, deployments=(*rollout.deployments[:-1], changed))


def _succeed_if_complete(rollout: Rollout, complete: bool, peers: applications.Peers, now_ms: int) -> Rollout:
    """End a deployment that is in progress, once its replica targets are reached (`complete`), and so are those of the
    other services of its application.
    """
    if complete and applications.all_peers_complete(peers):
        rollout = msgspec.structs.replace(rollout, good=rollout.latest.release, previous=rollout.good)
        return _with_status(rollout, DeploymentStatus.SUCCESS, now_ms, trials.completion_note(rollout))

    if not complete and rollout.latest.stage is Stage.COMPLETE:
        # For example, it was scaled up while it waited for its peers. The deadline starts again.
        return _update_deployment(rollout, stage=Stage.PREPARED, updated_at_ms=now_ms)
    if peers:
        return _update_deployment(rollout, stage=Stage.COMPLETE if complete else Stage.PREPARED)
    return rollout


def _end_rollback_if_due(rollout: Rollout, release: Release, complete: bool, now_ms: int) -> Rollout:
    """Report the deployment as failed once its rollback is `complete`, or has missed the deadline."""
    latest = rollout.latest
    if complete:
        reason = latest.reason
    elif now_ms - latest.updated_at_ms >= 1000 * release.spec.strategy.deadline_s:
        reason = f"{latest.reason}; the rollback to release {rollout.good} has not completed either"
    else:
        return rollout
    return _with_status(rollout, DeploymentStatus.FAILED, now_ms, reason, latest.log)


def _on_probation(service: Service, rollout: Rollout, now_ms: int) -> bool:
    """Whether the newest deployment completed so recently that repeated crashes still cause a rollback to the previous
    release.
    """
    if not rollout.previous or rollout.good != service.release:
        return False
    return now_ms - rollout.latest.updated_at_ms < 1000 * limits.FLEET_PROBATION_S


def _replica_targets(service: Service, rollout: Rollout, release: Release) -> list[ReplicaTarget]:
    """The number of instances that each release of the service should run, the newest release first. There are two
    targets during a canary or blue-green trial, and otherwise one.
    """
    serving, serving_replicas = serving_target(service, rollout)
    if rollout.on_trial:
        return [
            ReplicaTarget(service.release, trials.trial_replicas(service, rollout, release), serving_replicas=0),
            ReplicaTarget(serving, serving_replicas, serving_replicas),
        ]
    if rollout.latest.status in _ACTIVE_STATUSES:
        return [ReplicaTarget(service.release, desired_replicas(service, rollout), serving_replicas)]
    return [ReplicaTarget(serving, serving_replicas, serving_replicas)]


def _proxy_reports(plan: _StepPlan) -> trials.ProxyReports:
    proxies = {name: host.status.proxy for name, host in sorted(plan.hosts.items()) if host.status.proxy is not None}
    reports = {name: proxy.trials[plan.name] for name, proxy in proxies.items() if plan.name in proxy.trials}
    silent_hosts = [name for name in proxies if not plan.hosts[name].alive]
    return trials.ProxyReports(reports, silent_hosts)


def _stop_excluded_releases(
    service: Service, rollout: Rollout, tasks: list[AssignedTask], plan: _StepPlan
) -> list[AssignedTask]:
    """Stop the instances of releases that are excluded from traffic, if enough other instances are ready. Returns the
    remaining instances.
    """
    excluded = () if rollout.traffic is None else rollout.traffic.excluded
    remaining = [task for task in tasks if task.release not in excluded]
    _, serving_replicas = serving_target(service, rollout)
    if sum(task.ready for task in remaining) < serving_replicas:
        return tasks

    for task in tasks:
        if task.release in excluded:
            plan.unassign_task(task)
    return remaining


def _assigned_tasks(name: str, hosts: Mapping[str, HostState], routed: set[int]) -> list[AssignedTask]:
    """The service's instances, except those on lost hosts. An instance of a release in `routed` counts as ready only if
    it also passes the check of every HAProxy.
    """
    proxies = {host_name: host.status.proxy for host_name, host in hosts.items() if host.alive}
    tasks = []
    for host_name, host in sorted(hosts.items()):
        for task_id, assigned in sorted(host.run.tasks.items()):
            if host.lost or assigned.service_name != name:
                continue

            status = host.status.tasks.get(task_id, _UNREPORTED_TASK_STATUS)
            needs_proxy_check = host.alive and status.ready and assigned.release in routed
            if needs_proxy_check and (objection := proxy_check_problem(task_id, proxies)):
                status = msgspec.structs.replace(status, ready=False, problem=objection)
            tasks.append(AssignedTask(task_id, host_name, assigned.release, status, host.alive and status.ready))
    return tasks


# -- preparation


def _skip_unprepared_hosts(rollout: Rollout, release: Release, plan: _StepPlan, now_ms: int) -> Rollout:
    """Mark hosts as skipped if they failed to prepare the release. A host is also skipped if it is still preparing
    after half the deadline, and another host has finished.
    """
    latest = rollout.latest
    key = release_key(plan.name, rollout.latest.release)
    # For each host: _PREPARED, the reason for a failure, or None if it has no result yet.
    results = {name: host.status.prepared.get(key) for name, host in sorted(plan.hosts.items()) if host.alive}
    skipped = {name: problem.partition("\n")[0] for name, problem in results.items() if problem}

    timeout_s = release.spec.strategy.deadline_s / 2
    overdue = latest.status is DeploymentStatus.PENDING and now_ms - latest.created_at_ms >= 1000 * timeout_s
    if overdue and not latest.skipped and _PREPARED in results.values():
        slow = [name for name, problem in results.items() if problem is None and key in plan.host_run(name).prepare]
        skipped |= dict.fromkeys(slow, f"not done within {timeout_s:g} s")
    return _update_deployment(rollout, skipped=skipped | latest.skipped)


def _advance_pending_deployment(
    rollout: Rollout, release: Release, replicas: int, plan: _StepPlan, now_ms: int
) -> Rollout:
    """Move a pending deployment to IN_PROGRESS once its hosts are prepared and the release command has succeeded."""
    latest = rollout.latest
    key = release_key(plan.name, rollout.latest.release)
    # In an application, only the first service (the owner) runs the release command.
    has_command = bool(release.spec.release) and not release.repeated and release.owner(plan.name) == plan.name
    if has_command:
        replicas = max(replicas, 1)  # the command needs a prepared host, even if no instance will run
    is_prepared = _prepare_on_hosts(latest.release, release, replicas, plan)
    if not is_prepared:
        return _update_deployment(rollout, stage=Stage.WORKING)

    if plan.peers:
        rollout = _update_deployment(rollout, stage=Stage.PREPARED)
    if not applications.may_start(plan.name, release, plan.peers):
        return rollout

    if has_command and not latest.job_host:
        if _is_release_command_running(plan):
            return rollout
        (job_host,) = _choose_hosts(release, count=1, plan=plan, tasks=())
        return _update_deployment(rollout, job_host=job_host, updated_at_ms=now_ms)
    if has_command and _release_command_status(latest.job_host, key, plan).code != 0:
        return rollout  # the command still runs, or has failed, which `_find_failure` handles
    return _with_status(rollout, DeploymentStatus.IN_PROGRESS, now_ms)


def _is_release_command_running(plan: _StepPlan) -> bool:
    """Whether a host that is not lost still runs the release command of any release of the service."""
    return any(
        re.fullmatch(rf"{plan.name}/\d+", key) and not job.ended  # the jobs of `kv run` have other keys
        for host in plan.hosts.values()
        if not host.lost
        for key, job in host.status.jobs.items()
    )


def _release_command_status(host: str, key: str, plan: _StepPlan) -> JobStatus:
    """The status of the release command that `host` runs for the release `key`."""
    job = plan.hosts[host].status.jobs.get(key, JobStatus()) if host in plan.hosts else JobStatus()
    if not job.ended and (host not in plan.hosts or plan.hosts[host].lost):
        return JobStatus(problem="may or may not have run: the host is lost")
    return job


def _prepare_on_hosts(number: int, release: Release, replicas: int, plan: _StepPlan) -> bool:
    """Ask the hosts that will run the release to prepare it. Returns True once all of them have prepared it."""
    chosen = _choose_hosts(release, replicas, plan, tasks=())
    key = release_key(plan.name, number)
    prepared_hosts = {name for name, host in plan.hosts.items() if host.status.prepared.get(key) == _PREPARED}

    is_probably_broken = not prepared_hosts and len(plan.skipped) >= limits.FLEET_PREPARE_FAILURES_MAX
    if not is_probably_broken:
        plan.request_preparation(chosen, key)
    return len(chosen) == replicas and prepared_hosts.issuperset(chosen)


# -- failures


def _find_failure(
    service: Service, rollout: Rollout, release: Release, tasks: list[AssignedTask], plan: _StepPlan, now_ms: int
) -> Failure | None:
    """The failure of the newest deployment, or None. The cause can be its canary or blue-green trial, another service
    of its application, its release command, its preparation, a failed or crashing instance, or the deadline.
    """
    latest = rollout.latest
    is_active = latest.status in _ACTIVE_STATUSES
    on_probation = _on_probation(service, rollout, now_ms)
    new_tasks = [task for task in tasks if task.release == service.release and task.task_id not in plan.given_up]

    # These causes can also undo a deployment that has succeeded.
    trial_problem = trials.failure_reason(rollout, release, _proxy_reports(plan), now_ms)
    if trial_problem and (is_active or on_probation):
        return Failure(trial_problem)
    peer_failure = applications.first_peer_failure(plan.peers)
    if peer_failure and (is_active or latest.status is DeploymentStatus.SUCCESS):
        return Failure(*peer_failure)
    if not is_active:
        return _crash_loop_failure(new_tasks) if on_probation else None

    new_tasks = [task for task in new_tasks if task.host not in plan.skipped]
    return (
        _release_command_failure(latest, release, plan, now_ms)
        or _preparation_failure(release_key(plan.name, service.release), release, plan)
        or _crash_loop_failure(new_tasks)
        or _crashing_task_failure(new_tasks)
        or _deadline_failure(service, rollout, release, new_tasks, plan, now_ms)
    )


def _crashing_task_failure(tasks: Sequence[AssignedTask]) -> Failure | None:
    """A failure if one instance has failed or keeps crashing, unless its host may still turn out to be the cause."""
    for task in tasks:
        if task.status.crashing and not _host_may_be_at_fault(task, tasks):
            return _task_failure(task)
    return None


def _deadline_failure(
    service: Service, rollout: Rollout, release: Release, new_tasks: list[AssignedTask], plan: _StepPlan, now_ms: int
) -> Failure | None:
    """A failure if the deadline has passed. If no host may run the release, FLEET_LEASE_S is long enough to wait."""
    waited_s = (now_ms - rollout.latest.updated_at_ms - trials.watch_elapsed_ms(rollout, now_ms)) / 1000
    lacks_hosts = desired_replicas(service, rollout) > 0 and not plan.eligible_hosts(release)
    if lacks_hosts and waited_s >= limits.FLEET_LEASE_S:
        live_hosts = [(name, host.status) for name, host in plan.hosts.items() if host.alive and not host.removed]
        return Failure(no_eligible_host_message(plan.name, release, live_hosts))
    if _waits_for_peer_services(rollout.latest, release, plan):  # they have deadlines of their own
        return None

    # The deadline is extended by `min_ready_s` for each instance that is ready, and for the next one.
    strategy = release.spec.strategy
    ready_count = sum(task.ready for task in new_tasks)
    if waited_s < strategy.deadline_s + strategy.min_ready_s * (1 + ready_count):
        return None

    reason = f"not ready within {strategy.deadline_s:g} s"
    for task in new_tasks:
        if not task.ready:
            cause = _task_failure(task)
            return Failure(f"{reason}: {cause.reason}", cause.log)
    return Failure(reason)


def _waits_for_peer_services(latest: Deployment, release: Release, plan: _StepPlan) -> bool:
    """Whether this service has done its part of the current stage, and waits only for the rest of its application."""
    if not plan.peers or None in plan.peers.values():  # None: that peer's deployment has not begun
        return False
    if latest.status is DeploymentStatus.PENDING:
        return latest.stage is Stage.PREPARED and not applications.may_start(plan.name, release, plan.peers)
    return latest.stage is Stage.COMPLETE


def _release_command_failure(latest: Deployment, release: Release, plan: _StepPlan, now_ms: int) -> Failure | None:
    """A failure if the release command has failed, has missed the deadline, or ran on a host that is now lost."""
    if latest.status is not DeploymentStatus.PENDING or not latest.job_host:
        return None

    job = _release_command_status(latest.job_host, release_key(plan.name, latest.release), plan)
    deadline_s = release.spec.strategy.deadline_s
    if job.code is None and now_ms - latest.updated_at_ms >= 1000 * deadline_s:
        problem = f"has not finished within {deadline_s:g} s"
    elif job.problem:
        problem = job.problem
    elif job.code:
        problem = f"ended with status {job.code}"
    else:
        return None
    return Failure(f"the release command on {latest.job_host} {problem}", job.log)


def _task_failure(task: AssignedTask) -> Failure:
    return Failure(f"{task.task_id} on {task.host}: {task.status.problem or 'is not ready'}", task.status.log)


def _preparation_failure(key: str, release: Release, plan: _StepPlan) -> Failure | None:
    """A failure if no host is left to prepare the release, or if several hosts have failed to prepare it and none has
    succeeded. Otherwise None.
    """
    if not plan.skipped:
        return None

    results = {name: plan.hosts[name].status.prepared.get(key) for name in plan.eligible_hosts(release)}
    remaining = [result for name, result in results.items() if name not in plan.skipped]
    failed = {name: problem for name, problem in results.items() if problem}
    is_probably_broken = _PREPARED not in remaining and len(plan.skipped) >= limits.FLEET_PREPARE_FAILURES_MAX
    if remaining and not is_probably_broken:
        return None
    if any(key in plan.host_run(name).prepare for name in results if name not in plan.skipped):
        return None  # a host is still working on it, and may succeed

    # Prefer a host that reports a failure, because its report includes the log.
    problems = failed or plan.skipped
    host = min(problems)
    first_line, *log = problems[host].splitlines()
    return Failure(f"{host} cannot prepare it: {first_line}", tuple(log))


def _crash_loop_failure(tasks: Sequence[AssignedTask]) -> Failure | None:
    """A failure if the release's instances keep crashing, and none of them is stable."""
    down = [task for task in tasks if task.status.crashes and not task.status.ready]
    crashes = sum(task.status.crashes for task in tasks)
    if not down or crashes < limits.FLEET_CRASHES_MAX or any(task.stable for task in tasks):
        return None

    worst = max(down, key=lambda task: task.status.crashes)
    if _host_may_be_at_fault(worst, tasks):
        return None
    reason = f"{worst.task_id} on {worst.host}: {worst.status.last_exit or worst.status.problem}"
    return Failure(reason, worst.status.log)


def _host_may_be_at_fault(task: AssignedTask, tasks: Sequence[AssignedTask]) -> bool:
    """Whether `task` may have failed because of its host rather than its release: instances on other hosts are still
    starting, and none of them has crashed or failed.
    """
    others = [other for other in tasks if other.host != task.host]
    some_are_starting = any(not other.status.ready for other in others)
    some_have_failed = any(other.status.crashes or other.status.failed for other in others)
    return some_are_starting and not some_have_failed


def _mark_crashing_tasks_to_move(
    rollout: Rollout, target: int, release: Release, tasks: list[AssignedTask], plan: _StepPlan
) -> Rollout:
    """Mark crashing instances for replacement on another host, if the release is stable elsewhere and a host remains
    that has not been tried.

    If a complete release has only one instance, that instance is moved too, since there is no other way to find out
    whether its host is at fault.
    """
    given_up = dict(rollout.given_up)
    current = [task for task in tasks if task.release == target and task.task_id not in given_up]
    eligible = {*plan.eligible_hosts(release)} - plan.skipped.keys()

    for task in current:
        if not task.status.crashing or not plan.hosts[task.host].alive:
            continue
        others = [other for other in current if other.host != task.host]
        is_alone = not others and rollout.good == target
        is_stable_elsewhere = any(other.stable for other in others)
        untried_hosts = eligible - {task.host, *given_up.values()}
        if untried_hosts and (is_alone or is_stable_elsewhere):
            given_up[task.task_id] = task.host

    plan.given_up = given_up
    return msgspec.structs.replace(rollout, given_up=given_up)


# -- placement


def _choose_hosts(release: Release, count: int, plan: _StepPlan, tasks: Iterable[AssignedTask]) -> list[str]:
    """Choose hosts for `count` new instances of a release, given its existing `tasks`. In order of priority, a host is
    preferred if: it is not draining; no crashing instance was moved away from it; it has the fewest instances of the
    release; the release's fixed port is free on it; it has the fewest instances of other services.
    """
    eligible = plan.eligible_hosts(release)
    candidates = [host for host in eligible if host not in plan.skipped] or eligible
    if not candidates:
        return []

    avoided = {*plan.given_up.values()}
    release_counts = Counter(task.host for task in tasks)
    service_counts = {
        host: sum(task.service_name == plan.name for task in plan.host_run(host).tasks.values()) for host in candidates
    }

    def rank(host: str) -> tuple[bool, bool, int, bool, int, str]:
        port_held = release.spec.exact_port and service_counts[host] > 0
        other_services_count = len(plan.host_run(host).tasks) - service_counts[host]
        return plan.hosts[host].draining, host in avoided, release_counts[host], port_held, other_services_count, host

    chosen = []
    for _ in range(count):
        best = min(candidates, key=rank)
        chosen.append(best)
        release_counts[best] += 1
    return chosen


def _most_crowded_first(candidates: Iterable[AssignedTask], tasks: Iterable[AssignedTask]) -> list[AssignedTask]:
    """Sort `candidates` into the order in which to stop them: unready instances first, then those on the hosts with the
    most `tasks`, so that the rest stay evenly spread.
    """
    counts = Counter(task.host for task in tasks)
    unsorted = [*candidates]
    ordered = []
    while unsorted:
        task = min(unsorted, key=lambda task: (task.ready, task.silent, -counts[task.host], task.host, task.task_id))
        counts[task.host] -= 1
        unsorted.remove(task)
        ordered.append(task)
    return ordered


def _converge_all_targets(
    goals: list[ReplicaTarget], release_of: Callable[[int], Release], tasks: list[AssignedTask], plan: _StepPlan
) -> bool:
    """Take one step towards each replica target, and return whether all are reached. Each target applies to the
    instances of its own release; instances of any other release are counted under the last target.
    """
    reached = []
    for goal in goals:
        governed = [task for task in tasks if task.release == goal.release or goal is goals[-1]]
        tasks = [task for task in tasks if task.release != goal.release]
        reached.append(_converge(goal, release_of, governed, plan))
    return all(reached)


def _converge(
    goal: ReplicaTarget, release_of: Callable[[int], Release], tasks: list[AssignedTask], plan: _StepPlan
) -> bool:
    """Take one step towards `goal`: start the instances that it asks for and stop the other `tasks`, while keeping
    enough instances ready. Returns True if the goal is reached.
    """
    target, replicas, serving_replicas = goal
    if target == _NO_RELEASE:  # no release of this service was ever complete
        for task in tasks:
            plan.unassign_task(task)
        return not tasks

    release = release_of(target)
    for task in _tasks_on_unfit_hosts(target, release, tasks, plan):
        plan.unassign_task(task)
        tasks = [other for other in tasks if other is not task]

    moving = {*plan.given_up, *_tasks_to_move(target, release, tasks, plan)}
    new = [task for task in tasks if task.release == target and task.task_id not in moving]
    old = [task for task in tasks if task.release != target or task.task_id in moving]
    if release.spec.single:  # a lost host has stopped its instance already (rule 4)
        plan.unassign_from_lost_hosts()

    if release.spec.one_at_a_time:
        for task in old:
            plan.unassign_task(task)
        if old or _has_unassigned_processes(plan):
            return False
        start_count = replicas - len(new)
        min_ready = 0
    else:
        # If the new release has fewer instances, the old number is kept up until they are all ready.
        new_are_ready = sum(task.ready for task in new) >= replicas
        desired_total = replicas if new_are_ready else max(replicas, serving_replicas)
        strategy = release.spec.strategy
        start_count = min(replicas - len(new), desired_total + strategy.max_surge - len(tasks))
        min_ready = desired_total - strategy.max_unavailable

    for host in _choose_hosts(release, start_count, plan, new):
        plan.assign_task(host, target)

    surplus_count = len(new) - replicas
    surplus = _most_crowded_first(new, new)[:surplus_count] if surplus_count > 0 else []
    to_stop = _tasks_to_stop(old, surplus, tasks, min_ready)
    if not to_stop:  # the exception of rule 2
        to_stop = _tasks_blocking_ports(old, new)
    for task in to_stop:
        plan.unassign_task(task)
    return not old and len(new) == replicas and all(task.ready for task in new)


def _tasks_to_move(target: int, release: Release, tasks: list[AssignedTask], plan: _StepPlan) -> list[str]:
    """The ids of the instances that should move to another host: away from a draining host, or from a crowded host to a
    host whose drain has just ended.
    """
    usable = [
        host for host in plan.eligible_hosts(release) if host not in plan.skipped and not plan.hosts[host].draining
    ]
    if usable and (drained := [task.task_id for task in tasks if plan.hosts[task.host].draining]):
        return drained

    returning = [host for host in usable if plan.hosts[host].returning and host not in plan.given_up.values()]
    if not returning or any(task.release != target for task in tasks):
        return []

    # Only ready instances count, so that the same one stays chosen while its successor starts.
    ready = [task for task in tasks if task.ready]
    if not ready:
        return []
    counts = Counter(task.host for task in ready)
    most_crowded = _most_crowded_first(ready, ready)[0]
    imbalance = counts[most_crowded.host] - min(counts[host] for host in returning)
    return [most_crowded.task_id] if imbalance >= 2 else []  # a move would only reverse an imbalance of 1


def _tasks_to_stop(
    old: list[AssignedTask], surplus: list[AssignedTask], tasks: list[AssignedTask], min_ready: int
) -> list[AssignedTask]:
    """The instances in `old` and `surplus` that can be stopped now, leaving at least `min_ready` ready instances."""
    obsolete = [*_most_crowded_first(old, tasks), *surplus]

    # An unready old instance may be about to get ready, so it stays if `min_ready` needs it. Crashing ones stop first.
    starting_count = sum(not task.ready for task in tasks if task not in obsolete)
    unneeded_count = max(0, len(tasks) - len(surplus) - starting_count - min_ready)
    unready = sorted((task for task in old if not task.status.ready), key=lambda task: not task.status.crashing)
    to_stop = unready[:unneeded_count]
    to_stop += [task for task in surplus if not task.status.ready]

    # An instance on a silent host may still serve requests, so it too stops only if enough others are ready.
    spare_count = sum(task.ready for task in tasks) - min_ready
    if spare_count >= 0:
        to_stop += [task for task in obsolete if task.silent]
        to_stop += [task for task in obsolete if task.ready][:spare_count]
    return to_stop


def _tasks_blocking_ports(old: list[AssignedTask], new: list[AssignedTask]) -> list[AssignedTask]:
    """The old instances to stop because a new instance needs their port. Returns at most one, and only when every new
    instance is either ready or waiting for a port.
    """
    old_by_host_and_id = {(task.host, task.task_id): task for task in old}
    blockers = []
    for task in new:
        if task.ready:
            continue
        blocker = old_by_host_and_id.get((task.host, task.status.blocked_by))
        if blocker is None:
            return []
        blockers.append(blocker)
    return blockers[:1]


def _tasks_on_unfit_hosts(
    target: int, release: Release, tasks: list[AssignedTask], plan: _StepPlan
) -> list[AssignedTask]:
    """The instances that do not run because their host refuses the release or cannot prepare it, and that could run on
    another host.
    """
    refusing = plan.skipped.keys() | {
        name for name, host in plan.hosts.items() if not host.removed and host.status.refuses(name, plan.name, release)
    }
    has_fit_host = any(host not in refusing for host in plan.eligible_hosts(release))
    if not has_fit_host:
        return []
    return [task for task in tasks if task.release == target and not task.status.ready and task.host in refusing]


def _has_unassigned_processes(plan: _StepPlan) -> bool:
    """Whether a host reports a process of the service that is no longer assigned to it."""
    return any(
        task.service_name == plan.name and task_id not in plan.host_run(host_name).tasks
        for host_name, host in plan.hosts.items()
        if not host.lost
        for task_id, task in host.status.tasks.items()
    )
