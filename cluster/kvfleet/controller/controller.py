"""The controller: the one elected agent of the fleet that drives deployments (`kvfleet.controller.rollout`).

All its state is in the store, and each write succeeds only if it still leads and the rows that it read are unchanged.
So a controller that dies or pauses can be replaced at any point, and its late writes are rejected.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Final, NamedTuple

import structlog

from kvfleet import limits
from kvfleet.controller.autoscaler import Autoscaler, scaling_events
from kvfleet.controller.rollout import Host, releases_needed, remove, step
from kvfleet.deploy.drains import Drain, drains_of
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
    in_force,
    release_key,
    releases_of,
    rollouts_of,
    runs_of,
    services_of,
    serving_row,
    statuses_of,
)
from kvfleet.elected import Elected
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.events import DEPLOYMENTS, EventWriter
from kvfleet.registry.registry import Registry
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, txn
from kvstore.client.locks import AsyncElection
from kvstore.client.tables import Cache, NotARow
from kvstore.errors import NotFound

log = structlog.get_logger("kvfleet")

_RETRY_S: Final = 5.0
# Each host takes a comparison and a write. The other 6 operations: election, service, rollout (two) and two events.
_HOSTS_AT_ONCE: Final = (store_limits.TXN_OPS_MAX - 6) // 2


class Instances(NamedTuple):
    """How many instances of a service should run, and how many are ready."""

    wanted: int
    ready: int


class Controller(Elected):
    """Drives deployments whenever this host is the leader."""

    def __init__(self, client: AsyncClient, name: str, registry: Registry) -> None:
        """`name`: this host's name. `registry`: shows which hosts are alive."""
        self._registry = registry
        self._writer = EventWriter(client, DEPLOYMENTS)
        self._services: Cache[Service] = services_of(client).cache()
        self._rollouts: Cache[Rollout] = rollouts_of(client).cache()
        self._runs: Cache[HostRun] = runs_of(client).cache()
        self._statuses: Cache[HostStatus] = statuses_of(client).cache()
        self._drains: Cache[Drain] = drains_of(client).cache()
        # keyed by the service's creation revision too: a re-created service reuses release numbers
        self._releases: dict[tuple[int, str], Release] = {}
        self._silent_since: dict[str, float] = {}
        self.autoscaler = Autoscaler()
        self.stuck: dict[str, str] = {}
        """Services whose releases cannot be read, and why."""
        caches = self._services, self._rollouts, self._runs, self._statuses, self._drains
        super().__init__(client, CONTROLLER, name, *caches, again_s=(_RETRY_S, _RETRY_S))

    def newest(self) -> dict[str, DeploymentStatus]:
        """The status of each service's newest deployment; empty unless this host leads."""
        rollouts = self._rollouts.items() if self.leads else ()
        return {
            name: each.row.deployments[-1].status
            for name, each in rollouts
            if each.row.deployments and name in self._services
        }

    def maximums(self) -> dict[str, int]:
        """The `max_replicas` of each autoscaled service; empty unless this host leads."""
        rows = {name: serving_row(each.row, self._rollout(name)) for name, each in self._services.items() if self.leads}
        return {name: each.max_replicas for name, each in rows.items() if each.max_replicas}

    def instances(self) -> dict[str, Instances]:
        """The instance counts of each service that has a complete release; empty unless this host leads."""
        ready = Counter(
            task.service_name
            for name, entry in self._statuses.items()
            if name in self._registry.hosts
            for task in entry.row.tasks.values()
            if task.ready
        )
        return {
            name: Instances(in_force(self._services[name].row, each.row)[1], ready[name])
            for name, each in (self._rollouts.items() if self.leads else ())
            if each.row.good and name in self._services
        }

    def _rollout(self, name: str) -> Rollout:
        return self._rollouts[name].row if name in self._rollouts else Rollout()

    def _fail(self, problem: str) -> None:
        log.warning("controller", problem=problem)

    async def _lead(self, election: AsyncElection) -> None:
        log.info("leads deployments")
        self._silent_since.clear()
        self.autoscaler = Autoscaler()
        self._releases.clear()  # a restored store may have different releases under the same numbers
        while not election.lost:
            self._changed.clear()
            self._note_silent()
            await self._adopt(election)
            for name in [*self._services]:
                try:
                    await self._step(name, election)
                    self.stuck.pop(name, None)
                except (NotFound, NotARow) as error:  # its release is deleted or damaged; the others continue
                    if self.stuck.get(name) != str(error):
                        log.warning("cannot deploy", service=name, problem=f"{error}; deploy it anew")
                    self.stuck[name] = str(error)
            deployed = {*self._services, *self._services.unreadable}
            for name in sorted({*self._rollouts, *self._rollouts.unreadable} - deployed):
                await self._remove(name, election)
            self._forget_unused()
            await self._change(limits.FLEET_CONTROL_S)

    def _forget_unused(self) -> None:
        """Keeps the releases that `_step` needs each time, and no others."""
        used = set()
        for name, entry in self._services.items():
            needed = releases_needed(entry.row, self._rollout(name), wall_ms())
            used |= {(entry.created_revision, release_key(name, number)) for number in needed}
        self._releases = {key: release for key, release in self._releases.items() if key in used}
        self.stuck = {name: problem for name, problem in self.stuck.items() if name in self._services}

    def _note_silent(self) -> None:
        """Record since when each host has been silent; a new controller starts counting from zero. A removed host
        counts as silent until it publishes a status again.
        """
        now = asyncio.get_running_loop().time()
        stored = {*self._statuses, *self._runs}
        silent = stored - (self._registry.hosts.keys() & self._statuses.keys())
        self._silent_since = {name: self._silent_since.get(name, now) for name in silent}

    def _hosts(self) -> dict[str, Host]:
        """Every host that has a status, and those that were removed while they had something to run."""
        hosts = {name: self._host_state(name) for name in sorted({*self._statuses, *self._runs})}
        if self._registry.widespread:  # the outage is wider than these hosts, so nothing is moved
            hosts = {name: replace(host, lost=host.lost and host.removed) for name, host in hosts.items()}
        return {
            name: host
            for name, host in hosts.items()
            if not host.removed or host.run != HostRun() or host.status.proxy is not None
        }

    def _host_state(self, name: str) -> Host:
        run, status = self._runs.get(name), self._statuses.get(name)
        now, since = asyncio.get_running_loop().time(), self._silent_since.get(name)
        return Host(
            HostRun() if run is None else run.row,
            HostStatus() if status is None else status.row,
            alive=since is None,
            lost=since is not None and now - since >= limits.FLEET_LOST_S,
            heard=run is None or status is None or not status.row.heard or status.row.heard >= run.revision,
            draining=name in self._drains and self._drains[name].row.active,
            returning=name in self._drains and self._drains[name].row.is_returning(wall_ms()),
        )

    async def _adopt(self, election: AsyncElection) -> None:
        """After a restore from a backup, hosts follow assignments that the store has lost. Write what they run back as
        their assignments, so that the next change does not revert them to the backup's state.
        """
        runs = {
            name: HostRun({key: Assigned(task.service_name, task.release) for key, task in entry.row.tasks.items()})
            for name, entry in self._statuses.items()
            if entry.row.heard > (self._runs[name].revision if name in self._runs else 0)
            and entry.row.heard < entry.revision
        }
        # If the cache of these rows is merely behind, the comparison of their revisions fails.
        if runs and await self._write(election, [], [], runs, []):
            log.warning("the store is older than the hosts; see 'kv deploy status'", hosts=sorted(runs))

    async def _step(self, name: str, election: AsyncElection) -> None:
        entry = self._services.get(name)
        if entry is None:
            return  # removed while other services were being processed
        service, created_revision = entry.row, entry.created_revision
        stored = self._rollouts.get(name)
        rollout = Rollout() if stored is None else stored.row
        now_ms = wall_ms()
        for number in sorted(releases_needed(service, rollout, now_ms)):
            await self._fetch(created_revision, release_key(name, number))
        hosts = self._hosts()

        def release_of(number: int) -> Release:
            return self._releases[created_revision, release_key(name, number)]

        serving, frozen = release_of(rollout.good or service.release).spec, self._registry.widespread
        updated = self.autoscaler.step(name, service, rollout, serving, hosts, now_ms, frozen=frozen)
        updated, runs = step(
            name, service, updated, release_of, hosts, now_ms, self._peers(name, release_of(service.release))
        )
        if updated == rollout and not runs:
            return
        rollouts = rollouts_of(self._client)
        compare = [
            services_of(self._client).unchanged(entry),  # start nothing for a service that has been removed
            txn.mod_revision(rollouts.key(name)) == (0 if stored is None else stored.revision),
        ]
        steps: list[txn.Step] = [] if updated == rollout else [rollouts.step(name, updated)]
        events = [*_events(name, rollout, updated), *scaling_events(name, service, rollout, updated)]
        if await self._write(election, compare, steps, runs, events):
            self._log(name, rollout, updated)

    def _peers(self, name: str, release: Release) -> dict[str, Deployment | None]:
        """The other services of its application, except those that were removed or have a newer release."""
        peers = {}
        for member, number in release.members.items():
            if member != name and member in self._services and self._services[member].row.release == number:
                deployments = self._rollout(member).deployments
                peers[member] = next((each for each in deployments if each.release == number), None)
        return peers

    async def _remove(self, name: str, election: AsyncElection) -> None:
        """Stop the instances of a removed service, then delete its last row."""
        self.autoscaler.forget(name)
        # Ignore a widespread outage here: nothing is moved, and a lost host has already stopped any `single` instance.
        done, runs = remove(name, {host: self._host_state(host) for host in sorted({*self._statuses, *self._runs})})
        if not done and not runs:
            return
        key = rollouts_of(self._client).key(name)
        compare = [~txn.exists(services_of(self._client).key(name)), txn.exists(key)]
        steps: list[txn.Step] = [txn.Delete(key)] if done else []
        events = [txn.Append(DEPLOYMENTS, {"type": "deployment.removed", "subject": name})] if done else []
        if await self._write(election, compare, steps, runs, events) and done:
            log.info("removed", service=name)

    async def _write(
        self,
        election: AsyncElection,
        compare: list[txn.Comparison],
        steps: list[txn.Step],
        runs: dict[str, HostRun],
        events: list[txn.Append],
    ) -> bool:
        """Writes what a step has changed, if the rows that it read are unchanged, and waits for the caches."""
        table = runs_of(self._client)
        compare = [election.guard, *compare]
        for host, run in sorted(runs.items())[:_HOSTS_AT_ONCE]:
            compare.append(
                txn.mod_revision(table.key(host)) == (self._runs[host].revision if host in self._runs else 0)
            )
            steps.append(table.step(host, run))
        result = await self._writer.write(compare, steps, events)
        if not result.succeeded:
            election.check()  # if still the leader, the caches were merely behind and will catch up
            return False
        while max(cache.revision for cache in (self._rollouts, self._runs)) < result.revision and not election.lost:
            self._changed.clear()
            if not await self._change(limits.FLEET_CONTROL_S):
                return True
        self._changed.set()
        return True

    async def _fetch(self, born: int, key: str) -> None:
        """Load a release into the cache. `born`: the revision that created its service."""
        if (born, key) not in self._releases:
            entry = await releases_of(self._client).get(key)
            if entry is None:
                raise NotFound(f"there is no release {key}")
            self._releases[born, key] = entry.row

    def _log(self, name: str, before: Rollout, now: Rollout) -> None:
        if now.deployments and now.deployments != before.deployments:
            latest = now.deployments[-1]
            log.info("deployment", service=name, release=latest.release, status=latest.status, reason=latest.reason)


def _events(name: str, before: Rollout, now: Rollout) -> list[txn.Append]:
    """An event for each status that a deployment has reached in this step."""
    stored, events = {each.release: each.status for each in before.deployments}, []
    for each in now.deployments:
        if (previous := stored.get(each.release)) is each.status:
            continue
        statuses = [each.status]
        # A rollback that has nothing to replace, as that of a canary, ends in the step in which it begins.
        if each is now.latest and (previous, each.status) == (DeploymentStatus.IN_PROGRESS, DeploymentStatus.FAILED):
            statuses.insert(0, DeploymentStatus.ROLLBACK)
        fields = {"subject": name, "release": str(each.release)}
        fields |= {"version": each.version or "none", "reason": each.reason or "none"}
        events += [txn.Append(DEPLOYMENTS, {"type": f"deployment.{status}", **fields}) for status in statuses]
    return events
