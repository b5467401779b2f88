"""Simulated hosts under load. Agents, controllers, runners and the code that drives HAProxy and the firewall are the
real ones. Processes, HAProxy and nftables are simulated, and outlive their agents.
"""

import asyncio
import hashlib
import itertools
import math
import os
import pwd
import random
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, cast
from unittest import mock

from kvfleet import limits
from kvfleet.controller.controller import Controller
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.host.assignments import AssignmentSync
from kvfleet.host.load import LoadMeter, Usage
from kvfleet.process.program import Task
from kvfleet.process.runner import Assignment, Runner
from kvfleet.process.supervisor import Status
from kvfleet.proxy import firewall, proxy
from kvfleet.proxy.backends import Resolver
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.firewall import Firewall, FirewallUnavailable
from kvfleet.proxy.haproxy import ProxyUnavailable, Stats
from kvfleet.proxy.haproxy_config import Frontend, Server, parse_server_slots, structure_digest
from kvfleet.proxy.proxy import Proxy
from kvfleet.proxy.request_durations import RequestDurations
from kvfleet.registry import agent as agents
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import HealthChecker
from kvfleet.registry.rows import ServiceInstance
from kvjepsen.simulator.deployments import DeployingHosts, simulated_agents, use_virtual_time
from kvjepsen.simulator.fleet import Hosts
from kvstore.config import Address
from kvstore.testing.loop import EPOCH_MS

SHOP: Final = "shop"
WORKERS: Final = ("web-0", "web-1", "web-2", "web-3")
PROXIES: Final = ("lb-0", "lb-1")
UNKNOWN_ADDRESS: Final = "10.0.1.1"
"""The address of a host that no firewall names."""
REQUESTS_PER_S: Final = 100
"""The request rate at each HAProxy."""

_ADDRESSES: Final = {host: f"10.0.0.{number}" for number, host in enumerate((*WORKERS, *PROXIES), 1)}
_WARM_UP_S: Final = 15.0
_DRAIN_DURATION_S: Final = 1.5
_STOP_DURATION_S: Final = 0.5
_FIREWALL_LOAD_DURATION_S: Final = 0.02
_CPU_NOISE: Final = 0.1
_TOKEN_RULE: Final = re.compile(r"str\((\S+)\) if \{ var\(txn\.token\) -m str (\w+) \}")
_CALLER_RULE: Final = re.compile(r"acl caller var\(txn\.caller\) -m str (\S+)")
_PORT_RULE: Final = re.compile(r"tcp dport \{ ([\d, ]+) \} (?:ip saddr (\S+)/32 )?(accept|reject)")


@dataclass(slots=True)
class Instance:
    """The simulated process of a service instance. It uses a whole CPU for its first seconds.

    A `faulty` instance fails every fifth request. `started_open` is true if no firewall protected its port when it
    started.
    """

    host: str
    task: Task
    pid: int
    started_s: float
    ready_s: float
    started_open: bool = False
    ending: bool = False
    cpu_s: float = 0.0
    requests: int = 0

    @property
    def service(self) -> str:
        """The name of the instance's service."""
        return self.task.env["SERVICE_NAME"]

    @property
    def release(self) -> int:
        """The number of the release that the instance runs."""
        return int(self.task.env["SERVICE_ID"].split("-")[-2])

    @property
    def port(self) -> int:
        """The port on which the instance listens."""
        return int(self.task.env["PORT"])

    @property
    def faulty(self) -> bool:
        """Whether the instance fails some requests. It does if its command starts with "faulty"."""
        return self.task.command[-1].startswith("faulty")


@dataclass(slots=True)
class SimHAProxy:
    """A simulated HAProxy, with the interface of `kvfleet.proxy.haproxy.RuntimeApi`.

    When its configuration file changes structurally, it reloads the file at once and resets its counters.
    """

    hosts: "LoadedHosts"
    file: Path
    runs: bool = True
    text: str = ""
    worker: int = 0
    slots: list[Server] = field(default_factory=list)
    responses: Counter[tuple[int, bool]] = field(default_factory=Counter)  # by slot, and whether they failed
    credit: dict[int, float] = field(default_factory=dict)

    def load(self) -> None:
        """Reads HAProxy's configuration file."""
        self.runs, self.text = True, self.file.read_text()
        self.slots = parse_server_slots(self.text).get(SHOP, [])
        self.worker += 1
        self.responses.clear()

    async def query(self, _line: str) -> str:
        """Simulate HAProxy's command `show info`."""
        if not self.runs:
            raise ProxyUnavailable("HAProxy does not run")
        if structure_digest(self.file.read_text()) != structure_digest(self.text):
            self.load()
        return f"description: {structure_digest(self.text)}"

    async def execute(self, commands: Iterable[str]) -> None:
        """Simulate HAProxy's `set server` commands."""
        for command in commands if self.runs else ():
            _, _, slot, name, value, *rest = command.split()
            at = int(slot.rpartition("/s")[2]) - 1
            server = self.slots[at]
            if name == "addr":
                self.slots[at] = server._replace(host=value, port=int(rest[1]))
            else:
                self.slots[at] = server._replace(state=value) if name == "state" else server._replace(weight=int(value))

    async def stats(self) -> tuple[str, list[Stats], dict[tuple[str, str], int]]:
        """Simulate HAProxy's command `show stat`, omitting the server slots that were never used."""
        if not self.runs:
            raise ProxyUnavailable("HAProxy does not run")
        servers = [
            Stats(SHOP, f"s{at + 1}", "" if self._instance_at(each) else "refused", self._status_class_counts([at]))
            for at, each in enumerate(self.slots)
            if each.state != "maint" or self.responses[at, False]
        ]
        backend = Stats(
            SHOP, "BACKEND", None, self._status_class_counts(range(len(self.slots))), self.hosts.response_ms
        )
        return str(self.worker), [*servers, backend], {}

    def _status_class_counts(self, slots: Iterable[int]) -> tuple[int, ...]:
        good, failed = (sum(self.responses[at, fails] for at in slots) for fails in (False, True))
        return 0, good, 0, 0, failed

    def _instance_at(self, server: Server) -> Instance | None:
        instance = self.hosts.listener(server.host, server.port)
        return instance if instance is not None and instance.service == SHOP else None

    def admits(self, token: str) -> bool:
        """Whether HAProxy lets a request with this bearer token through to the service `shop`."""
        names = {digest: name for name, digest in _TOKEN_RULE.findall(self.text)}
        caller = names.get(hashlib.sha256(token.encode()).hexdigest())
        return "only the callers" not in self.text or caller in _CALLER_RULE.findall(self.text)

    def serve(self) -> list[tuple[Instance, int, int]]:
        """Distribute one second's requests by weighted round robin. Return (instance, requests, failures) tuples."""
        usable = [
            (at, each.weight, instance)
            for at, each in enumerate(self.slots)
            if each.state == "ready" and each.weight and (instance := self._instance_at(each))
        ]
        total, served = sum(weight for _, weight, _ in usable), []
        for at, weight, instance in usable:
            whole, self.credit[at] = divmod(self.credit.get(at, 0.0) + REQUESTS_PER_S * weight / total, 1)
            count = int(whole)
            failed = (instance.requests + count) // 5 - instance.requests // 5 if instance.faulty else 0
            instance.requests += count
            self.responses.update({(at, False): count - failed, (at, True): failed})
            served.append((instance, count, failed))
        return served


class _Supervisor:
    """A stand-in for `kvfleet.process.supervisor.Supervisor` that manages the simulated processes of one host."""

    def __init__(self, hosts: "LoadedHosts", host: str, directory: Path) -> None:
        self._hosts, self._host, self._directory = hosts, host, directory
        self._homes: set[str] = set()

    def task_dir(self, task_id: str) -> Path:
        self._homes.add(task_id)
        return self._directory / task_id

    def remove(self, task_id: str) -> None:
        self._homes.discard(task_id)

    def orphaned_process(self, _task_id: str) -> None:
        return None

    def statuses(self) -> dict[str, Status]:
        return {task_id: self.status(task_id) for task_id in sorted(self._homes)}

    def status(self, task_id: str) -> Status:
        if task_id == proxy.HAPROXY_TASK_ID:
            return Status("running" if self._hosts.haproxies[self._host].runs else "waiting", exits=1)
        if (instance := self._hosts.instances.get((self._host, task_id))) is None:
            return Status("ended")
        return Status("running", instance.task.digest, instance.pid, EPOCH_MS + int(1000 * instance.started_s))

    def start(self, task_id: str, task: Task) -> None:
        self._hosts.start_instance(self._host, task_id, task)

    async def stop(self, task_id: str) -> None:
        await asyncio.sleep(_STOP_DURATION_S)
        self._hosts.instances.pop((self._host, task_id), None)


class _Runner(Runner):
    """A runner that binds no real ports. It assigns the lowest free port, so that ports are reused across services."""

    def __init__(self, hosts: "LoadedHosts", agent: Agent, directory: Path) -> None:
        super().__init__(agent, directory, user=pwd.getpwuid(os.geteuid()).pw_name)
        self.supervisor = cast(Any, hosts.supervisors[agent.name])
        self._hosts = hosts

    def set_desired(self, wanted: Mapping[str, Assignment]) -> None:
        if wanted == self._desired and self._background:
            return  # it polls anyway
        for (host, task_id), each in self._hosts.instances.items():
            each.ending = each.ending or (host == self._agent.name and task_id not in wanted)
        super().set_desired(wanted)

    def _choose_port(
        self, _task_id: str, _assignment: Assignment, before: ServiceInstance | None, _status: Status
    ) -> int:
        held = {each.port for each in self._agent.instances}
        return next(port for port in itertools.count(8000) if port not in held) if before is None else before.port

    async def _stop_task(self, task_id: str, status: Status, instance: ServiceInstance | None) -> None:
        await asyncio.sleep(self._hosts.stalled_until_s - self._hosts.now_s)
        await super()._stop_task(task_id, status, instance)

    async def _drain(self, _port: int, _longest_s: float) -> None:
        await asyncio.sleep(_DRAIN_DURATION_S)


class LoadedHosts(DeployingHosts):
    """Simulated hosts whose services receive requests through HAProxy. Scenarios set or read these attributes:

    - `cpus`: the total CPU demand of the requests.
    - `response_ms`: the response time, which does not depend on the number of instances.
    - `unmeasured_hosts`: hosts that cannot measure CPU usage.
    - `hangs`: if true, the next instance never becomes ready.
    - `stalled_until_s`: no host stops an instance before this time.
    - `instances`: the running instances, by host and id.
    - `tables`: the firewall rules of each host.
    """

    def __init__(self, nodes: tuple[str, ...], directory: Path, seed: int) -> None:
        self.instances: dict[tuple[str, str], Instance] = {}
        self.haproxies = {host: SimHAProxy(self, directory / host / "haproxy.cfg") for host in PROXIES}
        self.supervisors = {host: _Supervisor(self, host, directory / host) for host in _ADDRESSES}
        self.tables: dict[str, str] = {}
        self.cpus, self.response_ms, self.hangs = 0.0, 10, False
        self.stalled_until_s = 0.0
        self.unmeasured_hosts: set[str] = set()
        self._instance_rng = random.Random(f"{seed} instances")
        self._pids = itertools.count(1000)
        self._bound: dict[tuple[str, int], tuple[str, str]] = {}  # the last instance at each address and port
        super().__init__(nodes, directory, seed)

    def address(self, host: str) -> str:
        """The IP address of a host."""
        return _ADDRESSES[host]

    def start_agent(self, host: str) -> Agent:
        """Starts the agent of a host. Any agent may become the deployment controller."""
        agent = Hosts.start_agent(self, host)
        self.run_on(host, self._begin)
        return agent

    async def _begin(self, agent: Agent) -> None:
        """Starts the agent's components in the same order as `kvfleet.agent.server`."""
        client, home, requests = self.clients[agent.name], self._homes / agent.name, None
        runner, deployed = _Runner(self, agent, home), DeployedServices(client, agent.registry)
        services = ("*",) * (agent.name in WORKERS)
        assignments = AssignmentSync(client, agent, runner, home, services=services, labels={}, user="nobody")
        if agent.name in PROXIES:
            own = Proxy(agent, runner, home, Frontend(Address("127.0.0.1", 80)), deployed, Certificates(home, (), ""))
            own._api, requests = cast(Any, self.haproxies[agent.name]), own.requests
            assignments.reporters.append(own.report)
            await own.start()
        meter = LoadMeter(runner, deployed, requests, partial(self._usage, agent.name))
        assignments.reporters.append(meter.report)
        await deployed.start()
        await meter.start()
        if services:
            wall = Firewall(agent, home, PROXIES, runner.is_running)
            await wall.start()
            runner.before_start = wall.before_start
            assignments.reporters.append(wall.report)
        await assignments.start({})
        self._controllers[agent.name] = Controller(client, agent.name, agent.registry)
        await self._controllers[agent.name].start()

    # -- processes

    def start_instance(self, host: str, task_id: str, task: Task) -> None:
        """Start the simulated process of an instance."""
        ready_s, self.hangs = math.inf if self.hangs else self.now_s + self._instance_rng.uniform(1.0, 8.0), False
        instance = self.instances[host, task_id] = Instance(host, task, next(self._pids), self.now_s, ready_s)
        instance.started_open = self.is_open(instance, UNKNOWN_ADDRESS)
        self._bound[self.address(host), instance.port] = host, task_id

    def listener(self, address: str, port: int) -> Instance | None:
        """The instance that accepts connections at an address."""
        instance = self.instances.get(self._bound.get((address, port), ("", "")))
        return instance if instance is not None and instance.ready_s <= self.now_s else None

    async def check(self, instance: ServiceInstance) -> str | None:
        """Simulate a health check. Return the problem, or None if the instance is healthy."""
        return None if self.listener(instance.host, instance.port) else "nothing listens"

    def _usage(self, host: str, pid: int, _with_memory: bool) -> Usage:
        if host in self.unmeasured_hosts:
            raise OSError("/proc cannot be read")
        return Usage(next(each.cpu_s for each in self.instances.values() if each.pid == pid), 0.0)

    def serve_second(self) -> dict[str, list[tuple[Instance, int, int]]]:
        """Advances one second, and returns the requests served by each running HAProxy."""
        self.run_second()
        served, counts = {host: each.serve() for host, each in self.haproxies.items() if each.runs}, Counter[int]()
        for instance, count, _ in itertools.chain(*served.values()):
            counts[instance.pid] += count
        cpus = self.cpus * self._instance_rng.uniform(1 - _CPU_NOISE, 1 + _CPU_NOISE) / max(1, counts.total())
        for instance in self.instances.values():
            if (age_s := self.now_s - instance.ready_s) >= 0:
                instance.cpu_s += 1.0 if age_s < _WARM_UP_S else min(1.0, cpus * counts[instance.pid])
        return served

    # -- nftables

    async def nft(self, *arguments: str, text: str = "") -> str:
        """Simulate the `nft` command. The host is inferred from the name of the firewall table."""
        host = next(each for each in WORKERS if each.replace("-", "_") in (text or arguments[-1]))
        await asyncio.sleep(_FIREWALL_LOAD_DURATION_S)
        if text:
            self.tables[host] = text
        if host not in self.tables:
            raise FirewallUnavailable("no such table")
        return self.tables[host]

    def is_open(self, instance: Instance, source: str) -> bool:
        """Whether a connection from the address `source` gets through the firewall."""
        for ports, allowed, verdict in _PORT_RULE.findall(self.tables.get(instance.host, "")):
            if str(instance.port) in ports.split(", ") and allowed in ("", source):
                return bool(verdict == "accept")
        return True


@contextmanager
def loaded_hosts(nodes: tuple[str, ...], seed: int) -> Iterator[LoadedHosts]:
    """Yields simulated hosts. Their store is running, but their agents are not started yet."""
    with simulated_agents(seed, proxy, firewall) as directory, ExitStack() as stack:
        hosts = LoadedHosts(nodes, directory, seed)
        use_virtual_time(stack, hosts)
        for owner, name, substitute in (
            (limits, "FLEET_RECONCILE_S", 2.0),  # agents poll less often, to save CPU time
            (agents, "is_own_address", lambda _: True),
            (HealthChecker, "run_check", hosts.check),
            (Resolver, "_keep_resolving", mock.AsyncMock()),  # there is no DNS
            (proxy, "find_executable", lambda: "haproxy"),
            (Proxy, "_validate_config", mock.AsyncMock()),
            (RequestDurations, "listen", mock.Mock()),  # there are no sockets
            (firewall, "nft", hosts.nft),
        ):
            stack.enter_context(mock.patch.object(owner, name, substitute))
        stack.callback(hosts.close)
        yield hosts
