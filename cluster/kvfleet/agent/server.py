"""The agent's process: starts its components and listeners, and runs until a signal stops it."""

import asyncio
import fcntl
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog
from aiohttp import web

from kvcluster import processes
from kvfleet.agent.address import detect_address
from kvfleet.agent.api import AgentApi
from kvfleet.agent.callers import TrafficGuard
from kvfleet.agent.deploy_api import DeployApi
from kvfleet.agent.http_server import HttpServer
from kvfleet.agent.settings import (
    LocalService,
    Settings,
    configured_instance,
    frontend_settings,
    local_assignments,
    parse_listener,
)
from kvfleet.controller.controller import Controller
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.deploy.releases import HostStatus
from kvfleet.errors import InvalidSettings
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import Scheduler
from kvfleet.events.webhooks import AllowedNetworks, WebhookDispatcher
from kvfleet.host import one_offs
from kvfleet.host.assignments import AssignmentSync
from kvfleet.host.load import LoadMeter
from kvfleet.process.program import Program, resolve_user
from kvfleet.process.runner import TASKS_DIR, Assignment, Runner
from kvfleet.process.supervisor import Supervisor
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.firewall import Firewall
from kvfleet.proxy.proxy import HAPROXY_TASK_ID as PROXY_TASK
from kvfleet.proxy.proxy import Proxy
from kvfleet.registry.agent import Agent, saved_address
from kvfleet.registry.checks import truncate_line
from kvfleet.registry.rows import Roles
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest
from kvstore.util import secret_files
from kvstore.util.shell import shell_line
from kvstore.util.tasks import on_essential_failure

log = structlog.get_logger("kvfleet")

_PID_FILE: Final = "pid"
_AGENT_EXIT_WAIT_S: Final = 60.0


def _log_listeners(listeners: dict[str, str]) -> None:
    log.info("agent", **listeners)


async def serve(
    client: AsyncClient,
    settings: Settings,
    services: dict[str, LocalService],
    ready: Callable[[dict[str, str]], None] = _log_listeners,
    client_for_token: Callable[[str | None], AsyncClient] | None = None,
) -> None:
    """Run the agent until it receives a signal. After SIGINT or SIGTERM the host's instances keep running and stay
    registered; SIGQUIT first stops everything that the agent has started.

    `ready` is called with the agent's name, address and listeners. `client_for_token` creates a store client from a
    caller's token (None if the caller sent none). Raises InvalidSettings, UnknownAddress, and the exception of an
    essential task.
    """
    stop_requested = asyncio.Event()
    stop_tasks_too = asyncio.Event()
    failures: list[Exception] = []

    def on_sigquit() -> None:
        stop_tasks_too.set()
        stop_requested.set()

    def on_failure(error: Exception) -> None:
        failures.append(error)
        stop_requested.set()

    on_essential_failure(asyncio.get_running_loop(), on_failure)
    asyncio.get_running_loop().add_signal_handler(signal.SIGQUIT, on_sigquit)
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)

    name = settings.name or socket.gethostname()
    if not settings.address:
        address = detect_address(client.endpoints, saved_address(Path(settings.data_dir), name))
        settings = msgspec.structs.replace(settings, address=address)
    try:
        roles = Roles(settings.labels, settings.events, settings.schedules)
        agent = Agent(client, Path(settings.data_dir), name=name, address=settings.address, roles=roles)
    except BadRequest as error:
        raise InvalidSettings(f"name: {error}") from None

    async with AsyncExitStack() as stack:
        stack.enter_context(_lock_data_dir(Path(settings.data_dir)))
        _check_task_owners(Path(settings.data_dir))
        _warn_of_unusable_user(settings.user, Path(settings.data_dir).absolute())
        await agent.start()
        stack.push_async_callback(agent.stop)

        local = local_assignments(services)
        await _register_external_services(agent, settings, services)
        runner = Runner(agent, Path(settings.data_dir), user=settings.user)
        deployed = DeployedServices(client, agent.registry)
        await deployed.start()
        stack.push_async_callback(deployed.stop)
        assignments = await _start_service_components(stack, client, agent, runner, deployed, settings, local)
        await _start_event_components(stack, client, agent, settings, assignments)

        caller_client = client_for_token or (lambda token: AsyncClient(client.endpoints, token=token))
        deploy_api = DeployApi(runner, assignments, settings.user, caller_client)
        guard = TrafficGuard(client, agent, deployed, caller_client)
        await guard.start()
        stack.push_async_callback(guard.stop)
        listeners = await _start_listeners(stack, agent, settings, deploy_api, guard)

        ready(listeners)
        await stop_requested.wait()
        if failures:
            raise failures[0]
        if stop_tasks_too.is_set():
            await assignments.stop()
            await runner.stop_all_tasks()


def _check_task_owners(directory: Path) -> None:
    """Raises InvalidSettings if tasks are left from an agent with another user. This agent could never stop them."""
    if foreign := Supervisor(directory / TASKS_DIR).foreign_tasks():
        raise InvalidSettings(
            f"{', '.join(foreign)}: still running as the user of an earlier agent. Stop these processes as root, and "
            f"start the agent again: {shell_line('kv', 'agent', '--data-dir', directory.absolute(), '--stop')}"
        )


def _warn_of_unusable_user(name: str, directory: Path) -> None:
    """Warn if the default user cannot run services. That is no error, because each service may name its own user."""
    try:
        user = resolve_user(Program(), name) if name else None
        if user is not None:
            subprocess.run(
                ["test", "-x", directory], user=user.uid, group=user.gid, extra_groups=user.groups, check=True
            )
    except (BadRequest, OSError) as error:
        log.warning("user_unusable", user=name, problem=str(error))
    except subprocess.CalledProcessError:
        log.warning("user_unusable", user=name, problem=f"it cannot reach the releases in {directory}; move data_dir")


async def _start_service_components(
    stack: AsyncExitStack,
    client: AsyncClient,
    agent: Agent,
    runner: Runner,
    deployed: DeployedServices,
    settings: Settings,
    local: dict[str, Assignment],
) -> AssignmentSync:
    """Start the components that run services and HAProxy. The services come from the agent's configuration file
    (`local`), or are assigned through the store.

    The agent shows the problems of `agent.components`, and each of `assignments.reporters` adds to the host's status.
    """
    directory = Path(settings.data_dir)
    proxy = None
    frontend = frontend_settings(settings)
    if frontend is not None:
        if PROXY_TASK in local:
            raise InvalidSettings(
                f"[service.{local[PROXY_TASK].service_name}]: this name is reserved by listen_proxy; rename it"
            )
        certificates = Certificates(directory, settings.proxy_certificate, settings.proxy_client_ca)
        proxy = Proxy(agent, runner, directory, frontend, deployed, certificates)
        local = local | {PROXY_TASK: proxy.assignment()}
        agent.components += [proxy, certificates]
        await proxy.start()
        stack.push_async_callback(proxy.stop)

    stack.push_async_callback(runner.stop)
    assignments = AssignmentSync(
        client, agent, runner, directory, services=settings.services, labels=settings.labels, user=settings.user
    )
    agent.components += [assignments, runner]
    if proxy is not None:
        assignments.reporters.append(proxy.report)

    if proxy is not None or settings.services:
        meter = LoadMeter(runner, deployed, None if proxy is None else proxy.requests)
        assignments.reporters.append(meter.report)
        agent.components.append(deployed)
        await meter.start()
        stack.push_async_callback(meter.stop)

    try:
        firewall = Firewall(agent, directory, settings.firewall, runner.is_running)
    except BadRequest as error:
        raise InvalidSettings(f"firewall: {error}") from None
    await firewall.start()
    stack.push_async_callback(firewall.stop)
    agent.components.append(firewall)
    runner.before_start = firewall.before_start
    if settings.services:
        assignments.reporters.append(firewall.report)

    await assignments.start(local)
    stack.push_async_callback(assignments.stop)

    # By default, every host that may run services stands for election.
    stands_for_election = bool(settings.services) if settings.controller is None else settings.controller
    if stands_for_election:
        controller = Controller(client, agent.name, agent.registry)
        agent.components.append(controller)
        await controller.start()
        stack.push_async_callback(controller.stop)
    return assignments


async def _start_event_components(
    stack: AsyncExitStack, client: AsyncClient, agent: Agent, settings: Settings, assignments: AssignmentSync
) -> None:
    """Start the components that the settings enable: the webhook dispatcher, the scheduler, and the runner of scheduled
    commands.
    """
    duties: dict[str, WebhookDispatcher | Scheduler | ScheduledRuns] = {}
    if settings.events:
        try:
            networks = AllowedNetworks(settings.webhook_networks)
        except ValueError as error:
            raise InvalidSettings(f"webhook_networks: {error}") from None
        duties["sending webhooks"] = WebhookDispatcher(client, agent.name, networks)
        duties["starting schedules"] = Scheduler(client, agent.name)

    if settings.schedules:
        runs_dir = Path(settings.data_dir) / "scheduled"
        duties["running scheduled commands"] = ScheduledRuns(
            client,
            agent.name,
            lambda: agent.id,
            settings.schedules,
            runs_dir,
            settings.user,
            assignments.task_in_release,
        )

    def report(status: HostStatus) -> HostStatus:
        problems = {duty: truncate_line(component.problem) for duty, component in duties.items() if component.problem}
        return msgspec.structs.replace(status, problems=status.problems | problems)

    if duties:
        assignments.reporters.append(report)
    agent.components += duties.values()
    for component in duties.values():
        await component.start()
        stack.push_async_callback(component.stop)


async def stop(directory: Path) -> list[str]:
    """Stop the agent that uses the data directory `directory`, if it is running, and stop all its tasks. Returns the
    ids of the tasks that were running.
    """
    supervisor = Supervisor(directory / TASKS_DIR)
    agent = _read_pid_file(directory)
    running = [task_id for task_id, status in supervisor.statuses().items() if status.state != "ended"]

    if agent is not None and processes.send(agent, signal.SIGQUIT):
        while not await asyncio.to_thread(processes.wait_dead, agent, _AGENT_EXIT_WAIT_S):
            processes.send(agent, signal.SIGTERM)
    await stop_tasks(directory)
    return running


async def stop_tasks(directory: Path) -> None:
    """Stop the tasks that an exited agent has left running."""
    supervisor = Supervisor(directory / TASKS_DIR)
    await asyncio.gather(
        *(supervisor.stop(task_id) for task_id in supervisor.statuses()), one_offs.stop_all_jobs(directory)
    )


@contextmanager
def _lock_data_dir(directory: Path) -> Iterator[None]:
    """Lock the data directory: two agents that shared one would undo each other's work."""
    directory.mkdir(parents=True, exist_ok=True)
    secret_files.mark_new_folder(directory)
    descriptor = os.open(directory / _PID_FILE, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # Truncating first would free the file's block, which a full disk may not give back.
        length = os.write(descriptor, msgspec.json.encode(processes.identify(os.getpid())))
        os.ftruncate(descriptor, length)
        yield
    except BlockingIOError:
        raise InvalidSettings(f"data_dir: another agent is using {directory}") from None
    finally:
        os.close(descriptor)


def _read_pid_file(directory: Path) -> processes.Process | None:
    try:
        return msgspec.json.decode((directory / _PID_FILE).read_bytes(), type=processes.Process)
    except OSError, msgspec.DecodeError:
        return None


async def _register_external_services(agent: Agent, settings: Settings, services: dict[str, LocalService]) -> None:
    """Register the externally managed services: those in the configuration file that have no `command`. Deregister any
    that have been removed from the file.
    """
    instances = [
        configured_instance(name, service, settings) for name, service in services.items() if not service.command
    ]
    configured = {instance.id: instance for instance in instances}

    for instance in agent.instances:
        if instance.configured and instance.id not in configured:
            with suppress(OSError):  # the agent saves its state once the disk has room
                await agent.deregister(instance.id)

    for instance in configured.values():
        try:
            with suppress(OSError):
                await agent.register(instance, trusted=True)
        except BadRequest as error:
            raise InvalidSettings(f"[service.{instance.service_name}]: {error}") from None


async def _start_listeners(
    stack: AsyncExitStack, agent: Agent, settings: Settings, deploy_api: DeployApi, guard: TrafficGuard
) -> dict[str, str]:
    """Start the HTTP API, and Consul's API and DNS if they are enabled. Returns what `serve` passes to `ready`."""
    application = AgentApi(agent, settings.allowed_hosts, guard).application
    deploy_api.add_to(application)
    listeners = {"name": agent.name, "address": agent.address}
    listeners["http"] = await _start_http(stack, application, "listen", settings.listen)

    if settings.listen_consul:
        from kvfleet.agent.consul import ConsulApi

        consul = ConsulApi(agent, settings.datacenter, settings.allowed_hosts).application
        listeners["consul"] = await _start_http(stack, consul, "listen_consul", settings.listen_consul)
    if settings.listen_dns:
        listeners["dns"] = await _start_dns(stack, agent, settings)
    return listeners


async def _start_http(stack: AsyncExitStack, application: web.Application, setting: str, text: str) -> str:
    """Listen at `text`, the value of `setting`. Returns HOST:PORT, with the port that was actually bound."""
    address = parse_listener(setting, text)
    if address is None:
        raise InvalidSettings(f"{setting}: an address is required")

    server = HttpServer(application, (address.host, address.port))
    stack.push_async_callback(server.close)
    try:
        await server.start()
    except OSError as error:
        raise InvalidSettings(f"{setting}: {address}: {error.strerror or error}") from None
    return f"{address.host}:{server.listener.address[1]}"


async def _start_dns(stack: AsyncExitStack, agent: Agent, settings: Settings) -> str:
    from kvfleet.registry.dns import DnsResponder, DnsServer

    address = parse_listener("listen_dns", settings.listen_dns)
    assert address is not None
    server = DnsServer(
        DnsResponder(agent.registry, settings.dns_domain, settings.datacenter, lambda: agent.has_registry)
    )
    stack.push_async_callback(server.close)
    try:
        port = await server.start(address.host, address.port)
    except OSError as error:
        raise InvalidSettings(f"listen_dns: {address}: {error.strerror or error}") from None
    return f"{address.host}:{port}"
