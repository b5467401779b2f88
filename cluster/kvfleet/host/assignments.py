"""A host's part in deployments: it watches its assignments, passes prepared releases to the runner, and reports.

1. A host runs only services that its own file allows, and only for a store that authenticates writers, unless the whole
   store is on this machine.
2. Its assignments are saved on disk, so that an agent can start without the store. A row that is missing or older than
   the saved one comes from a restored backup, and stops nothing.
3. It may run an instance of a `single` service only until another host could take it over, counted from the last
   keepalive that the store has confirmed. After a pause it must first read its row again.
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
    is_task_id,
    releases_of,
    runs_of,
    statuses_of,
)
from kvfleet.deploy.remote_logs import LogAnswers
from kvfleet.deploy.routes import route_metadata
from kvfleet.errors import WrongSettings
from kvfleet.host.host_keys import HostKeys
from kvfleet.host.local_state import StateFile
from kvfleet.host.one_offs import OneOffs
from kvfleet.host.preparation import Preparer
from kvfleet.host.task_reports import TaskReports
from kvfleet.process.program import Task
from kvfleet.process.runner import Assignment, Runner
from kvfleet.process.trust import check_store
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance, hosts_of
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, txn
from kvstore.client.tables import Cache, Entry, NotARow, Table
from kvstore.errors import Forbidden, KvError, LocalError

log = structlog.get_logger("kvfleet")

_FORBIDDEN_RETRY_S: Final = 30.0
_SINGLE_MARGIN_S: Final = 2.0
_HAND_ON_S: Final = 5.0
_DEPLOYED_ID: Final = re.compile(r".+-\d+-\d+")
_TAKEN: Final = "the host's own file has an instance with this id; deploy it again, and it gets another one"
_RESTORED: Final = "the store is older than what this host runs, as after a restore; see 'kv deploy status'"


class Assignments:
    """Runs between `begin` and `end`; the host's processes continue afterwards."""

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
        """`services`: patterns of the names that this host may run."""
        self.problem = ""
        """Why this host does not follow the store."""
        self.reporters: list[Callable[[HostStatus], HostStatus]] = []
        """Each adds its measurements to the host's status. With one, a host that runs no services has a status, too."""
        self._client = client
        self._agent = agent
        self._runner = runner
        self._awake = asyncio.Event()
        self._file = StateFile(directory)
        self._keys = HostKeys(client, agent.name, directory)
        self._status = HostStatus(services, dict(labels), installers.PYTHON)
        if services:
            self._status = msgspec.structs.replace(
                self._status, pythons=(*installers.pythons(),), uv=installers.uv() is not None
            )
        self._preparer = Preparer(
            client,
            self._file,
            self._keys,
            user=user,
            refusal=lambda name, release: self._status.refuses(agent.name, name, release),
            on_result=self._awake.set,
        )
        self._reports = TaskReports(self._file, self._preparer, runner)
        self._one_offs = OneOffs(client, agent.name, self._file, self._preparer, self._awake.set)
        self._followers = LogFollowers()
        self._logs = LogAnswers(client, self._awake.set, self._followers.on_request)
        # The prefix also matches hosts whose names begin with this one's; their rows are ignored.
        self._row: Cache[HostRun] = Table(client, RUNS + agent.name, HostRun).cache()
        self._followed = self._applied = self._restored = False
        self._lease = 0  # the lease under which the row was last read
        self._handed_at = 0.0
        self._published: tuple[int, HostStatus] | None = None
        self._local: dict[str, Assignment] = {}
        self._refused: dict[str, Assigned] = {}
        self._passed: dict[str, Assignment] = {}
        self._unwritten: dict[str, str] = {}
        self._running: asyncio.Task[None] | None = None

    async def begin(self, local: Mapping[str, Assignment]) -> None:
        """Resume from the state on disk. `local`: the instances in the host's own file. Raises WrongSettings if a
        deployed instance has the id of one of them.
        """
        self._local = dict(local)
        if self._status.services:
            self._status = msgspec.structs.replace(self._status, public_key=self._keys.begin())
        self._file.load()
        state = self._file.state
        for task_id in local:
            state.ending.pop(task_id, None)
        for task_id in local.keys() & state.run.tasks.keys():
            raise WrongSettings(
                f"[service.{local[task_id].service_name}]: {task_id} is an instance of "
                f"{state.run.tasks[task_id].service_name}, which is deployed here; give yours another name"
            )
        self._preparer.resume()
        self._agent.redact = self._redact
        await self._runner.begin(self._wanted())
        self._row.on_change(lambda _: self._awake.set())
        self._running = asyncio.create_task(self._run())

    async def end(self) -> None:
        """Stop following the store; the processes keep running. Idempotent."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
        await self._preparer.close()
        await self._row.end()
        await self._keys.end()
        await self._logs.end()
        self._followers.close()
        await self._one_offs.end()

    async def check_store(self) -> None:
        """Raises LocalError unless the store authenticates writers, or runs entirely on this machine."""
        await check_store(self._client)

    def task_in_release(self, service: str, command: str | Sequence[str]) -> Task | None:
        """A task that runs `command` in this host's serving release of a service; None if it has none. Raises
        BadRequest, OSError.
        """
        keys = [
            each.key
            for each in sorted(self._file.state.run.tasks.values(), key=lambda each: each.release)
            if each.service_name == service
        ]
        # The oldest: a newer one is still being deployed, and may fail.
        key = next((key for key in keys if self._preparer.results.get(key) == ""), None)
        return None if key is None else self._preparer.task(key, command)

    def _redact(self, instance: ServiceInstance, problem: str) -> str:
        state = self._file.state
        assigned = state.run.tasks.get(instance.id) or state.ending.get(instance.id)
        return problem if assigned is None else self._preparer.redact(assigned.key, problem)

    async def _run(self) -> None:
        while True:
            self._awake.clear()
            receiving = await self._attempt(self._receive)
            applying = await self._attempt(self._apply)  # with or without the store
            reporting = "" if receiving else await self._attempt(self._report)
            problem = receiving or applying or reporting or (_RESTORED if self._restored else "")
            if problem and problem != self.problem:
                log.warning("deployments", problem=problem)
            self.problem = problem
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.FLEET_LOOK_S):
                    await self._awake.wait()

    async def _attempt(self, work: Callable[[], Coroutine[Any, Any, None]]) -> str:
        """Run `work`; return the reason if it fails, else ""."""
        try:
            await work()
        except (KvError, LocalError, OSError) as error:
            return str(error) or type(error).__name__
        except Exception as fault:
            problem = f"a fault of the agent: {type(fault).__name__}"
            if problem != self.problem:
                log.exception("fault")
            return problem
        return ""

    # -- from the store

    async def _receive(self) -> None:
        if not self._status.services:
            return
        state = self._file.state
        if not self._followed:
            await self.check_store()
            await self._keys.follow()
            await self._logs.follow()
            await self._one_offs.follow()
            await self._row.begin()
            state.revision = min(state.revision, self._row.revision)  # it may be another store, with lower revisions
            self._followed = True
        entry, lease = self._row.get(""), self._agent.lease
        if not lease or self._agent.name_conflict:
            return  # the row may be that of another agent with this name
        if lease != self._lease or (_revision(entry) < state.revision and not self._restored):
            entry = await runs_of(self._client).get(self._agent.name)  # read from the store: the cache may be behind
            if _revision(entry) < state.revision:
                self._restored, self._published = True, None  # the status in the store is as old as the row
        if entry is not None and entry.revision >= state.revision + self._applied:
            await self._accept(entry)
        self._lease = lease

    async def _accept(self, entry: Entry[HostRun]) -> None:
        """Adopt a row as this host's assignments."""
        state, row = self._file.state, entry.row
        await self._fetch({*row.prepare, *row.jobs, *(each.key for each in row.tasks.values())})
        # An id is the name of a directory on this host.
        tasks = {key: each for key, each in row.tasks.items() if each.key in state.releases and is_task_id(key, each)}
        self._refused = {task_id: tasks.pop(task_id) for task_id in [*tasks] if task_id in self._local}
        state.ending = {key: each for key, each in (state.ending | state.run.tasks).items() if key not in tasks}
        state.run = HostRun(
            tasks, *(tuple(key for key in keys if key in state.releases) for keys in (row.prepare, row.jobs))
        )
        state.revision = entry.revision
        state.prune()
        self._applied, self._restored = True, False
        with suppress(OSError):  # `_apply` tries again, and reports it
            await self._file.save()

    async def _fetch(self, keys: set[str]) -> None:
        """Fetch the releases under `keys`, unless they are unchanged: a service that was removed and deployed again has
        different releases under the same numbers.
        """
        table, state = releases_of(self._client), self._file.state
        stale, known = sorted(keys - state.releases.keys()), sorted(keys & state.releases.keys())
        for batch in (
            known[at : at + store_limits.TXN_OPS_MAX] for at in range(0, len(known), store_limits.TXN_OPS_MAX)
        ):
            unchanged = [txn.mod_revision(table.key(key)) == state.revisions.get(key, 0) for key in batch]
            if not (await self._client.txn(unchanged)).succeeded:
                stale += batch
        for key in stale:
            entry = None
            with suppress(NotARow):
                entry = await table.get(key)
            if entry is None:
                if key not in state.releases:
                    log.warning("there is no such release", release=key)
                continue
            if not await is_member(self._client, key, entry.row):
                log.warning("release is no part of the application that it names", release=key, app=entry.row.app)
                continue
            if key in state.releases and not entry.row.is_same(state.releases[key]):
                self._preparer.discard(key)
            state.releases[key], state.revisions[key] = entry.row, entry.revision

    # -- on this host

    async def _apply(self) -> None:
        """Prepares releases, and passes the instances of prepared ones to the runner."""
        state = self._file.state
        self._preparer.update()
        for task_id, each in state.run.tasks.items():
            if state.releases[each.key].spec.single and self._allowed_until() > _boot_s():
                self._runner.supervisor.allow_until(task_id, self._allowed_until())
        self._runner.want(self._wanted())
        await self._one_offs.update()
        await self._preparer.remove_unused()
        if self._file.dirty:
            await self._file.save()

    def _allowed_until(self) -> float:
        """The time, on CLOCK_BOOTTIME, until which `single` instances may run: just before another host could take
        over. 0 until the row has been read under the current lease.
        """
        current = self._lease and self._lease == self._agent.lease
        return self._agent.alive_until_boot_s + limits.FLEET_LOST_S - _SINGLE_MARGIN_S if current else 0.0

    def _wanted(self) -> dict[str, Assignment]:
        """Every instance that can run now."""
        state, may_begin = self._file.state, self._allowed_until() > _boot_s() + limits.FLEET_LEASE_S
        wanted, unwritten = dict(self._local), dict[str, str]()
        for task_id, each in state.run.tasks.items():
            if self._preparer.results.get(each.key) != "":
                continue
            if state.releases[each.key].spec.single and not may_begin and not self._runner.runs(task_id):
                continue
            try:
                wanted[task_id] = self._assignment(task_id, each)
            except OSError as error:  # its files cannot be written; if it runs already, it continues unchanged
                unwritten[task_id] = str(error)
                if task_id in self._passed:
                    wanted[task_id] = self._passed[task_id]
        self._passed, self._unwritten = wanted, unwritten
        return wanted

    def _assignment(self, task_id: str, assigned: Assigned) -> Assignment:
        release = self._file.state.releases[assigned.key]
        spec, metadata = release.spec, {"release": str(assigned.release), "version": release.version}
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
            self._preparer.commands(assigned.key),
            assigned.key,
            spec.single,
            exact_port=spec.exact_port,
            extra_ports=spec.ports,
        )

    # -- to the store

    async def _report(self) -> None:
        status = await self._current_status()
        for add_report in self.reporters:
            status = add_report(status)
        published = self._agent.lease, status  # with another lease the row may be missing
        if published == self._published or not self._agent.lease or not (status.services or self.reporters):
            return
        table = statuses_of(self._client)
        holds_lease = txn.lease(hosts_of(self._client).key(self._agent.name)) == self._agent.lease
        try:
            if (await self._client.txn([holds_lease], [table.step(self._agent.name, status)])).succeeded:
                self._published = published
        except Forbidden:
            if (
                not status.services
            ):  # before 0.7 a HAProxy-only host did not need this permission: avoid flooding the audit log
                await asyncio.sleep(_FORBIDDEN_RETRY_S)
            raise

    async def _current_status(self) -> HostStatus:
        await self._forget_ended()
        await self._hand_on_keys()
        state, processes = self._file.state, self._runner.tasks()
        known = state.run.tasks | state.ending
        tasks = {}
        for task_id, each in known.items():
            process, instance = processes.get(task_id, (None, None))
            tasks[task_id] = self._reports.status(task_id, each, process, instance, self._unwritten.get(task_id, ""))
        for task_id, each in self._refused.items():
            tasks[task_id] = TaskStatus(each.service_name, each.release, failed=True, problem=_TAKEN)
        home = self._runner.supervisor.home
        others = {*self._local, *(each.id for each in self._agent.instances)} - known.keys()
        return msgspec.structs.replace(
            self._status,
            prepared=dict(self._preparer.results),
            tasks=tasks,
            taken=tuple(sorted(each for each in others if _DEPLOYED_ID.fullmatch(each))),
            said=self._logs.answer(known, home) | self._followers.batches(known, home),
            heard=state.revision,
            jobs=self._one_offs.statuses(),
        )

    async def _forget_ended(self) -> None:
        state = self._file.state
        if ended := [task_id for task_id in state.ending if not self._runner.runs(task_id)]:
            for task_id in ended:
                del state.ending[task_id]
                self._reports.forget(task_id)
                await self._preparer.remove_files(task_id)
            state.prune()
            with suppress(OSError):  # `_apply` tries again, and reports it
                await self._file.save()

    async def _hand_on_keys(self) -> None:
        if (now := asyncio.get_running_loop().time()) >= self._handed_at + _HAND_ON_S:
            self._handed_at = now
            self._keys.forget_removed({self._file.state.owner(key) for key in self._file.state.releases})
            handed = dict(await self._keys.hand_on())
            self._status = msgspec.structs.replace(self._status, service_keys=self._keys.held, handed=handed)


def _revision(entry: Entry[HostRun] | None) -> int:
    return 0 if entry is None else entry.revision


def _boot_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)
