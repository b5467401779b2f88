"""`kv demo`: sends requests to a service while it goes through an upgrade, a failed deployment, the crash of an
instance, and the crash of the store. All processes and files are removed afterwards.
"""

import asyncio
import os
import pwd
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import aiohttp

from kvcluster.lifecycle import bring_up, purge
from kvcluster.topology import free_ports
from kvfleet.agent.server import stop_tasks
from kvfleet.build.environments import lock
from kvfleet.client import AgentClient, NoAgent
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import DeploymentStrategy, ServiceSpec
from kvfleet.proxy.haproxy import find_executable
from kvstore.client import AsyncClient
from kvstore.util.tasks import Tasks

_DEMO_PACKAGE: Final = "datasette"
_GOOD_VERSIONS: Final = ("0.65.2", "0.65.5")
_BAD_VERSION: Final = "0.65.1"  # fails: it needs a package that current environments no longer include
_CLIENT_COUNT: Final = 8
_REQUEST_PAUSE_S: Final = 0.02
_AGENT_START_TIMEOUT_S: Final = 30.0
_WAIT_AFTER_FAULT_S: Final = 3.0


class LoadGenerator:
    """Clients that continuously send requests to one address inside the context manager `running`.

    `interrupted` counts the responses that were cut short because `kill` killed their instance. A proxy cannot retry a
    request whose response has begun, so the client retries it.
    """

    def __init__(self, url: str) -> None:
        self.succeeded = 0
        self.failed: list[str] = []
        self.interrupted = 0
        self._url = url
        self._kills = 0

    def kill(self, pid: int) -> None:
        """Kill the service instance whose process id is `pid`."""
        os.kill(pid, signal.SIGKILL)
        self._kills += 1

    async def _send_requests(self, session: aiohttp.ClientSession) -> None:
        while True:
            kills_before = self._kills
            try:
                async with session.get(self._url) as response:
                    await response.read()
                    if response.status == 200:
                        self.succeeded += 1
                    else:
                        self.failed.append(f"{response.status} {response.reason}")
            except aiohttp.ClientError as error:
                if isinstance(error, aiohttp.ClientPayloadError) and self._kills > kills_before:
                    self.interrupted += 1
                    continue
                self.failed.append(str(error) or type(error).__name__)
            await asyncio.sleep(_REQUEST_PAUSE_S)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the clients while the block executes."""
        async with aiohttp.ClientSession() as session, Tasks("demo clients") as clients:
            for _ in range(_CLIENT_COUNT):
                clients.start(self._send_requests(session))
            yield


class _Addresses(NamedTuple):
    """The addresses of the demo's store, agent and proxy."""

    store: str
    agent: str
    proxy: str


async def run(write: Callable[[str], None]) -> bool:
    """Run the demo, reporting progress to `write`. Returns True if no request failed. Raises ProxyUnavailable,
    CannotInstall.
    """
    find_executable()  # fails early if HAProxy is missing
    started_at = time.monotonic()

    def report(text: str) -> None:
        write(f"{time.monotonic() - started_at:4.0f} s  {text}")

    versions = (*_GOOD_VERSIONS, _BAD_VERSION)
    report(f"{_DEMO_PACKAGE} {', '.join(versions)} and their dependencies are being resolved")
    locked = await asyncio.gather(*(lock(f"{_DEMO_PACKAGE}=={version}") for version in versions))

    with TemporaryDirectory(prefix="kv-demo-") as name:
        directory = Path(name)
        directory.chmod(0o755)  # HAProxy and the services may run as another user
        cluster = await asyncio.to_thread(bring_up, directory / "store", nodes=1)
        try:
            async with (
                _run_agent(directory, cluster.endpoints[0]) as addresses,
                AsyncClient([addresses.store]) as client,
            ):
                report(f"a store, an agent and HAProxy are running; web page: {addresses.store}/ui#/services")
                requests = LoadGenerator(f"http://{addresses.proxy}/-/versions.json")
                await _deploy(client, _GOOD_VERSIONS[0], locked[0], report)

                async with requests.running():
                    report(
                        f"http://{addresses.proxy}/ gets continuous requests from {_CLIENT_COUNT} clients from now on"
                    )
                    for version, requirements in zip(versions[1:], locked[1:], strict=True):
                        await _deploy(client, version, requirements, report)

                    requests.kill(await _instance_pid(addresses))
                    report("one of the three instances is killed")
                    await asyncio.sleep(_WAIT_AFTER_FAULT_S)
                    if requests.interrupted:
                        report(
                            f"    responses that were interrupted, and retried by the clients: {requests.interrupted}"
                        )

                    await asyncio.to_thread(cluster.kill, cluster.topology.names[0])
                    report("the store is killed")
                    await asyncio.sleep(_WAIT_AFTER_FAULT_S)
        finally:
            await asyncio.to_thread(purge, cluster)

    for problem in dict.fromkeys(requests.failed):
        write(f"        failed: {problem}")
    failed = len(requests.failed)
    how_many = f"{failed:,} of them" if failed else "none"
    report(f"{requests.succeeded + failed:,} requests were made, and {how_many} failed")
    return not failed


async def _deploy(client: AsyncClient, version: str, requirements: str, report: Callable[[str], None]) -> None:
    spec = ServiceSpec(
        package=f"{_DEMO_PACKAGE}=={version}",
        command="exec datasette --port $PORT",
        health="/-/versions.json",
        route="/",
        replicas=3,
        strategy=DeploymentStrategy(min_ready_s=1.0),
    )
    deployments = Deployments(client)
    number = await deployments.deploy(_DEMO_PACKAGE, spec, requirements=requirements)
    states = [deployment async for deployment in deployments.follow(_DEMO_PACKAGE, number)]
    latest = states[-1]

    report(f"kv deploy {latest.version}: {latest.status}" + (f", {latest.reason}" if latest.reason else ""))
    lines = [line for line in latest.log if not line.startswith("[agent]")]
    if lines:
        report(f"    {lines[-1]}")


@asynccontextmanager
async def _run_agent(directory: Path, store: str) -> AsyncIterator[_Addresses]:
    """Run an agent with HAProxy while the block executes; afterwards stop it and everything that it has started."""
    agent, proxy = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = directory / "agent.toml"
    data = directory / "agent"
    user = pwd.getpwuid(os.geteuid()).pw_name
    config.write_text(
        f'[agent]\nlisten = "{agent}"\nlisten_proxy = "{proxy}"\naddress = "127.0.0.1"\n'
        f'data_dir = "{data}"\nservices = ["{_DEMO_PACKAGE}"]\nuser = "{user}"\n'
    )

    command = [sys.executable, "-m", "kvcli", "--endpoints", store, "agent", "--config", str(config)]
    with (directory / "agent.log").open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    try:
        await _wait_for_agent(f"http://{agent}")
        yield _Addresses(store, f"http://{agent}", proxy)
    finally:
        process.kill()  # a graceful stop would wait for the store
        await asyncio.to_thread(process.wait)
        await stop_tasks(data)


async def _wait_for_agent(url: str) -> None:
    """Wait until the agent responds, or its time to start is over."""
    async with AgentClient(url) as client:
        deadline = time.monotonic() + _AGENT_START_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(NoAgent):
                await client.request("GET", "/v1/agent")
                return
            await asyncio.sleep(0.1)


async def _instance_pid(addresses: _Addresses) -> int:
    """The pid of one instance of the demo's service."""
    async with AgentClient(addresses.agent) as client:
        tasks = (await client.request("GET", "/v1/tasks"))["tasks"]
    return next(int(task["pid"]) for task in tasks if task["service"] == _DEMO_PACKAGE and task["pid"] is not None)
