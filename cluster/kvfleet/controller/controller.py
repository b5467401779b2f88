"""The controller: the one elected agent of the fleet that drives deployments (`kvfleet.controller.rollout`).

All its state is in the store. Each of its writes succeeds only if the controller is still the leader, and the rows that
it has read are unchanged. So a controller that dies or pauses can be replaced at any point, and its late writes are
rejected.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Final, NamedTuple

import structlog

from kvfleet import limits
from kvfleet.controller.autoscaler import Autoscaler, scaling_events
from kvfleet.controller.rollout import HostState, releases_needed, remove, step
from kvfleet.deploy.drains import Drain, drains_table
from kvfleet.deploy.releases import (
    CONTROLLER,
    Assigned,
    Deployment,
    DeploymentStatus,
    HostRun,
    HostStatus,
    Release,
    Rollout,
    Service,
    assignments_table,
    release_key,
    releases_table,
    rollouts_table,
    services_table,
    serving_target,
    statuses_table,
    with_serving_replicas,
)
from kvfleet.leader_election import ElectedWorker
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.events import DEPLOYMENTS_STREAM, EventWriter
from kvfleet.registry.registry import Registry
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, txn
from kvstore.client.locks import AsyncElection
from kvstore.client.tables import Cache, NotARow
from kvstore.errors import NotFound

log = structlog.get_logger("kvfleet")

_RETRY_S: Final = 5.0
# Each host takes a comparison and a write. The other 6 operations: election, service, rollout (two) and two events.
_HOSTS_PER_TXN_MAX: Final = (store_limits.TXN_OPS_MAX - 6) // 2


class ReplicaCounts(NamedTuple):
    """How many instances of a service should run, and how many are ready."""

    desired: int
    ready: int


class Controller(ElectedWorker):
    """Drives deployments while this host is the elected leader."""

    def __init__(self, client: AsyncClient, name: str, registry: Registry) -> None:
        """Create a controller that stands for election under the host name `name`. `registry` shows which hosts are
        alive.
        """
        self._registry = registry
        self.event_writer = EventWriter(client, DEPLOYMENTS_STREAM)
        self._services: Cache[Service] = services_table(client).cache()
        self._rollouts: Cache[Rollout] = rollouts_table(client).cache()
        self._runs: Cache[HostRun] = assignments_table(client).cache()
        self._statuses: Cache[HostStatus] = statuses_table(client).cache()
        self._drains: Cache[Drain] = drains_table(client).cache()

        # The key includes the revision that created the service, because a re-created service reuses release numbers.
        self._releases: dict[tuple[int, str], Release] = {}
        self._silent_since: dict[str, float] = {}
        self.autoscaler = Autoscaler()
        self.unreadable_services: dict[str, str] = {}
        """Services whose releases cannot be read, and why."""

        caches = self._services, self._rollouts, self._runs, self._statuses, self._drains
        super().__init__(client, CONTROLLER, name, *caches, retry_range_s=(_RETRY_S, _RETRY_S))

    def latest_statuses(self) -> dict[str, DeploymentStatus]:
        """The status of each service's newest deployment; empty unless this host leads."""
        rollouts = self._rollouts.items() if self.is_leader else ()
        return {
            name: entry.row.deployments[-1].status
            for name, entry in rollouts
            if entry.row.deployments and name in self._services
        }

    def max_replicas_by_service(self) -> dict[str, int]:
        """The `max_replicas` of each autoscaled service; empty unless this host leads."""
        if not self.is_leader:
            return {}
        services = {
            name: with_serving_replicas(entry.row, self._rollout(name)) for name, entry in self._services.items()
        }
        return {name: service.max_replicas for name, service in services.items() if service.max_replicas}

    def replica_counts(self) -> dict[str, ReplicaCounts]:
        """The instance counts of each service that has a complete release; empty unless this host leads."""
        if not self.is_leader:
            return {}

        ready = Counter(
            task.service_name
            for name, entry in self._statuses.items()
            if name in self._registry.hosts
            for task in entry.row.tasks.values()
            if task.ready
        )
        counts = {}
        for name, rollout in self._rollouts.items():
            if rollout.row.good and name in self._services:
                _, desired = serving_target(self._services[name].row, rollout.row)
                counts[name] = ReplicaCounts(desired, ready[name])
        return counts

    def _rollout(self, name: str) -> Rollout:
        return self._rollouts[name].row if name in self._rollouts else Rollout()

    def _log_problem(self, problem: str) -> None:
        log.warning("controller", problem=problem)

    async def _lead(self, election: AsyncElection) -> None:
        log.info("elected controller")
        self._silent_since.clear()
        self.autoscaler = Autoscaler()
        self._releases.clear()  # a restored store may have different releases under the same numbers

        while not election.lost:
            self._changed.clear()
            self._track_silent_hosts()
            await self._adopt_running_tasks(election)

            for name in [*self._services]:
                try:
                    await self._reconcile_service(name, election)
                    self.unreadable_services.pop(name, None)
                except (NotFound, NotARow) as error:  # its release is deleted or damaged; the others continue
                    if self.unreadable_services.get(name) != str(error):
                        log.warning("cannot deploy", service=name, problem=f"{error}; deploy it again")
                    self.unreadable_services[name] = str(error)

            # A rollout without a service is left from a removed one. A damaged row still counts as present.
            deployed = {*self._services, *self._services.unreadable}
            for name in sorted({*self._rollouts, *self._rollouts.unreadable} - deployed):
                await self._remove_service(name, election)

            self._prune_release_cache()
            await self._wait_for_change(limits.FLEET_CONTROLLER_STEP_S)

    def _prune_release_cache(self) -> None:
        """Drop the cached releases that `_reconcile_service` no longer needs."""
        used = set()
        for name, entry in self._services.items():
            needed = releases_needed(entry.row, self._rollout(name), wall_ms())
            used |= {(entry.created_revision, release_key(name, number)) for number in needed}
        self._releases = {key: release for key, release in self._releases.items() if key in used}

        self.unreadable_services = {
            name: problem for name, problem in self.unreadable_services.items() if name in self._services
        }

    def _track_silent_hosts(self) -> None:
        """Record since when each host's agent has not been alive. A newly elected controller counts this time from its
        election. A host that was removed from the fleet counts as not alive until it publishes a status again.
        """
        now = asyncio.get_running_loop().time()
        stored = {*self._statuses, *self._runs}
        alive = self._registry.hosts.keys() & self._statuses.keys()
        silent = stored - alive
        self._silent_since = {name: self._silent_since.get(name, now) for name in silent}

    def _hosts(self) -> dict[str, HostState]:
        """The state of every host that accepts services, still has assignments, or runs HAProxy."""
        hosts = {name: self._host_state(name) for name in sorted({*self._statuses, *self._runs})}
        if self._registry.widespread_outage:
            # Silent hosts may only be cut off from the store, so they keep their instances, unless they were removed.
            hosts = {name: replace(host, lost=host.lost and host.removed) for name, host in hosts.items()}
        return {
            name: host
            for name, host in hosts.items()
            if not host.removed or host.run != HostRun() or host.status.proxy is not None
        }

    def _host_state(self, name: str) -> HostState:
        run = self._runs.get(name)
        status = self._statuses.get(name)
        now = asyncio.get_running_loop().time()
        silent_since = self._silent_since.get(name)

        # `heard` is the revision of the assignments that the host has received, or 0 if it does not report that.
        is_behind = False
        if run is not None and status is not None and status.row.heard > 0:
            is_behind = status.row.heard < run.revision
        return HostState(
            HostRun() if run is None else run.row,
            HostStatus() if status is None else status.row,
            alive=silent_since is None,
            lost=silent_since is not None and now - silent_since >= limits.FLEET_HOST_LOST_S,
            acknowledged=not is_behind,
            draining=name in self._drains and self._drains[name].row.active,
            returning=name in self._drains and self._drains[name].row.is_returning(wall_ms()),
        )

    async def _adopt_running_tasks(self, election: AsyncElection) -> None:
        """Restore the assignments of the tasks that hosts are running, if the store lost these assignments when it was
        restored from a backup. Otherwise the next change would revert the hosts to the state in the backup.
        """
        runs = {}
        for name, status in self._statuses.items():
            stored_revision = self._runs[name].revision if name in self._runs else 0
            # The host has received (`heard`) newer assignments than the store has. A revision beyond that of the
            # status itself is ignored: it cannot be one of this store.
            if stored_revision < status.row.heard < status.revision:
                tasks = {key: Assigned(task.service_name, task.release) for key, task in status.row.tasks.items()}
                runs[name] = HostRun(tasks)

        if not runs:
            return

        # If the cache of these rows is merely behind, the comparison of their revisions fails.
        committed = await self._commit_step(election, compare=[], steps=[], runs=runs, events=[])
        if committed:
            log.warning("the store is older than the hosts; see 'kv deploy status'", hosts=sorted(runs))

    async def _reconcile_service(self, name: str, election: AsyncElection) -> None:
        entry = self._services.get(name)
        if entry is None:
            return  # removed while other services were being processed

        service = entry.row
        created_revision = entry.created_revision
        stored = self._rollouts.get(name)
        rollout = Rollout() if stored is None else stored.row
        now_ms = wall_ms()
        for number in sorted(releases_needed(service, rollout, now_ms)):
            await self._fetch_release(created_revision, release_key(name, number))
        hosts = self._hosts()

        def release_of(number: int) -> Release:
            return self._releases[created_revision, release_key(name, number)]

        serving_spec = release_of(rollout.good or service.release).spec
        frozen = self._registry.widespread_outage
        updated = self.autoscaler.step(name, service, rollout, serving_spec, hosts, now_ms, frozen=frozen)
        peers = self._peer_deployments(name, release_of(service.release))
        updated, runs = step(name, service, updated, release_of, hosts, now_ms, peers)
        if updated == rollout and not runs:
            return

        rollouts = rollouts_table(self._client)
        cached_revision = 0 if stored is None else stored.revision  # 0 requires that the row does not exist
        compare = [
            services_table(self._client).unchanged(entry),  # start nothing for a service that has been removed
            txn.mod_revision(rollouts.key(name)) == cached_revision,
        ]
        steps: list[txn.Step] = [] if updated == rollout else [rollouts.step(name, updated)]
        events = [*_status_change_events(name, rollout, updated), *scaling_events(name, service, rollout, updated)]
        if await self._commit_step(election, compare, steps, runs, events):
            self._log_deployment(name, rollout, updated)

    def _peer_deployments(self, name: str, release: Release) -> dict[str, Deployment | None]:
        """The deployments of the other services in the release's application, by service name. Services that were
        removed, or that already have a newer release, are left out. None stands for a deployment that has not begun.
        """
        peers = {}
        for member, number in release.members.items():
            if member == name or member not in self._services:
                continue
            if self._services[member].row.release == number:
                deployments = self._rollout(member).deployments
                peers[member] = next((deployment for deployment in deployments if deployment.release == number), None)
        return peers

    async def _remove_service(self, name: str, election: AsyncElection) -> None:
        """Stop the instances of a removed service. Once they have stopped, delete the service's rollout row."""
        self.autoscaler.forget(name)
        # Ignore a widespread outage here: nothing is moved, and a lost host has already stopped any `single` instance.
        done, runs = remove(name, {host: self._host_state(host) for host in sorted({*self._statuses, *self._runs})})
        if not done and not runs:
            return

        key = rollouts_table(self._client).key(name)
        compare = [~txn.exists(services_table(self._client).key(name)), txn.exists(key)]
        steps: list[txn.Step] = [txn.Delete(key)] if done else []
        events = [txn.Append(DEPLOYMENTS_STREAM, {"type": "deployment.removed", "subject": name})] if done else []
        committed = await self._commit_step(election, compare, steps, runs, events)
        if committed and done:
            log.info("removed", service=name)

    async def _commit_step(
        self,
        election: AsyncElection,
        compare: list[txn.Comparison],
        steps: list[txn.Step],
        runs: dict[str, HostRun],
        events: list[txn.Append],
    ) -> bool:
        """Commit the changes of one rollout step, provided that this host is still the leader and the rows that the
        step has read are unchanged. Then wait briefly for the write to arrive in a local cache. Returns whether it was
        committed.
        """
        table = assignments_table(self._client)
        compare = [election.guard, *compare]
        # The hosts that do not fit into one transaction are left to the next step.
        for host, run in sorted(runs.items())[:_HOSTS_PER_TXN_MAX]:
            cached_revision = self._runs[host].revision if host in self._runs else 0
            compare.append(txn.mod_revision(table.key(host)) == cached_revision)
            steps.append(table.step(host, run))

        result = await self.event_writer.write(compare, steps, events)
        if not result.succeeded:
            election.check()  # if still the leader, the caches were merely behind and will catch up
            return False

        # The write may have changed only one of the two tables, so one cache is enough.
        while max(self._rollouts.revision, self._runs.revision) < result.revision and not election.lost:
            self._changed.clear()
            if not await self._wait_for_change(limits.FLEET_CONTROLLER_STEP_S):
                return True  # the wait has timed out, but the write is committed
        self._changed.set()  # makes `_lead` take the next step at once
        return True

    async def _fetch_release(self, created_revision: int, key: str) -> None:
        """Load a release into the cache. `created_revision`: the revision that created its service."""
        if (created_revision, key) not in self._releases:
            entry = await releases_table(self._client).get(key)
            if entry is None:
                raise NotFound(f"there is no release {key}")
            self._releases[created_revision, key] = entry.row

    def _log_deployment(self, name: str, before: Rollout, after: Rollout) -> None:
        if after.deployments and after.deployments != before.deployments:
            latest = after.deployments[-1]
            log.info("deployment", service=name, release=latest.release, status=latest.status, reason=latest.reason)


def _status_change_events(name: str, before: Rollout, after: Rollout) -> list[txn.Append]:
    """The events to publish for the status changes of a service's deployments between `before` and `after`."""
    previous_statuses = {deployment.release: deployment.status for deployment in before.deployments}
    events = []
    for deployment in after.deployments:
        if (previous := previous_statuses.get(deployment.release)) is deployment.status:
            continue

        statuses = [deployment.status]
        # A rollback that has nothing to replace, as that of a canary, ends in the step in which it begins.
        failed_at_once = previous is DeploymentStatus.IN_PROGRESS and deployment.status is DeploymentStatus.FAILED
        if failed_at_once and deployment is after.latest:
            statuses.insert(0, DeploymentStatus.ROLLBACK)

        fields = {"subject": name, "release": str(deployment.release)}
        fields |= {"version": deployment.version or "none", "reason": deployment.reason or "none"}
        events += [txn.Append(DEPLOYMENTS_STREAM, {"type": f"deployment.{status}", **fields}) for status in statuses]
    return events
