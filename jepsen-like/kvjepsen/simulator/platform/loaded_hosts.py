"""Simulated hosts under load. Agents, controllers, runners and the code that drives HAProxy and the firewall are the
real ones. Processes, HAProxy and nftables are simulated, and outlive their agents.
"""

import asyncio
import itertools
import math
import random
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, cast
from unittest import mock

from kvfleet import limits
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.host.assignments import AssignmentSync
from kvfleet.host.load import LoadMeter, Usage
from kvfleet.process.program import Task
from kvfleet.process.supervisor import Status
from kvfleet.proxy import firewall, proxy
from kvfleet.proxy.backends import Resolver
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.firewall import Firewall, FirewallUnavailable
from kvfleet.proxy.haproxy_config import Frontend
from kvfleet.proxy.proxy import Proxy
from kvfleet.proxy.request_durations import RequestDurations
from kvfleet.registry.agent import Agent
from kvjepsen.simulator.platform.deployments import SHOP, DeployingHosts, attach_agents, simulated_agents
from kvjepsen.simulator.platform.haproxy import Served, SimHAProxy
from kvjepsen.simulator.platform.machines import Machine, Process, SimRunner
from kvstore.config import Address

WORKERS: Final = ("web-0", "web-1", "web-2", "web-3")
PROXIES: Final = ("lb-0", "lb-1")
UNKNOWN_ADDRESS: Final = "10.0.1.1"
"""The address of a host that no firewall names."""

_WARM_UP_S: Final = 15.0  # a new process uses a whole CPU for this long
_FIREWALL_LOAD_DURATION_S: Final = 0.02
_CPU_NOISE: Final = 0.1
_PORT_RULE: Final = re.compile(r"tcp dport \{ ([\d, ]+) \} (?:ip saddr (\S+)/32 )?(accept|reject)")


class _LoadedMachine(Machine):
    """A machine that has a firewall, or runs HAProxy."""

    def __init__(self, hosts: LoadedHosts, host: str, directory: Path, rng: random.Random) -> None:
        super().__init__(host, directory, lambda: hosts.now_s, rng)
        self._hosts = hosts

    def status(self, task_id: str) -> Status:
        if task_id == proxy.HAPROXY_TASK_ID:
            return Status("running" if self._hosts.haproxies[self.host].runs else "waiting", exits=1)
        return super().status(task_id)

    def start(self, task_id: str, task: Task) -> None:
        super().start(task_id, task)
        process = self._processes[task_id]
        process.started_open = self._hosts.is_open(process, UNKNOWN_ADDRESS)

    def _startup_s(self, process: Process) -> float:
        if self._hosts.next_start_hangs:
            self._hosts.next_start_hangs = False
            return math.inf
        return super()._startup_s(process)


class LoadedHosts(DeployingHosts):
    """Simulated hosts whose service `shop` receives requests through HAProxy."""

    def __init__(self, nodes: tuple[str, ...], directory: Path, seed: int) -> None:
        super().__init__(nodes, directory, seed)
        self.haproxies = {host: SimHAProxy(directory / host / "haproxy.cfg", SHOP, self._listener) for host in PROXIES}
        self.tables: dict[str, str] = {}
        """The firewall rules of each host."""
        self.cpus = 0.0
        """The total CPU demand of the requests."""
        self.next_start_hangs = False
        """If true, the next process that starts never becomes ready."""
        self.unmeasured_hosts: set[str] = set()
        """The hosts that cannot measure CPU usage."""

    def delay_stops(self, seconds: float) -> None:
        """Let no host begin to stop a process for this long."""
        for machine in self.machines.values():
            machine.stalled_until_s = self.now_s + seconds

    # -- agents

    def _new_machine(self, host: str) -> Machine:
        return _LoadedMachine(self, host, self._directory / host, self._process_rng)

    async def _start_components(self, agent: Agent, runner: SimRunner) -> None:
        """Start the agent's components in the same order as `kvfleet.agent.server`."""
        host = agent.name
        client = self.clients[host]
        home = self._directory / host
        deployed = DeployedServices(client, agent.registry)
        services = ("*",) if host in WORKERS else ()
        assignments = AssignmentSync(client, agent, runner, home, services=services, labels={}, user="nobody")

        requests = None
        if host in PROXIES:
            frontend = Frontend(Address("127.0.0.1", 80))
            host_proxy = Proxy(agent, runner, home, frontend, deployed, Certificates(home, (), ""))
            host_proxy._api = cast(Any, self.haproxies[host])
            requests = host_proxy.requests
            assignments.reporters.append(host_proxy.report)
            await host_proxy.start()

        meter = LoadMeter(runner, deployed, requests, partial(self._usage, host))
        assignments.reporters.append(meter.report)
        await deployed.start()
        await meter.start()

        if host in WORKERS:
            host_firewall = Firewall(agent, home, PROXIES, runner.is_running)
            await host_firewall.start()
            runner.before_start = host_firewall.before_start
            assignments.reporters.append(host_firewall.report)

        await assignments.start({})

    # -- load

    def serve_second(self) -> dict[str, list[Served]]:
        """Advance one second, and return the requests that each running HAProxy has served."""
        self.run_second()
        served = {host: haproxy.serve() for host, haproxy in self.haproxies.items() if haproxy.runs}
        self._charge_cpu(itertools.chain(*served.values()))
        return served

    def _charge_cpu(self, served: Iterable[Served]) -> None:
        """Divide one second's CPU demand among the processes, by their requests. Each can use one CPU at most."""
        requests = Counter[Process]()
        for share in served:
            requests[share.process] += share.requests
        demand_s = self.cpus * self._process_rng.uniform(1 - _CPU_NOISE, 1 + _CPU_NOISE)
        request_s = demand_s / max(1, requests.total())

        for _, process in self.processes():
            ready_for_s = self.now_s - process.ready_s
            if ready_for_s >= _WARM_UP_S:
                process.cpu_s += min(1.0, request_s * requests[process])
            elif ready_for_s >= 0:
                process.cpu_s += 1.0

    def _usage(self, host: str, pid: int, _with_memory: bool) -> Usage:
        if host in self.unmeasured_hosts:
            raise OSError("/proc cannot be read")
        process = next(candidate for candidate in self.machines[host].processes.values() if candidate.pid == pid)
        return Usage(process.cpu_s, 0.0)

    def _listener(self, address: str, port: int) -> Process | None:
        machine = self.machine_at(address)
        return None if machine is None else machine.listener(port)

    # -- nftables

    async def nft(self, *arguments: str, text: str = "") -> str:
        """Simulate the `nft` command. The host is inferred from the name of the firewall table."""
        host = next(worker for worker in WORKERS if worker.replace("-", "_") in (text or arguments[-1]))
        await asyncio.sleep(_FIREWALL_LOAD_DURATION_S)
        if text:
            self.tables[host] = text
        if host not in self.tables:
            raise FirewallUnavailable("no such table")
        return self.tables[host]

    def is_open(self, process: Process, source: str) -> bool:
        """Whether a connection from the address `source` gets through the firewall."""
        for ports, allowed, verdict in _PORT_RULE.findall(self.tables.get(process.host, "")):
            if str(process.port) in ports.split(", ") and allowed in ("", source):
                return bool(verdict == "accept")
        return True


@contextmanager
def loaded_hosts(nodes: tuple[str, ...], seed: int) -> Iterator[LoadedHosts]:
    """Yields simulated hosts. Their store is running, but their agents are not started yet."""
    with simulated_agents(seed, proxy, firewall) as directory, ExitStack() as stack:
        hosts = LoadedHosts(nodes, directory, seed)
        attach_agents(stack, hosts)
        for owner, name, substitute in (
            (limits, "FLEET_RECONCILE_S", 2.0),  # agents poll less often, to save CPU time
            (Resolver, "_keep_resolving", mock.AsyncMock()),  # there is no DNS
            (proxy, "find_executable", lambda: "haproxy"),
            (Proxy, "_validate_config", mock.AsyncMock()),
            (RequestDurations, "listen", mock.Mock()),  # there are no sockets
            (firewall, "nft", hosts.nft),
        ):
            stack.enter_context(mock.patch.object(owner, name, substitute))
        stack.callback(hosts.close)
        yield hosts
