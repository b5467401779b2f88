"""Hosts that run deployments inside the process of a test, and their fixtures."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvfleet import limits
from kvfleet.controller.controller import Controller
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import DeploymentStatus, DeploymentStrategy, ServiceSpec
from kvfleet.host.assignments import AssignmentSync
from kvfleet.process.logs import last_lines
from kvfleet.process.runner import Assignment, Runner
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import Check
from kvstore.client import AsyncClient
from kvstore.state.base.records import record_of
from tests.support.fleet.hosts import RUN_AS
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually

QUICK_STRATEGY = DeploymentStrategy(min_ready_s=0.0, deadline_s=60.0)
SLEEPER = ServiceSpec(command="echo begins; exec sleep 1000", drain_s=0.0, strategy=QUICK_STRATEGY)
# For a command that crashes: without a check it would count as healthy if the machine stalls before it has ended.
NEVER_HEALTHY = Check(tcp=True)


class InProcessHost:
    """An agent with its runner, its assignments and a controller."""

    def __init__(self, client: AsyncClient, directory: Path, name: str, services: tuple[str, ...]) -> None:
        self.agent = Agent(client, directory / name, name=name, address="127.0.0.1")
        self.runner = Runner(self.agent, directory / name, user=RUN_AS)
        self.assignments = AssignmentSync(
            client, self.agent, self.runner, directory / name, services=services, labels={}, user=RUN_AS
        )
        self.controller = Controller(client, name, self.agent.registry)
        self.stack = AsyncExitStack()

    async def start(self, local: Mapping[str, Assignment]) -> None:
        await self.agent.start()
        self.stack.push_async_callback(self.agent.stop)
        self.stack.push_async_callback(self.runner.stop)
        await self.assignments.start(local)
        self.stack.push_async_callback(self.assignments.stop)
        await self.controller.start()
        self.stack.push_async_callback(self.controller.stop)

    async def wait_for_output(self, task_id: str, *lines: bytes) -> None:
        """Waits until an instance's log ends with these lines.

        The instance may count as ready before they are written.
        """
        await eventually(lambda: last_lines(self.runner.supervisor.task_dir(task_id), len(lines)) == [*lines])

    def pids(self) -> dict[str, int | None]:
        return {task: status.pid for task, (status, _) in self.runner.tasks().items() if status.state != "ended"}


def stored_values(node: HttpFixture, *, with_logs: bool = False) -> bytes:
    """All values that were ever put into the store, joined.

    Without `with_logs`, `TaskStatus.log` is removed, because an instance without secrets reports its last lines of
    output there until it is ready.
    """
    values = (record_of(after).value for _, _, after, _, _ in node.store.machine.changes(0, 100_000) if after)
    joined = b"\n".join(values)
    return joined if with_logs else re.sub(rb'"log":\[.*?\]', b"", joined)


@pytest.fixture
async def client(node: HttpFixture) -> AsyncIterator[AsyncClient]:
    host, port = node.server.address
    async with AsyncClient([f"http://{host}:{port}"]) as client:
        yield client


@pytest.fixture
async def hosts(client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable]:
    for name, value in (
        ("FLEET_PUBLISH_S_MIN", 0.01),
        ("FLEET_RECONCILE_S", 0.05),
        ("FLEET_CONTROLLER_STEP_S", 0.1),
        ("FLEET_MIN_UPTIME_S", 0.2),
        ("FLEET_CRASHES_MAX", 1),
    ):
        monkeypatch.setattr(limits, name, value)
    monkeypatch.setattr("kvfleet.host.assignments._KEY_SHARING_INTERVAL_S", 0.1)
    running: list[InProcessHost] = []

    async def start(
        name: str, services: tuple[str, ...] = ("*",), local: Mapping[str, Assignment] | None = None
    ) -> InProcessHost:
        host = InProcessHost(client, tmp_path, name, services)
        running.append(host)
        await host.start(local or {})
        return host

    yield start

    for host in running:
        await host.stack.aclose()
    for host in running:
        await asyncio.gather(*(host.runner.supervisor.stop(task) for task in host.pids()))


async def wait_until_placeable(*hosts: InProcessHost) -> None:
    """Waits until the controller, which is one of `hosts`, can place instances on all of them."""
    names = {host.agent.name for host in hosts}

    def can_place(host: InProcessHost) -> bool:
        controller = host.controller
        return controller.is_leader and names <= controller._statuses.keys() & host.agent.registry.hosts.keys()

    await eventually(lambda: any(map(can_place, hosts)))


async def wait_until_connected(agent: Agent) -> None:
    """Waits until an agent has its lease, watches the store, and has received its own host record."""
    await eventually(lambda: agent.lease and agent._watching and agent.name in agent._hosts)


async def final_status(deployments: Deployments, name: str, number: int) -> DeploymentStatus:
    async with asyncio.timeout(90):
        return [each async for each in deployments.follow(name, number)][-1].status
