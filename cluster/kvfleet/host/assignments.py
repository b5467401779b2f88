"""A host's part in deployments: it watches its assignments, passes prepared releases to the runner, and reports.

1. A host runs only the services that its configuration file allows. It runs them only if the store authenticates
   writers, or if the whole store is on this machine.
2. Its assignments are saved on disk, so that an agent can start without the store. If the assignments in the store are
   missing or older than the saved ones, the store was restored from a backup; the host then keeps its instances
   running.
3. A host may run an instance of a `single` service only until another host could take it over. That time is counted
   from the last keepalive that the store has confirmed. After its lease has expired, the host must read its assignments
   again before it runs the instance.
"""

import asyncio
import re
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from kvfleet import limits
from kvfleet.build import installers
from kvfleet.deploy.applications import is_member
from kvfleet.deploy.log_streams import LogFollowers
from kvfleet.deploy.releases import (
    RUNS,
    Assigned,
    HostRun,
    HostStatus,
    TaskStatus,
    assignments_table,
    is_task_id,
    releases_table,
    statuses_table,
)
from kvfleet.deploy.remote_logs import LogResponder
from kvfleet.deploy.routes import route_metadata
from kvfleet.errors import InvalidSettings
from kvfleet.host.host_keys import HostKeys
from kvfleet.host.local_state import StateFile
from kvfleet.host.one_offs import OneOffJobs
from kvfleet.host.preparation import ReleasePreparer
from kvfleet.host.task_reports import TaskStatusBuilder
from kvfleet.process.program import Task
from kvfleet.process.runner import Assignment, Runner
from kvfleet.process.trust import check_store
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance, hosts_table
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, txn
from kvstore.client.tables import Cache, Entry, NotARow, Table
from kvstore.errors import Forbidden, KvError, LocalError
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_RETRY_AFTER_FORBIDDEN_S: Final = 30.0
_SINGLETON_STOP_MARGIN_S: Final = 2.0
_KEY_SHARING_INTERVAL_S: Final = 5.0
_DEPLOYED_INSTANCE_ID: Final = re.compile(r".+-\d+-\d+")  # SERVICE-RELEASE-N
_ID_CONFLICT_MESSAGE: Final = (
    "the agent's configuration file has an instance with this id; deploy again to get another id"
)
_RESTORED_STORE_MESSAGE: Final = (
    "the store is older than what this host runs, as after a restore; see 'kv deploy status'"
)


class AssignmentSync:
    """Keeps the runner in sync with this host's assignments in the store, between `start` and `stop`. The host's
    processes keep running after `stop`.
    """

    def __init__(
        self,
        client: AsyncClient,
        agent: Agent,
        runner: Runner,
        directory: Path,
        *,
        services: tuple[str, ...],
        labels: Mapping[str, str],
        user: str,
    ) -> None:
        """`services`: name patterns of the services that this host may run."""
        self.problem = ""
        """Why this host does not follow the store."""
        self.reporters: list[Callable[[HostStatus], HostStatus]] = []
        """Functions that add measurements to the host's status. If there is one, the host publishes a status even if
        it may run no services.
        """

        self._client = client
        self._agent = agent
        self._runner = runner
        self._wakeup = asyncio.Event()
        self._file = StateFile(directory)
        self._keys = HostKeys(client, agent.name, directory)
        self._status = HostStatus(services, dict(labels), installers.PYTHON)
        if services:
            self._status = msgspec.structs.replace(
                self._status, pythons=(*installers.python_interpreters(),), uv=installers.uv() is not None
            )

        self._preparer = ReleasePreparer(
            client,
            self._file,
            self._keys,
            host=agent.name,
            user=user,
            refusal=lambda name, release: self._status.refuses(agent.name, name, release),
            on_result=self._wakeup.set,
        )
        self._reports = TaskStatusBuilder(self._file, self._preparer, runner)
        self._one_offs = OneOffJobs(client, agent.name, self._file, self._preparer, self._wakeup.set)
        self._followers = LogFollowers()
        self._logs = LogResponder(client, self._wakeup.set, self._followers.on_request)

        # The prefix also matches hosts whose names begin with this one's; their rows are ignored.
        self._row_cache: Cache[HostRun] = Table(client, RUNS + agent.name, HostRun).cache()
        self._watching = False
        self._applied = False  # whether this process has accepted a row from the store yet
        self._restored = False  # whether the store's row is older than the saved one (rule 2)
        self._lease = 0  # the lease under which the row was last read
        self._keys_shared_at = 0.0
        self._published: tuple[int, HostStatus] | None = None  # the lease and the status of the last write

        # By instance id.
        self._local: dict[str, Assignment] = {}  # from the agent's configuration file
        self._id_conflicts: dict[str, Assigned] = {}  # assigned, but not run, because `_local` has the same id
        self._last_assignments: dict[str, Assignment] = {}  # what the runner was last given
        self._file_errors: dict[str, str] = {}  # why the instance's files cannot be written

        self._tasks = Tasks("assignments", essential=True)

    async def start(self, local: Mapping[str, Assignment]) -> None:
        """Load the saved assignments from disk, and start syncing. `local`: the instances that are defined in the
        agent's configuration file. Raises InvalidSettings if one of those has the same id as a deployed instance.
        """
        self._local = dict(local)
        if self._status.services:
            self._status = msgspec.structs.replace(self._status, public_key=self._keys.load())
        self._file.load()
        state = self._file.state

        for task_id in local:
            state.ending.pop(task_id, None)  # the id now belongs to the local instance
        if conflicting_ids := local.keys() & state.run.tasks.keys():
            task_id = conflicting_ids.pop()
            raise InvalidSettings(
                f"[service.{local[task_id].service_name}]: {task_id} is an instance of "
                f"{state.run.tasks[task_id].service_name}, which is deployed here; rename this service"
            )

        self._preparer.resume()
        self._agent.redact = self._redact
        await self._runner.start(self._runnable_assignments())
        self._row_cache.on_change(lambda _: self._wakeup.set())
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop following the store; the processes keep running. Idempotent."""
        await self._tasks.stop()
        await self._preparer.close()
        await self._row_cache.end()
        await self._keys.stop()
        await self._logs.stop()
        self._followers.close()
        await self._one_offs.stop()

    async def check_store(self) -> None:
        """Check that the store can be trusted to assign code to this host. Raises LocalError unless the store
        authenticates writers, or runs entirely on this machine.
        """
        await check_store(self._client)

    def task_in_release(self, service: str, command: str | Sequence[str]) -> Task | None:
        """Build a task that runs `command` in the serving release of a service. Returns None if this host does not have
        that release. Raises BadRequest, OSError.
        """
        # Take the oldest prepared release: a newer one is still being deployed, and may fail.
        oldest_first = sorted(self._file.state.run.tasks.values(), key=lambda assigned: assigned.release)
        for assigned in oldest_first:
            if assigned.service_name == service and self._is_prepared(assigned):
                return self._preparer.command_task(assigned.key, command)
        return None

    def _is_prepared(self, assigned: Assigned) -> bool:
        """Whether the preparation of an instance's release has ended without an error."""
        return self._preparer.results.get(assigned.key) == ""

    def _redact(self, instance: ServiceInstance, problem: str) -> str:
        state = self._file.state
        assigned = state.run.tasks.get(instance.id) or state.ending.get(instance.id)
        return problem if assigned is None else self._preparer.output.check_problem(assigned.key, instance.id, problem)

    async def _run(self) -> None:
        while True:
            self._wakeup.clear()
            pull_error = await self._run_and_catch_error(self._pull_assignments)
            apply_error = await self._run_and_catch_error(self._apply_assignments)  # with or without the store
            publish_error = "" if pull_error else await self._run_and_catch_error(self._publish_status)

            problem = pull_error or apply_error or publish_error
            if not problem and self._restored:
                problem = _RESTORED_STORE_MESSAGE
            if problem and problem != self.problem:
                log.warning("deployments", problem=problem)
            self.problem = problem

            with suppress(TimeoutError):
                async with asyncio.timeout(limits.FLEET_RECONCILE_S):
                    await self._wakeup.wait()

    async def _run_and_catch_error(self, work: Callable[[], Coroutine[Any, Any, None]]) -> str:
        """Run `work`; return the reason if it fails, else ""."""
        try:
            await work()
        except (KvError, LocalError, OSError) as error:
            return str(error) or type(error).__name__
        except Exception as error:
            problem = f"internal error in the agent: {type(error).__name__}"
            if problem != self.problem:
                log.exception("internal error")
            return problem
        return ""

    # -- from the store

    async def _pull_assignments(self) -> None:
        if not self._status.services:
            return

        state = self._file.state
        if not self._watching:
            await self.check_store()
            await self._keys.start_watching()
            await self._logs.start_watching()
            await self._one_offs.start_watching()
            await self._row_cache.begin()
            # The saved revision may be from another store, whose revisions were higher.
            state.revision = min(state.revision, self._row_cache.revision)
            self._watching = True

        entry = self._row_cache.get("")  # the cache's prefix is the whole key of this host's row
        lease = self._agent.lease
        if not lease or self._agent.name_conflict:
            return  # the row may be that of another agent with this name
        seems_newly_restored = _revision_or_zero(entry) < state.revision and not self._restored
        if lease != self._lease or seems_newly_restored:
            # Read from the store, because the cache may be behind.
            entry = await assignments_table(self._client).get(self._agent.name)
            if _revision_or_zero(entry) < state.revision:
                self._restored = True
                self._published = None  # the status in the store is as old as the row

        # After a start, the saved revision is accepted once more. From then on, only newer ones are.
        min_revision = state.revision + 1 if self._applied else state.revision
        if entry is not None and entry.revision >= min_revision:
            await self._accept_assignments(entry)
        self._lease = lease

    async def _accept_assignments(self, entry: Entry[HostRun]) -> None:
        """Make the assignments in `entry`, which was read from the store, this host's current ones, and save them."""
        state = self._file.state
        row = entry.row
        await self._fetch_releases({*row.prepare, *row.jobs, *(task.key for task in row.tasks.values())})

        # The ids are validated, because each becomes the name of a directory on this host.
        tasks = {
            task_id: task
            for task_id, task in row.tasks.items()
            if task.key in state.releases and is_task_id(task_id, task)
        }
        self._id_conflicts = {task_id: task for task_id, task in tasks.items() if task_id in self._local}
        tasks = {task_id: task for task_id, task in tasks.items() if task_id not in self._local}

        previous_tasks = state.ending | state.run.tasks
        state.ending = {task_id: task for task_id, task in previous_tasks.items() if task_id not in tasks}
        state.run = HostRun(
            tasks,
            prepare=tuple(key for key in row.prepare if key in state.releases),
            jobs=tuple(key for key in row.jobs if key in state.releases),
        )

        state.revision = entry.revision
        state.prune()
        self._applied = True
        self._restored = False
        with suppress(OSError):  # `_apply_assignments` tries again, and reports it
            await self._file.save()

    async def _fetch_releases(self, keys: set[str]) -> None:
        """Fetch the releases with these `keys`, unless the cached copies are still current. A cached release can be
        outdated: a service that was removed and deployed again has different releases under the same numbers.
        """
        table = releases_table(self._client)
        state = self._file.state
        missing = sorted(keys - state.releases.keys())
        stale = await self._possibly_stale_releases(sorted(keys & state.releases.keys()))

        for key in missing + stale:
            entry = None
            with suppress(NotARow):
                entry = await table.get(key)
            if entry is None:
                if key not in state.releases:
                    log.warning("there is no such release", release=key)
                continue
            if not await is_member(self._client, key, entry.row):
                log.warning("release is not part of the application that it names", release=key, app=entry.row.app)
                continue

            if key in state.releases and not entry.row.is_same(state.releases[key]):
                self._preparer.discard(key)
            state.releases[key] = entry.row
            state.revisions[key] = entry.revision

    async def _possibly_stale_releases(self, keys: list[str]) -> list[str]:
        """Compare cached releases with the store, in batches. Returns all keys of each batch in which one differs."""
        table = releases_table(self._client)
        state = self._file.state
        stale: list[str] = []
        for start in range(0, len(keys), store_limits.TXN_OPS_MAX):
            batch = keys[start : start + store_limits.TXN_OPS_MAX]
            unchanged = [txn.mod_revision(table.key(key)) == state.revisions.get(key, 0) for key in batch]
            if not (await self._client.txn(unchanged)).succeeded:
                stale += batch
        return stale

    # -- on this host

    async def _apply_assignments(self) -> None:
        """Start preparing the assigned releases, and pass the instances whose release is prepared to the runner."""
        self._preparer.update()
        self._runner.set_desired(self._runnable_assignments())
        await self._one_offs.update()
        await self._preparer.remove_unused()
        if self._file.dirty:
            await self._file.save()

    def _singleton_deadline_s(self) -> float:
        """The time (on CLOCK_BOOTTIME) until which this host may run instances of services with `single` set. It is
        just before another host could take them over. Returns 0 if the host has not yet read its assignments under its
        current lease.
        """
        if not self._lease or self._lease != self._agent.lease:
            return 0.0
        return self._agent.alive_until_boot_s + limits.FLEET_HOST_LOST_S - _SINGLETON_STOP_MARGIN_S

    def _runnable_assignments(self) -> dict[str, Assignment]:
        """The runner's assignments for all instances that can run now, by instance id. Also extends the leases of
        `single` instances.
        """
        state = self._file.state
        deadline_s = self._singleton_deadline_s()
        # The shim stops a `single` instance up to FLEET_LEASE_S (its `stop_s`) before the deadline.
        may_start = deadline_s > _boottime_s() + limits.FLEET_LEASE_S

        runnable = dict(self._local)
        file_errors = {}
        for task_id, assigned in state.run.tasks.items():
            if not self._is_prepared(assigned):
                continue
            single = state.releases[assigned.key].spec.single
            if single and not may_start and not self._runner.is_running(task_id):
                continue
            try:
                if single and deadline_s > _boottime_s():
                    self._runner.supervisor.set_lease_deadline(task_id, deadline_s)
                runnable[task_id] = self._runner_assignment(task_id, assigned)
            except OSError as error:  # its files cannot be written; if it runs already, it continues unchanged
                file_errors[task_id] = str(error)
                if task_id in self._last_assignments:
                    runnable[task_id] = self._last_assignments[task_id]
        self._last_assignments = runnable
        self._file_errors = file_errors
        return runnable

    def _runner_assignment(self, task_id: str, assigned: Assigned) -> Assignment:
        release = self._file.state.releases[assigned.key]
        spec = release.spec
        metadata = {"release": str(assigned.release), "version": release.version}
        metadata |= route_metadata(spec)
        return Assignment(
            assigned.service_name,
            self._preparer.program(assigned.key, task_id),
            spec.port,
            spec.wanted_check,
            spec.tags,
            spec.weight,
            spec.metadata | metadata,
            spec.drain_s,
            self._preparer.bin_dir(assigned.key),
            assigned.key,
            spec.single,
            exact_port=spec.exact_port,
            extra_ports=spec.ports,
        )

    # -- to the store

    async def _publish_status(self) -> None:
        status = await self._current_status()
        for add_report in self.reporters:
            status = add_report(status)

        # The status is written again under each new lease, because the row may be missing by then.
        lease_and_status = (self._agent.lease, status)
        has_status = status.services or self.reporters
        if lease_and_status == self._published or not self._agent.lease or not has_status:
            return

        table = statuses_table(self._client)
        holds_lease = txn.lease(hosts_table(self._client).key(self._agent.name)) == self._agent.lease
        try:
            if (await self._client.txn([holds_lease], [table.step(self._agent.name, status)])).succeeded:
                self._published = lease_and_status
        except Forbidden:
            # Before 0.7 a HAProxy-only host did not need this permission. Avoid flooding the audit log.
            if not status.services:
                await asyncio.sleep(_RETRY_AFTER_FORBIDDEN_S)
            raise

    async def _current_status(self) -> HostStatus:
        await self._clean_up_stopped_tasks()
        await self._share_service_keys()

        state = self._file.state
        processes = self._runner.tasks()
        deployed = state.run.tasks | state.ending
        tasks = {}
        for task_id, assigned in deployed.items():
            process, instance = processes.get(task_id, (None, None))
            tasks[task_id] = self._reports.status(
                task_id, assigned, process, instance, self._file_errors.get(task_id, "")
            )
        for task_id, assigned in self._id_conflicts.items():
            tasks[task_id] = TaskStatus(
                assigned.service_name, assigned.release, failed=True, problem=_ID_CONFLICT_MESSAGE
            )

        task_dir = self._runner.supervisor.task_dir
        responses = self._logs.responses(deployed, task_dir, self._preparer.output.withheld)
        other_ids = {*self._local, *(instance.id for instance in self._agent.instances)} - deployed.keys()
        taken_ids = sorted(instance_id for instance_id in other_ids if _DEPLOYED_INSTANCE_ID.fullmatch(instance_id))
        return msgspec.structs.replace(
            self._status,
            prepared=dict(self._preparer.results),
            tasks=tasks,
            taken=tuple(taken_ids),
            said=responses | self._followers.batches(deployed, task_dir),
            heard=state.revision,
            jobs=self._one_offs.statuses(),
        )

    async def _clean_up_stopped_tasks(self) -> None:
        state = self._file.state
        if ended := [task_id for task_id in state.ending if not self._runner.is_running(task_id)]:
            for task_id in ended:
                del state.ending[task_id]
                self._reports.forget(task_id)
                await self._preparer.remove_settings_files(task_id)
            state.prune()
            with suppress(OSError):  # `_apply_assignments` tries again, and reports it
                await self._file.save()

    async def _share_service_keys(self) -> None:
        """Every few seconds, update the service keys in the status: those held here, and those for other hosts."""
        now = asyncio.get_running_loop().time()
        if now < self._keys_shared_at + _KEY_SHARING_INTERVAL_S:
            return
        self._keys_shared_at = now

        owners_in_use = {self._file.state.owner(key) for key in self._file.state.releases}
        self._keys.forget_removed_services(owners_in_use)
        handed = dict(await self._keys.seal_for_new_readers())
        self._status = msgspec.structs.replace(self._status, service_keys=self._keys.public_service_keys, handed=handed)


def _revision_or_zero(entry: Entry[HostRun] | None) -> int:
    return 0 if entry is None else entry.revision


def _boottime_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)
