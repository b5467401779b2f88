"""The rollout of a service from one release to the next, one step at a time.

`step` is a pure function from the current rows of the store to the desired ones. All state is in the rows, so its
caller can be replaced between any two steps.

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

_UNREPORTED_TASK_STATUS: Final = TaskStatus("", 0)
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
    """Collects the changes that one rollout step makes to the hosts' assignments. `skipped`: the hosts that could not
    prepare the newest release.
    """

    name: str
    hosts: Mapping[str, HostState]
    runs: dict[str, HostRun] = field(default_factory=dict)
    given_up: Mapping[str, str] = field(default_factory=dict)
    skipped: Mapping[str, str] = field(default_factory=dict)
    peers: applications.Peers = field(default_factory=dict)

    def host_run(self, host: str) -> HostRun:
        return self.runs.get(host, self.hosts[host].run)

    def eligible_hosts(self, release: Release) -> list[str]:
        """The hosts that are alive and may run `release`."""
        return [
            name
            for name, host in self.hosts.items()
            if host.alive and not host.status.refuses(name, self.name, release)
        ]

    def assign_task(self, host: str, release: int) -> None:
        taken = {
            task_id
            for name, each in self.hosts.items()
            for task_id in (*self.host_run(name).tasks, *each.status.tasks, *each.status.taken)
        } | self.given_up.keys()
        number = next(n for n in range(1, len(taken) + 2) if f"{self.name}-{release}-{n}" not in taken)
        tasks = self.host_run(host).tasks | {f"{self.name}-{release}-{number}": Assigned(self.name, release)}
        self.runs[host] = msgspec.structs.replace(self.host_run(host), tasks=tasks)

    def unassign_task(self, task: AssignedTask) -> None:
        tasks = {task_id: each for task_id, each in self.host_run(task.host).tasks.items() if task_id != task.task_id}
        self.runs[task.host] = msgspec.structs.replace(self.host_run(task.host), tasks=tasks)

    def unassign_from_lost_hosts(self, *, removed: bool = False) -> None:
        """Unassign the instances on lost hosts. A host that comes back then stops these instances, which have been
        replaced elsewhere. If `removed` is set, only hosts that were removed from the fleet are affected.
        """
        for host_name, host in self.hosts.items():
            if host.lost and (host.removed or not removed):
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
            others = tuple(each for each in run.prepare if each.rpartition("/")[0] != self.name)
            prepare = (*others, key) if host in chosen else others
            if {*prepare} != {*run.prepare}:
                self.runs[host] = msgspec.structs.replace(run, prepare=prepare)

    def assign_release_command(self, chosen: str, key: str) -> None:
        """Assign the release command of the release `key` to the host `chosen` ("" for no host), and unassign all other
        release commands of the service.
        """
        for host in self.hosts:
            run = self.host_run(host)
            others = tuple(each for each in run.jobs if each.rpartition("/")[0] != self.name)
            if {*(jobs := (*others, key) if host == chosen else others)} != {*run.jobs}:
                self.runs[host] = msgspec.structs.replace(run, jobs=jobs)


def releases_needed(service: Service, rollout: Rollout, now_ms: int) -> set[int]:
    """The numbers of the releases that `step` may look up for this service."""
    previous = rollout.previous if _on_probation(service, rollout, now_ms) else 0
    return {service.release, rollout.good, previous} - {0}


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

    if not rollout.deployments or rollout.deployments[-1].release != service.release:
        rollout = _start_deployment(rollout, service.release, release, now_ms)
        rollout = trials.begin(service, rollout, release, rollout.good in routed, {task.release for task in tasks})
    elif any(task.release > service.release for task in tasks):  # the store was restored from a backup: change nothing
        return rollout, {}

    if rollout.latest.status in _ACTIVE_STATUSES:
        rollout = _skip_unprepared_hosts(rollout, release, plan, now_ms)
    if target := _replica_targets(service, rollout, release)[0].release:
        plan.skipped = rollout.latest.skipped if target == service.release else {}
        rollout = _mark_crashing_tasks_to_move(rollout, target, release_of(target), tasks, plan)
    if (failure := _find_failure(service, rollout, release, tasks, plan, now_ms)) is not None:
        rollout, plan.skipped = (_with_status(trials.abort(rollout), DeploymentStatus.ROLLBACK, now_ms, *failure), {})
        if rollout.good == service.release:  # the caller has not loaded the previous release; the next step has it
            return msgspec.structs.replace(rollout, good=rollout.previous, previous=0), {}
    if rollout.latest.status is DeploymentStatus.PENDING:
        rollout = _advance_pending_deployment(rollout, release, desired_replicas(service, rollout), plan, now_ms)
    pending = rollout.latest.status is DeploymentStatus.PENDING
    plan.assign_release_command(rollout.latest.job_host if pending else "", release_key(name, service.release))
    if pending:
        return rollout, plan.runs
    if rollout.latest.status is not DeploymentStatus.IN_PROGRESS:
        plan.request_preparation((), "")
    ready = sum(task.ready and task.release == service.release for task in tasks)
    rollout = trials.advance(service, rollout, release, ready, _proxy_reports(plan), now_ms)
    tasks = _stop_excluded_releases(service, rollout, tasks, plan)
    complete = (
        _converge_all_targets(_replica_targets(service, rollout, release), release_of, tasks, plan)
        and not rollout.on_trial
    )
    if complete:
        plan.unassign_from_lost_hosts(removed=True)
    return _finish_if_done(rollout, release, complete, plan, now_ms), plan.runs


def remove(name: str, hosts: Mapping[str, HostState]) -> tuple[bool, dict[str, HostRun]]:
    """Take one step in removing a service. Returns whether all its instances have stopped, and the new assignment rows
    of the hosts that still refer to the service. A lost host stops its instances when it comes back.
    """
    plan = _StepPlan(name, hosts)
    plan.request_preparation((), "")
    plan.assign_release_command("", "")

    must_wait = False
    for host_name, host in hosts.items():
        if host.removed and not host.lost and any(task.service_name == name for task in host.run.tasks.values()):
            must_wait = True  # it may still run on this host, which does not report
        else:
            plan.unassign_all_from_host(host_name)
            must_wait = must_wait or not (host.acknowledged or host.lost)
    return not must_wait and not plan.runs and not _has_unassigned_processes(plan), plan.runs


# -- the states of a deployment


def _start_deployment(rollout: Rollout, number: int, release: Release, now_ms: int) -> Rollout:
    if rollout.deployments and rollout.latest.status in _ACTIVE_STATUSES:
        rollout = _with_status(
            rollout, DeploymentStatus.FAILED, now_ms, f"release {number} came before it was complete"
        )

    deployment = Deployment.of(number, release, DeploymentStatus.PENDING, now_ms)
    history = rollout.deployments[-limits.FLEET_DEPLOYMENTS_KEPT + 1 :]
    return msgspec.structs.replace(rollout, deployments=(*history, deployment), given_up={}, previous=0)


def _with_status(
    rollout: Rollout, status: DeploymentStatus, now_ms: int, reason: str = "", log: tuple[str, ...] = ()
) -> Rollout:
    """A copy of `rollout` in which the newest deployment has the given `status`, `reason` and `log`."""
    return _update_deployment(rollout, status=status, updated_at_ms=now_ms, reason=reason, log=log)


def _update_deployment(rollout: Rollout, **fields: Any) -> Rollout:
    """A copy of `rollout` in which the newest deployment has the given `fields` replaced."""
    changed = msgspec.structs.replace(rollout.latest, **fields)
    return msgspec.structs.replace(rollout, deployments=(*rollout.deployments[:-1], changed))


def _finish_if_done(rollout: Rollout, release: Release, complete: bool, plan: _StepPlan, now_ms: int) -> Rollout:
    """Finish the newest deployment if its replica targets are reached (`complete`), or if its rollback has missed the
    deadline.
    """
    latest = rollout.latest
    if latest.status is DeploymentStatus.IN_PROGRESS:
        # e.g. scaled up while waiting for peers: restart the deadline
        if not complete and latest.stage is Stage.COMPLETE:
            return _update_deployment(rollout, stage=Stage.PREPARED, updated_at_ms=now_ms)
        if not complete or not applications.all_peers_complete(plan.peers):
            return (
                _update_deployment(rollout, stage=Stage.COMPLETE if complete else Stage.PREPARED)
                if plan.peers
                else rollout
            )
        rollout = msgspec.structs.replace(rollout, good=latest.release, previous=rollout.good)
        return _with_status(rollout, DeploymentStatus.SUCCESS, now_ms, trials.completion_note(rollout))
    overdue = now_ms - latest.updated_at_ms >= 1000 * release.spec.strategy.deadline_s
    if latest.status is DeploymentStatus.ROLLBACK and (complete or overdue):
        reason = (
            latest.reason
            if complete
            else f"{latest.reason}; the rollback to release {rollout.good} has not completed either"
        )
        return _with_status(rollout, DeploymentStatus.FAILED, now_ms, reason, latest.log)
    return rollout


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
            ReplicaTarget(service.release, trials.trial_replicas(service, rollout, release), 0),
            ReplicaTarget(serving, serving_replicas, serving_replicas),
        ]
    if rollout.latest.status in _ACTIVE_STATUSES:
        return [ReplicaTarget(service.release, desired_replicas(service, rollout), serving_replicas)]
    return [ReplicaTarget(serving, serving_replicas, serving_replicas)]


def _proxy_reports(plan: _StepPlan) -> trials.ProxyReports:
    proxies = {name: host.status.proxy for name, host in sorted(plan.hosts.items()) if host.status.proxy is not None}
    return trials.ProxyReports(
        {name: proxy.trials[plan.name] for name, proxy in proxies.items() if plan.name in proxy.trials},
        [name for name in proxies if not plan.hosts[name].alive],
    )


def _stop_excluded_releases(
    service: Service, rollout: Rollout, tasks: list[AssignedTask], plan: _StepPlan
) -> list[AssignedTask]:
    """Stop the instances of releases that are excluded from traffic, if enough other instances are ready. Returns the
    remaining instances.
    """
    excluded = () if rollout.traffic is None else rollout.traffic.excluded
    remaining = [task for task in tasks if task.release not in excluded]
    if sum(task.ready for task in remaining) < serving_target(service, rollout)[1]:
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
    results = {name: host.status.prepared.get(key) for name, host in sorted(plan.hosts.items()) if host.alive}
    skipped = {name: problem.partition("\n")[0] for name, problem in results.items() if problem}

    timeout_s = release.spec.strategy.deadline_s / 2
    overdue = latest.status is DeploymentStatus.PENDING and now_ms - latest.created_at_ms >= 1000 * timeout_s
    if overdue and not latest.skipped and "" in results.values():
        slow = [name for name, problem in results.items() if problem is None and key in plan.host_run(name).prepare]
        skipped |= dict.fromkeys(slow, f"not done within {timeout_s:g} s")
    return _update_deployment(rollout, skipped=skipped | latest.skipped)


def _advance_pending_deployment(
    rollout: Rollout, release: Release, replicas: int, plan: _StepPlan, now_ms: int
) -> Rollout:
    """Move a pending deployment to IN_PROGRESS once its hosts are prepared and the release command has succeeded."""
    latest = rollout.latest
    key = release_key(plan.name, rollout.latest.release)
    has_job = bool(release.spec.release) and not release.repeated and release.owner(plan.name) == plan.name
    if not _prepare_on_hosts(latest.release, release, max(replicas, has_job), plan):
        return _update_deployment(rollout, stage=Stage.WORKING)

    if plan.peers:
        rollout = _update_deployment(rollout, stage=Stage.PREPARED)
    if not applications.may_start(plan.name, release, plan.peers):
        return rollout
    if has_job and not latest.job_host:
        jobs = [each for host in plan.hosts.values() if not host.lost for each in host.status.jobs.items()]
        if any(re.fullmatch(rf"{plan.name}/\d+", name) and not job.ended for name, job in jobs):
            return rollout
        return _update_deployment(rollout, job_host=_choose_hosts(release, 1, plan, ())[0], updated_at_ms=now_ms)
    if has_job and _release_command_status(latest.job_host, key, plan).code != 0:
        return rollout
    return _with_status(rollout, DeploymentStatus.IN_PROGRESS, now_ms)


def _release_command_status(host: str, key: str, plan: _StepPlan) -> JobStatus:
    """The status of the release command that `host` runs for the release `key`."""
    job = plan.hosts[host].status.jobs.get(key, JobStatus()) if host in plan.hosts else JobStatus()
    if not job.ended and (host not in plan.hosts or plan.hosts[host].lost):
        return JobStatus(problem="may or may not have run: the host is lost")
    return job


def _prepare_on_hosts(number: int, release: Release, replicas: int, plan: _StepPlan) -> bool:
    """Ask the hosts that will run the release to prepare it. Returns True once all of them have prepared it."""
    chosen = _choose_hosts(release, replicas, plan, ())
    key = release_key(plan.name, number)
    if len(plan.skipped) < limits.FLEET_PREPARE_FAILURES_MAX or any(
        host.status.prepared.get(key) == "" for host in plan.hosts.values()
    ):  # otherwise it is probably broken, and no further host tries
        plan.request_preparation(chosen, key)
    return len(chosen) == replicas and all(plan.hosts[each].status.prepared.get(key) == "" for each in chosen)


# -- failures


def _find_failure(
    service: Service, rollout: Rollout, release: Release, tasks: list[AssignedTask], plan: _StepPlan, now_ms: int
) -> Failure | None:
    """The failure of the newest deployment, or None. The cause can be its canary or blue-green trial, another service
    of its application, its release command, its preparation, a failed or crashing instance, or the deadline.
    """
    latest = rollout.latest
    new = [task for task in tasks if task.release == service.release and task.task_id not in plan.given_up]
    undecided = latest.status in _ACTIVE_STATUSES or _on_probation(service, rollout, now_ms)
    if undecided and (reason := trials.failure_reason(rollout, release, _proxy_reports(plan), now_ms)):
        return Failure(reason)
    if latest.status in (*_ACTIVE_STATUSES, DeploymentStatus.SUCCESS) and (
        among_peers := applications.first_peer_failure(plan.peers)
    ):
        return Failure(*among_peers)
    if latest.status not in _ACTIVE_STATUSES:
        return _crash_loop_failure(new) if _on_probation(service, rollout, now_ms) else None
    if failure := _release_command_failure(latest, release, plan, now_ms):
        return failure
    new = [task for task in new if task.host not in plan.skipped]
    if failure := _preparation_failure(release_key(plan.name, service.release), release, plan) or _crash_loop_failure(
        new
    ):
        return failure
    for task in new:
        if task.status.crashing and not _host_may_be_at_fault(task, new):
            return _task_failure(task)
    waited_s = (now_ms - latest.updated_at_ms - trials.watch_elapsed_ms(rollout, now_ms)) / 1000
    deadline_s = release.spec.strategy.deadline_s
    if desired_replicas(service, rollout) and not plan.eligible_hosts(release) and waited_s >= limits.FLEET_LEASE_S:
        alive = [(name, host.status) for name, host in plan.hosts.items() if host.alive and not host.removed]
        return Failure(no_eligible_host_message(plan.name, release, alive))
    if _waits_for_peer_services(latest, release, plan):  # they have deadlines of their own
        return None
    if waited_s < deadline_s + release.spec.strategy.min_ready_s * (1 + sum(task.ready for task in new)):
        return None
    if (waiting := next((task for task in new if not task.ready), None)) is None:
        return Failure(f"not ready within {deadline_s:g} s")
    reason, log = _task_failure(waiting)
    return Failure(f"not ready within {deadline_s:g} s: {reason}", log)


def _waits_for_peer_services(latest: Deployment, release: Release, plan: _StepPlan) -> bool:
    if not plan.peers or None in plan.peers.values():
        return False
    if latest.status is DeploymentStatus.PENDING:
        return latest.stage is Stage.PREPARED and not applications.may_start(plan.name, release, plan.peers)
    return latest.stage is Stage.COMPLETE


def _release_command_failure(latest: Deployment, release: Release, plan: _StepPlan, now_ms: int) -> Failure | None:
    """A failure if the release command has failed, has missed the deadline, or ran on a host that is now lost."""
    if latest.status is not DeploymentStatus.PENDING or not latest.job_host:
        return None

    job = _release_command_status(latest.job_host, release_key(plan.name, latest.release), plan)
    problem = job.problem or (f"ended with status {job.code}" if job.code else "")
    deadline_s = release.spec.strategy.deadline_s
    if job.code is None and now_ms - latest.updated_at_ms >= 1000 * deadline_s:
        problem = f"has not finished within {deadline_s:g} s"
    return Failure(f"the release command on {latest.job_host} {problem}", job.log) if problem else None


def _task_failure(task: AssignedTask) -> Failure:
    return Failure(f"{task.task_id} on {task.host}: {task.status.problem or 'is not ready'}", task.status.log)


def _preparation_failure(key: str, release: Release, plan: _StepPlan) -> Failure | None:
    """A failure if no host is left to prepare the release, or if several hosts have failed to prepare it and none has
    succeeded. Otherwise None.
    """
    if not plan.skipped:
        return None

    results = {name: plan.hosts[name].status.prepared.get(key) for name in plan.eligible_hosts(release)}
    remaining = [problem for name, problem in results.items() if name not in plan.skipped]
    failed = {name: problem for name, problem in results.items() if problem}
    if remaining and ("" in remaining or len(plan.skipped) < limits.FLEET_PREPARE_FAILURES_MAX):
        return None
    if any(key in plan.host_run(name).prepare for name in results if name not in plan.skipped):
        return None  # a host is still working on it, and may succeed

    host = min(failed or plan.skipped)
    first_line, *log = (failed.get(host) or plan.skipped[host]).splitlines()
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
    return any(not other.status.ready for other in others) and not any(
        other.status.crashes or other.status.failed for other in others
    )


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

    for task in [task for task in current if task.status.crashing and plan.hosts[task.host].alive]:
        others = [other for other in current if other.host != task.host]
        alone = not others and rollout.good == target
        if (alone or any(other.stable for other in others)) and eligible - {task.host, *given_up.values()}:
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
    release_counts = dict.fromkeys([host for host in eligible if host not in plan.skipped] or eligible, 0)
    assigned = {
        host: Counter(each.service_name == plan.name for each in plan.host_run(host).tasks.values())
        for host in release_counts
    }
    for task in tasks:
        if task.host in release_counts:
            release_counts[task.host] += 1
    avoided = {*plan.given_up.values()}

    def rank(host: str) -> tuple[bool, bool, int, bool, int, str]:
        port_held = release.spec.exact_port and assigned[host][True] > 0
        return plan.hosts[host].draining, host in avoided, release_counts[host], port_held, assigned[host][False], host

    chosen: list[str] = []
    for _ in range(count if release_counts else 0):
        chosen.append(min(release_counts, key=rank))
        release_counts[chosen[-1]] += 1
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
    if not target:  # no release of this service was ever complete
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
    strategy = release.spec.strategy
    if release.spec.single:
        plan.unassign_from_lost_hosts()
    if release.spec.one_at_a_time:
        for task in old:
            plan.unassign_task(task)
        if old or _has_unassigned_processes(plan):
            return False
        to_start, min_ready = replicas - len(new), 0
    else:
        enough = sum(task.ready for task in new) >= replicas
        target_total = replicas if enough else max(replicas, serving_replicas)
        to_start, min_ready = (
            min(replicas - len(new), target_total + strategy.max_surge - len(tasks)),
            target_total - strategy.max_unavailable,
        )
    for host in _choose_hosts(release, to_start, plan, new):
        plan.assign_task(host, target)
    surplus = _most_crowded_first(new, new)[: max(0, len(new) - replicas)] if len(new) > replicas else []
    for task in _tasks_to_stop(old, surplus, tasks, min_ready) or _tasks_blocking_ports(old, new):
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

    ready = [task for task in tasks if task.ready]  # only these, so that the choice holds while its successor starts
    counts = Counter(task.host for task in ready)
    crowded = _most_crowded_first(ready, ready)[:1]
    return [task.task_id for task in crowded if counts[task.host] - min(counts[host] for host in returning) >= 2]


def _tasks_to_stop(
    old: list[AssignedTask], surplus: list[AssignedTask], tasks: list[AssignedTask], min_ready: int
) -> list[AssignedTask]:
    """The instances in `old` and `surplus` that can be stopped now, leaving at least `min_ready` ready instances."""
    obsolete = [*_most_crowded_first(old, tasks), *surplus]
    starting = sum(not task.ready for task in tasks if task not in obsolete)
    unready = sorted((task for task in old if not task.status.ready), key=lambda task: not task.status.crashing)
    to_stop = unready[
        : max(0, len(tasks) - len(surplus) - min_ready - starting)
    ]  # the others may be about to get ready
    to_stop += [task for task in surplus if not task.status.ready]
    if (spare := sum(task.ready for task in tasks) - min_ready) >= 0:
        to_stop += [task for task in obsolete if task.silent]
        to_stop += [task for task in obsolete if task.ready][:spare]
    return to_stop


def _tasks_blocking_ports(old: list[AssignedTask], new: list[AssignedTask]) -> list[AssignedTask]:
    """The old instances to stop because a new instance needs their port. Returns at most one, and only when every new
    instance is either ready or waiting for a port.
    """
    holders = {(task.host, task.task_id): task for task in old}
    waiting = [holders.get((task.host, task.status.blocked_by)) for task in new if not task.ready]
    return [] if None in waiting else [task for task in waiting[:1] if task is not None]


def _tasks_on_unfit_hosts(
    target: int, release: Release, tasks: list[AssignedTask], plan: _StepPlan
) -> list[AssignedTask]:
    """The instances that do not run because their host refuses the release or cannot prepare it, and that could run on
    another host.
    """
    refusing = plan.skipped.keys() | {
        name for name, host in plan.hosts.items() if not host.removed and host.status.refuses(name, plan.name, release)
    }
    if not {*plan.eligible_hosts(release)} - refusing:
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
