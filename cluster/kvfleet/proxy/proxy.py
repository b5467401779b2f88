"""Keeps this host's HAProxy in sync with the service registry.

1. Instances are added and removed without reloading HAProxy. A reload is needed only when routes or certificates
   change, or when a backend needs more server slots.
2. The file on disk is kept current, so that HAProxy can restart from it, even without an agent or a store. While it
   cannot be written, servers are still updated, and only the changes that need a reload wait.
3. The results of HAProxy's own health checks are added to the host's status (`report`), because a deployment waits
   until its instances pass them.
4. A canary or blue-green release with too high an error rate loses its traffic at once, even if the store is
   unreachable.
5. Requests that wait for a frozen host are ended (`kvfleet.proxy.frozen_servers`).
"""

import asyncio
import os
import pwd
import signal
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import structlog

from kvfleet import limits
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.deploy.releases import HostStatus
from kvfleet.deploy.reports import ProxyStatus
from kvfleet.deploy.traffic import CanaryAnalyzer, release_number
from kvfleet.process.program import Program
from kvfleet.process.runner import Assignment, Runner
from kvfleet.proxy.backends import (
    BackendMembers,
    Resolver,
    backend_members,
    caller_tokens,
    common_health_check,
    current_route,
    with_traffic_weights,
)
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.frozen_servers import FrozenServers
from kvfleet.proxy.haproxy import ProxyUnavailable, RuntimeApi, Slot, Stats, find_executable, worker_user
from kvfleet.proxy.haproxy_config import (
    BACKEND_SLOTS_MIN,
    CHECK_INTERVAL_S,
    Backend,
    Frontend,
    Server,
    fill_slots,
    parse_server_slots,
    render_config,
    slot_commands,
    slot_names,
    structure_digest,
)
from kvfleet.proxy.request_counts import RequestCounts
from kvfleet.proxy.request_durations import RequestDurations
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.rows import Check, ServiceInstance
from kvstore.errors import LocalError
from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

HAPROXY_TASK_ID: Final = "haproxy-1"
_MISSING_SERVER_GRACE_S: Final = 3.0
_STARTUP_GRACE_S: Final = 5.0
_POLL_S: Final = 0.1
_RETRY_S: Final = 0.5
_RELOAD_ATTEMPTS_MAX: Final = 10
_FIRST_CHECK_DUE_S: Final = 1.2 * CHECK_INTERVAL_S  # one interval, with a margin


class _SlotState(NamedTuple):
    """The instance in a server slot, and since when it has been there. `check`: "" if its last health check passed, the
    reason if it failed, or None before the first result.
    """

    instance_id: str
    since_s: float
    check: str | None = None


class HealthCheckResults:
    """The results of HAProxy's health checks for the instance in each server slot. When a slot gets a new instance,
    HAProxy reports the previous instance's result until its next check. So results are ignored until that check is due.
    """

    def __init__(self) -> None:
        self._slots: dict[Slot, _SlotState] = {}

    def set_instances(self, instances: Mapping[Slot, ServiceInstance], now_s: float) -> None:
        """Record which instance now gets the requests of each server slot."""
        before = self._slots
        self._slots = {}
        for slot, instance in instances.items():
            stays = slot in before and before[slot].instance_id == instance.id
            self._slots[slot] = before[slot] if stays else _SlotState(instance.id, now_s)

    def observe(self, stats: Iterable[Stats], now_s: float) -> None:
        """Record the check results in `stats`, which were requested from HAProxy at `now_s`."""
        for row in stats:
            state = self._slots.get((row.backend, row.server))
            if state is not None and row.check is not None and now_s - state.since_s > _FIRST_CHECK_DUE_S:
                self._slots[row.backend, row.server] = state._replace(check=row.check)

    def status(self) -> ProxyStatus:
        """The health check results, by instance, for the host's status."""
        up = sorted({state.instance_id for state in self._slots.values() if state.check == ""})
        failures = {state.instance_id: state.check for state in self._slots.values() if state.check}
        return ProxyStatus(tuple(up), failures)


class Proxy:
    """Keeps the configuration of this host's HAProxy up to date between `start` and `stop`. HAProxy itself runs as a
    task of the runner.
    """

    def __init__(
        self,
        agent: Agent,
        runner: Runner,
        directory: Path,
        frontend: Frontend,
        deployed: DeployedServices,
        certificates: Certificates,
    ) -> None:
        """Raises ProxyUnavailable if HAProxy is not installed."""
        self.problem = ""
        self.reloads = 0
        self.failures = 0
        self.requests = RequestCounts()
        self.durations = RequestDurations(self.requests.routes)

        self._agent = agent
        self._registry = agent.registry
        self._runner = runner
        self._directory = directory.absolute()
        self._file = self._directory / "haproxy.cfg"
        self._api = RuntimeApi(self._directory)
        self._deployed = deployed
        self._certificates = certificates
        self._program = find_executable()
        self._frontend = frontend._replace(user=worker_user() if os.geteuid() == 0 else "")

        self._text = self._file.read_text() if exists(self._file) else ""  # the configuration that is on disk
        self._slots = parse_server_slots(self._text)
        self._loaded_digest = ""  # the `structure_digest` that HAProxy was last seen to run
        self._write_error = ""  # why the file on disk is outdated (rule 2)

        self._resolver = Resolver()
        self._check_results = HealthCheckResults()
        self._frozen = FrozenServers()
        self._analyzer = CanaryAnalyzer()
        self._releases: dict[Slot, int] = {}  # the release number of the instance in each slot
        self._missing_since: dict[tuple[str, str, int], float] = {}  # by backend, host and port; see `_assign_slots`
        self._tasks = Tasks("proxy", essential=True)

    def assignment(self) -> Assignment:
        """The assignment that tells the runner to run HAProxy. Writes an initial configuration file if there is
        none.
        """
        if not self._text:
            self._write_config(self._render_config(backends=(), slots={}))

        program = Program(
            command=(self._program, "-W", "-db", "-f", str(self._file)),  # master-worker mode, in the foreground
            user=pwd.getpwuid(os.geteuid()).pw_name,
            directory=str(self._directory),
        )
        listen = self._frontend.listen or self._frontend.listen_tls
        assert listen is not None
        host = "" if listen.host in ("0.0.0.0", "::") else listen.host
        return Assignment("haproxy", program, listen.port, Check(tcp=True), host=host)

    def report(self, status: HostStatus) -> HostStatus:
        """Return the host's status with HAProxy's check results and canary reports. They are omitted if HAProxy is not
        running: it then handles no requests, and must not delay deployments.
        """
        is_running = self._runner.supervisor.status(HAPROXY_TASK_ID).state == "running"
        proxy_status = msgspec.structs.replace(self._check_results.status(), trials=self._analyzer.trials())
        problems = {"configuring HAProxy": self._write_error} if self._write_error else {}
        return msgspec.structs.replace(
            status, proxy=proxy_status if is_running else None, problems=status.problems | problems
        )

    async def start(self) -> None:
        """Start following the registry."""
        self.durations.listen(self._directory, self._frontend.user)
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop following the registry; HAProxy keeps running. Idempotent."""
        await self._tasks.stop()
        self.durations.close()
        await self._resolver.close()

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        full_sync = True  # the previous agent may have written the file, and not updated HAProxy
        applied_inputs = (0, 0, 0)  # the change counters (`inputs`) at the last update
        update_at = 0.0  # an update is due even without a change, to free the slots of missing servers
        while True:
            # The file on disk stays as it is until the agent has current data.
            awaits_deployed_services = self._agent.has_registry and not self._deployed.loaded
            if not self._agent.is_registry_current or awaits_deployed_services:
                await asyncio.sleep(_POLL_S)
                continue

            registry_index = self._registry.index
            inputs = (registry_index, self._resolver.changes, self._deployed.changes)
            try:
                if full_sync or inputs != applied_inputs or clock() >= update_at:
                    await self._update(full_sync)
                    applied_inputs = inputs
                    update_at = clock() + _MISSING_SERVER_GRACE_S
                await self._poll_stats()
                full_sync = False
                self.problem = self._write_error
            except (LocalError, OSError) as error:
                full_sync = True
                if self._is_starting():
                    await asyncio.sleep(_POLL_S)
                else:
                    self._record_failure(str(error))
                    await asyncio.sleep(_RETRY_S)
                continue
            except Exception as error:  # HAProxy must not be left with old servers for ever
                full_sync = True
                problem = f"internal error in the agent: {type(error).__name__}"
                if problem != self.problem:
                    log.exception("internal error")
                self._record_failure(problem)
                await asyncio.sleep(_RETRY_S)
                continue
            await self._registry.wait("", registry_index, limits.FLEET_PROXY_POLL_S)  # "" stands for any service

    def _record_failure(self, problem: str) -> None:
        """Count a failed update, and log its `problem`."""
        self.failures += 1
        self.requests.current = {}
        if self.problem != problem:
            log.warning("haproxy", problem=problem)
        self.problem = problem

    def _is_starting(self) -> bool:
        """Whether HAProxy is being started for the first time."""
        status = self._runner.supervisor.status(HAPROXY_TASK_ID)
        is_past_startup = status.state == "running" and wall_ms() - status.since_ms >= 1000 * _STARTUP_GRACE_S
        return HAPROXY_TASK_ID not in self._runner.problems and not status.exits and not is_past_startup

    async def _poll_stats(self) -> None:
        now = asyncio.get_running_loop().time()
        worker, stats, refusals = await self._api.stats()
        self._check_results.observe(stats, now)

        for backend, server in self._frozen.observe(stats, self._registry.silent):
            log.warning("ending the requests of a frozen instance", service=backend)
            await self._api.execute([f"shutdown sessions server {backend}/{server}"])

        tallies = self.requests.observe(worker, stats, refusals)
        handled = [
            (backend, self._releases[backend, server], tally)
            for (backend, server), tally in tallies.items()
            if (backend, server) in self._releases
        ]
        has_rejected_release = self._analyzer.observe(handled, now)
        if has_rejected_release:  # rule 4
            await self._update(full_sync=False)

    async def _update(self, full_sync: bool) -> None:
        """Bring HAProxy in line with the registry. `full_sync`: send every server slot, not only the changed ones."""
        backends: list[Backend] = []
        slots: dict[str, list[Server]] = {}
        instances: dict[Slot, ServiceInstance] = {}
        hosts: dict[Slot, str] = {}

        deployed = self._deployed.services
        self._analyzer.update_traffic(
            {name: deployment.traffic for name, deployment in deployed.items()}, asyncio.get_running_loop().time()
        )

        for name in sorted({*self._registry.names(), *deployed}):
            service = self._registry.service(name)
            if (route := current_route(service, deployed.get(name))) is None:
                continue

            self.requests.routes[name] = route.label
            members = backend_members(service, route, self._resolver.resolve)
            members = with_traffic_weights(members, self._analyzer.traffic(name), route)
            # A backend without members takes its health check from the instances that are registered.
            checked_instances = members.values() or [registered.instance for registered in service.instances]
            backend = Backend(name, route, common_health_check(checked_instances))
            backends.append(backend)
            slots[name] = self._assign_slots(name, members)

            host_names = {
                (registered.instance.host, registered.instance.port): registered.host_name
                for registered in service.instances
            }
            for number, server in enumerate(slots[name], 1):
                member = members.get(server)
                if member and server.state == "ready":
                    for server_name in backend.server_names(number):
                        instances[name, server_name] = member
                        hosts[name, server_name] = host_names[member.host, member.port]

        await self._apply_config(backends, slots, full_sync)
        self._releases = {slot: release_number(instance) for slot, instance in instances.items()}
        self._check_results.set_instances(instances, asyncio.get_running_loop().time())
        self._frozen.set_hosts(hosts)

    def _render_config(self, backends: Iterable[Backend], slots: Mapping[str, list[Server]]) -> str:
        tokens = caller_tokens(self._deployed.services, self._deployed.running_releases)
        return render_config(self._frontend._replace(tls=self._certificates.refresh(), tokens=tokens), backends, slots)

    def _assign_slots(self, name: str, members: BackendMembers) -> list[Server]:
        """Assign a backend's servers to its slots. A server that disappears from the registry without being drained
        keeps its slot for a moment, because after a restore of the store it soon reappears.
        """
        now = asyncio.get_running_loop().time()
        before = self._slots.get(name) or [Server()] * BACKEND_SLOTS_MIN  # `Server()` is an empty slot
        wanted = {member.address: member for member in members}
        for server in before:
            key = name, *server.address
            if server.state != "ready" or server.address in wanted:
                self._missing_since.pop(key, None)
                continue

            missing_since = self._missing_since.setdefault(key, now)
            if now - missing_since < _MISSING_SERVER_GRACE_S:
                wanted[server.address] = server
            else:
                del self._missing_since[key]
        return fill_slots(before, wanted)

    async def _apply_config(self, backends: list[Backend], slots: dict[str, list[Server]], full_sync: bool) -> None:
        """Write the configuration file, and then update the running HAProxy. In this order, a HAProxy that restarts
        between the two steps reads the new configuration.
        """
        text = self._render_config(backends, slots)
        full_sync = full_sync or bool(self._write_error)  # HAProxy may have restarted from the outdated file
        if text == self._text and not full_sync:
            return

        digest = structure_digest(text)
        needs_reload = digest != structure_digest(self._text)
        try:
            if needs_reload:
                await self._validate_config(text)
            self._write_config(text)
            self._write_error = ""
        except OSError as error:
            self._write_error = f"{self._file} cannot be written: {error.strerror}"
            if needs_reload:
                await self._update_loaded_slots(slots)
                # Raising keeps checks from being reported, so no deployment completes without routes and access rules.
                raise ProxyUnavailable(self._write_error) from None

        before = {} if full_sync else self._slots  # compared with nothing, every slot counts as changed
        self._slots = slots
        if full_sync or digest != self._loaded_digest:
            await self._reload(digest)
        await self._api.execute(_changed_slot_commands(backends, before, slots))

    async def _update_loaded_slots(self, slots: Mapping[str, list[Server]]) -> None:
        """Update only the server slots that the running HAProxy has already."""
        loaded = parse_server_slots(self._text)
        self._slots = {
            name: slots[name][: len(servers)] if name in slots else [Server()] * len(servers)
            for name, servers in loaded.items()
        }

        _, stats, _ = await self._api.stats()
        existing = {(row.backend, row.server) for row in stats}
        commands: list[str] = []
        for backend, servers in self._slots.items():
            for number, server in enumerate(servers, 1):
                for name in slot_names(number):
                    if (backend, name) in existing:
                        commands += slot_commands(f"{backend}/{name}", server)
        await self._api.execute(commands)

    async def _reload(self, digest: str) -> None:
        """Make HAProxy reload its configuration file, unless it already runs the configuration with this `digest`. The
        old workers finish their requests, and the new worker takes over their sockets. Raises ProxyUnavailable,
        OSError.
        """
        for _ in range(_RELOAD_ATTEMPTS_MAX):
            if f"description: {digest}" in await self._api.query("show info"):
                self._loaded_digest = digest
                return
            pid = self._runner.supervisor.status(HAPROXY_TASK_ID).pid
            if pid is not None:
                log.info("haproxy reloads")
                self.reloads += 1
                os.kill(pid, signal.SIGUSR2)  # retried, because a signal that arrives during a reload is lost
            await asyncio.sleep(_RETRY_S)
        raise ProxyUnavailable("HAProxy does not reload; its log says why ('kv logs haproxy')")

    def _write_config(self, text: str) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        write_atomically(self._file, text, mode=0o600)
        self._text = text

    async def _validate_config(self, text: str) -> None:
        """Have HAProxy check the configuration `text`. Raises ProxyUnavailable if HAProxy rejects it."""
        candidate = self._file.with_suffix(".new")
        write_atomically(candidate, text, mode=0o600)
        check_command = (self._program, "-c", "-f", str(candidate))
        process = await asyncio.create_subprocess_exec(
            *check_command,
            cwd=self._directory,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
        _, errors = await process.communicate()

        if process.returncode:
            lines = errors.decode(errors="replace").splitlines()
            alert = next((line for line in lines if "ALERT" in line), " ".join(lines))
            _, _, reason = alert.rpartition(") : ")  # after "[ALERT] (PID) : "
            raise ProxyUnavailable(f"HAProxy rejects its configuration: {reason[:500]}")


def _changed_slot_commands(
    backends: Iterable[Backend], before: Mapping[str, list[Server]], after: Mapping[str, list[Server]]
) -> Iterator[str]:
    """The commands of the runtime API for each server slot that is new or different in `after`."""
    for backend in backends:
        old_servers = dict(enumerate(before.get(backend.name, []), 1))
        for number, server in enumerate(after[backend.name], 1):
            if server != old_servers.get(number):
                for name in backend.server_names(number):
                    yield from slot_commands(f"{backend.name}/{name}", server)
