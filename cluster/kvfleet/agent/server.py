"""The agent's process: starts its components and listeners, and runs until a signal stops it."""

import asyncio
import fcntl
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Final

import msgspec
import structlog
from aiohttp import web

from kvcluster import processes
from kvfleet.agent.api import Api
from kvfleet.agent.deploy_api import DeployApi
from kvfleet.agent.http_server import HttpServer
from kvfleet.agent.settings import (
    OwnService,
    Settings,
    address_towards,
    frontend_of,
    instance_of,
    listener,
    started,
)
from kvfleet.controller.controller import Controller
from kvfleet.deploy.deployed import DeployedServices
from kvfleet.deploy.releases import HostStatus
from kvfleet.errors import WrongSettings
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import Schedules
from kvfleet.events.webhooks import Networks, Webhooks
from kvfleet.host import one_offs
from kvfleet.host.assignments import Assignments
from kvfleet.host.load import LoadMeter
from kvfleet.process.runner import TASKS, Assignment, Runner
from kvfleet.process.supervisor import Supervisor
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.firewall import Firewall
from kvfleet.proxy.proxy import TASK as PROXY_TASK
from kvfleet.proxy.proxy import Proxy
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import shortened
from kvfleet.registry.rows import Roles
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest

log = structlog.get_logger("kvfleet")

_PID: Final = "pid"
_END_S_MAX: Final = 60.0


def _log(listeners: dict[str, str]) -> None:
    log.info("agent", **listeners)


async def serve(
    client: AsyncClient,
    settings: Settings,
    services: dict[str, OwnService],
    ready: Callable[[dict[str, str]], None] = _log,
    client_of: Callable[[str | None], AsyncClient] | None = None,
) -> None:
    """Run until SIGINT or SIGTERM; the host's instances then keep running and stay registered. SIGQUIT first stops
    everything that was started here. `ready` receives the agent's name, address and listeners. `client_of` makes a
    client of the store from a caller's token, or from None. Raises WrongSettings.
    """
    ended, everything = asyncio.Event(), asyncio.Event()

    def end_everything() -> None:
        everything.set()
        ended.set()

    asyncio.get_running_loop().add_signal_handler(signal.SIGQUIT, end_everything)
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    name = settings.name or socket.gethostname()
    settings = msgspec.structs.replace(settings, address=settings.address or address_towards(client.endpoints[0]))
    try:
        roles = Roles(settings.labels, settings.events, settings.schedules)
        agent = Agent(client, Path(settings.data_dir), name=name, address=settings.address, roles=roles)
    except BadRequest as error:
        raise WrongSettings(f"name: {error}") from None
    async with AsyncExitStack() as stack:
        stack.enter_context(_alone(Path(settings.data_dir)))
        await agent.begin()
        stack.push_async_callback(agent.end)
        local = started(services)
        await _register_configured(agent, settings, services)
        runner = Runner(agent, Path(settings.data_dir), user=settings.user)
        assignments = await _run(stack, client, agent, runner, settings, local)
        await _events(stack, client, agent, settings, assignments)
        application = Api(agent, settings.allowed_hosts).application
        caller_client = client_of or (lambda token: AsyncClient(client.endpoints, token=token))
        DeployApi(runner, assignments, settings.user, caller_client).add_to(application)
        listeners = {"name": agent.name, "address": agent.address}
        listeners["http"] = await _http(stack, application, "listen", settings.listen)
        if settings.listen_consul:
            from kvfleet.agent.consul import ConsulApi

            application = ConsulApi(agent, settings.datacenter, settings.allowed_hosts).application
            listeners["consul"] = await _http(stack, application, "listen_consul", settings.listen_consul)
        if settings.listen_dns:
            listeners["dns"] = await _dns(stack, agent, settings)
        ready(listeners)
        await ended.wait()
        if everything.is_set():
            await assignments.end()
            await runner.finish()


async def _run(
    stack: AsyncExitStack,
    client: AsyncClient,
    agent: Agent,
    runner: Runner,
    settings: Settings,
    local: dict[str, Assignment],
) -> Assignments:
    """Start the components that run services, from the host's own file or assigned by the store, and their HAProxy."""
    directory = Path(settings.data_dir)
    proxy, frontend, deployed = None, frontend_of(settings), DeployedServices(client, agent.registry)
    if frontend is not None:
        if PROXY_TASK in local:
            raise WrongSettings(
                f"[service.{local[PROXY_TASK].service_name}]: listen_proxy starts one of that name; rename yours"
            )
        certificates = Certificates(directory, settings.proxy_certificate, settings.proxy_client_ca)
        proxy = Proxy(agent, runner, directory, frontend, deployed, certificates)
        local = local | {PROXY_TASK: proxy.assignment()}
        agent.parts += [proxy, certificates]
        await proxy.begin()
        stack.push_async_callback(proxy.end)
    stack.push_async_callback(runner.end)
    assignments = Assignments(
        client, agent, runner, directory, services=settings.services, labels=settings.labels, user=settings.user
    )
    agent.parts += [assignments, runner]
    if proxy is not None:
        assignments.reporters.append(proxy.report)
    if proxy is not None or settings.services:
        meter = LoadMeter(runner, deployed, None if proxy is None else proxy.requests)
        assignments.reporters.append(meter.report)
        agent.parts.append(deployed)
        for work in (deployed, meter):
            await work.begin()
            stack.push_async_callback(work.end)
    try:
        firewall = Firewall(agent, directory, settings.firewall, runner.runs)
    except BadRequest as error:
        raise WrongSettings(f"firewall: {error}") from None
    await firewall.begin()
    stack.push_async_callback(firewall.end)
    agent.parts.append(firewall)
    runner.before_start = firewall.before_start
    if settings.services:
        assignments.reporters.append(firewall.report)
    await assignments.begin(local)
    stack.push_async_callback(assignments.end)
    if settings.controller or (settings.controller is None and settings.services):
        controller = Controller(client, agent.name, agent.registry)
        agent.parts.append(controller)
        await controller.begin()
        stack.push_async_callback(controller.end)
    return assignments


async def _events(
    stack: AsyncExitStack, client: AsyncClient, agent: Agent, settings: Settings, assignments: Assignments
) -> None:
    """Start this host's candidates for webhooks and schedules, and the runner of its allowed scheduled commands."""
    duties: dict[str, Webhooks | Schedules | ScheduledRuns] = {}
    if settings.events:
        try:
            networks = Networks(settings.webhook_networks)
        except ValueError as error:
            raise WrongSettings(f"webhook_networks: {error}") from None
        duties["sending webhooks"] = Webhooks(client, agent.name, networks)
        duties["starting schedules"] = Schedules(client, agent.name)
    if settings.schedules:
        runs = Path(settings.data_dir) / "scheduled"
        duties["running scheduled commands"] = ScheduledRuns(
            client, agent.name, lambda: agent.id, settings.schedules, runs, settings.user, assignments.task_in_release
        )

    def report(status: HostStatus) -> HostStatus:
        problems = {duty: shortened(work.problem) for duty, work in duties.items() if work.problem}
        return msgspec.structs.replace(status, problems=problems)

    if duties:
        assignments.reporters.append(report)
    agent.parts += duties.values()
    for work in duties.values():
        await work.begin()
        stack.push_async_callback(work.end)


async def stop(directory: Path) -> list[str]:
    """Stop the agent of a data directory, if it runs, and all its tasks; return the ids of those that were running."""
    supervisor, agent = Supervisor(directory / TASKS), _pid(directory)
    running = [task_id for task_id, status in supervisor.statuses().items() if status.state != "ended"]
    if agent is not None and processes.send(agent, signal.SIGQUIT):
        while not await asyncio.to_thread(processes.wait_dead, agent, _END_S_MAX):
            processes.send(agent, signal.SIGTERM)
    await end_tasks(directory)
    return running


async def end_tasks(directory: Path) -> None:
    """Stop the tasks that an exited agent has left running."""
    supervisor = Supervisor(directory / TASKS)
    await asyncio.gather(*(supervisor.end(task_id) for task_id in supervisor.statuses()), one_offs.end_all(directory))


@contextmanager
def _alone(directory: Path) -> Iterator[None]:
    """Lock the data directory: two agents that shared one would undo each other's work."""
    directory.mkdir(parents=True, exist_ok=True)
    file = os.open(directory / _PID, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(file, 0)
        os.write(file, msgspec.json.encode(processes.identify(os.getpid())))
        yield
    except BlockingIOError:
        raise WrongSettings(f"data_dir: another agent runs with {directory}") from None
    finally:
        os.close(file)


def _pid(directory: Path) -> processes.Process | None:
    try:
        return msgspec.json.decode((directory / _PID).read_bytes(), type=processes.Process)
    except (OSError, msgspec.DecodeError):
        return None


async def _register_configured(agent: Agent, settings: Settings, services: dict[str, OwnService]) -> None:
    """Register the file's services that have no command, and deregister those that the file no longer lists."""
    external = {name: own for name, own in services.items() if not own.command}
    wanted = {each.id: each for each in (instance_of(name, own, settings) for name, own in external.items())}
    for each in agent.instances:
        if each.configured and each.id not in wanted:
            await agent.deregister(each.id)
    for each in wanted.values():
        try:
            await agent.register(each, trusted=True)
        except BadRequest as error:
            raise WrongSettings(f"[service.{each.service_name}]: {error}") from None


async def _http(stack: AsyncExitStack, application: web.Application, setting: str, text: str) -> str:
    address = listener(setting, text)
    if address is None:
        raise WrongSettings(f"{setting}: the agent needs one")
    server = HttpServer(application, (address.host, address.port))
    stack.push_async_callback(server.close)
    try:
        await server.start()
    except OSError as error:
        raise WrongSettings(f"{setting}: {address}: {error.strerror or error}") from None
    return f"{address.host}:{server.listener.address[1]}"


async def _dns(stack: AsyncExitStack, agent: Agent, settings: Settings) -> str:
    from kvfleet.registry.dns import DnsServer, Names

    address = listener("listen_dns", settings.listen_dns)
    assert address is not None
    server = DnsServer(Names(agent.registry, settings.dns_domain, settings.datacenter, lambda: agent.informed))
    stack.push_async_callback(server.close)
    try:
        return f"{address.host}:{await server.start(address.host, address.port)}"
    except OSError as error:
        raise WrongSettings(f"listen_dns: {address}: {error.strerror or error}") from None
