"""Simulated hosts with agents and services, and a simulated store: checks the guarantees of the registry.

A run simulates 6 hosts and 3 nodes for some minutes. The seed chooses the faults: agents are killed, hosts are
partitioned, and nodes fail. After each second, the instances that every agent lists are compared with the true state:

1. An instance that was listed stays listed, unless it was deregistered or its own host was silent for several seconds.
   An instance on a silent host may be omitted from the list, but the registry must keep its record.
2. A deregistered instance does not reappear.
3. However many hosts are cut off, at least half of a service's instances are listed.
4. After all faults have healed, all agents list exactly the existing instances.
"""

import random
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any, Final
from unittest import mock

from kvfleet import limits
from kvfleet.registry import agent as agents
from kvfleet.registry import checks
from kvfleet.registry.agent import Agent
from kvfleet.registry.registry import Registry
from kvfleet.registry.rows import Check, ServiceInstance, edit_instance, instances_table
from kvjepsen.simulator.running.run import Result
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.errors import KvError, LocalError
from kvstore.http import HttpServer
from kvstore.model import commands
from kvstore.raft.context import RaftSettings
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry
from kvstore.telemetry.metrics import Metrics
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SIM_SETTINGS, silence_logs
from kvstore.testing.loop import EPOCH_MS, SimLoop

NODES: Final = ("n1", "n2", "n3")
HOSTS: Final = tuple(f"web-{number}" for number in range(6))
SERVICES: Final = ("shop", "news")

_FAULT_PHASE_S: Final = 180
_FAULT_FREE_PHASE_S: Final = 60
_EVENT_CHANCE: Final = 0.25  # in each second of the fault phase
_STEP_S_MAX: Final = 60.0  # for one call of `run_in_loop`
# A lease is renewed every third of its TTL, so a host that is silent for less than this keeps its lease.
_SILENT_S_MIN: Final = limits.FLEET_LEASE_S / 2
_RECOVERY_S_MAX: Final = 40.0


def _only_advances_log_time(entry: LogEntry) -> bool:
    data, _index, _term = entry
    return data[:1] == REGULAR_ENTRY and list(commands.decode(data[1:]).ops) == [commands.expire_keys(0)]


class Hosts:
    """A simulated cluster with its HTTP servers, and hosts whose agents connect to them."""

    def __init__(
        self, nodes: tuple[str, ...], directory: Path, seed: int = 1, settings: RaftSettings = SIM_SETTINGS
    ) -> None:
        self.cluster = SimCluster(nodes, seed=seed, settings=settings)
        self.agents: dict[str, Agent] = {}
        """The running agents, by host."""
        self.clients: dict[str, AsyncClient] = {}
        self._cut_off: set[str] = set()
        self._directory = directory
        self._loops: dict[str, SimLoop] = {}
        self._servers: list[tuple[SimLoop, HttpServer]] = []
        self._scheduled: list[tuple[float, Callable[[], Any]]] = []  # (when it is due, the work)

        for node in nodes:
            self.start_node(node)
        self.cluster.run_for(5)

    @property
    def now_s(self) -> float:
        """The current virtual time, in seconds."""
        return self.cluster.time.now

    @property
    def last_index(self) -> int:
        """The last index of the longest log."""
        return max(monitor.journal.last_index for monitor in self.cluster.monitors.values())

    @property
    def connected(self) -> set[str]:
        """The hosts whose agents run and are not cut off."""
        return self.agents.keys() - self._cut_off

    @contextmanager
    def expect_no_writes(self) -> Iterator[None]:
        """Raise Violation if the fleet writes during the block. No node may restart meanwhile.

        The store itself may add one entry for each session that expires.
        """
        node = self.cluster.node(self.cluster.names[0])
        assert node is not None
        committed = self.cluster.invariants.committed
        began_s = self.now_s
        index_before = self.last_index
        committed_before = len(committed)
        sessions_before = len(node.machine.sessions)

        yield

        added = self.last_index - index_before  # committed or not
        expired_sessions = sessions_before - len(node.machine.sessions)
        if added > expired_sessions or not all(map(_only_advances_log_time, committed[committed_before:])):
            raise Violation(f"a quiet fleet has added {added} entries to the log in {self.now_s - began_s:.0f} s")

    def address(self, _host: str) -> str:
        """The IP address of a host."""
        return "127.0.0.1"

    def schedule(self, seconds: float, work: Callable[[], Any]) -> None:
        """Schedules `work` to be called by `run_second` after `seconds`."""
        self._scheduled.append((self.now_s + seconds, work))

    def run_second(self) -> bool:
        """Advances one second and runs the work that is due. Returns whether any work is still scheduled."""
        self.cluster.run_for(1.0)
        due = [work for due_s, work in self._scheduled if due_s <= self.now_s]
        self._scheduled = [(due_s, work) for due_s, work in self._scheduled if due_s > self.now_s]
        for work in due:
            work()
        return bool(self._scheduled)

    def start_node(self, name: str) -> None:
        """Starts a node of the store, and its HTTP server."""
        self.cluster.start(name)
        self.cluster.run_for(0.001)  # lets the process create its node
        node = self.cluster.node(name)
        loop = self.cluster.processes[name].loop
        assert node is not None
        self.cluster.network.up(_http_host(name), loop)

        address = _http_host(name), 80
        server = HttpServer(node, Metrics(), listen=address)
        self._servers.append((loop, server))
        server.listener.listens_elsewhere(address)  # on the simulated network, instead of a real socket
        self.run_in_loop(loop, server.start())
        self.run_in_loop(loop, loop.create_server(server.listener.new_protocol, *address))

    def kill_node(self, name: str) -> None:
        """Kills a node and its HTTP server, as by SIGKILL."""
        node_loop = self.cluster.processes[name].loop
        self._servers = [(loop, server) for loop, server in self._servers if loop is not node_loop]
        self.cluster.kill(name)
        self.cluster.network.process_ended(_http_host(name))

    def start_agent(self, host: str) -> Agent:
        """Starts the agent of a host, with the host's existing files."""
        loop = SimLoop(self.cluster.time, name=host)  # type: ignore[abstract]
        self._loops[host] = loop
        self.cluster.network.up(host, loop)

        async def begin() -> Agent:
            endpoints = [f"http://{_http_host(node)}" for node in self.cluster.first_names]
            client = AsyncClient(endpoints, discover=False, pacing=Pacing(now=loop.time))
            self.clients[host] = client
            agent = Agent(client, self._directory / host, name=host, address=self.address(host))
            await agent.start()
            return agent

        self.agents[host] = self.run_in_loop(loop, begin())
        return self.agents[host]

    def kill_agent(self, host: str) -> None:
        """Kills the agent of a host, as by SIGKILL."""
        self._loops.pop(host).kill()
        self.cluster.network.process_ended(host)
        del self.agents[host]
        del self.clients[host]

    def run_on(self, host: str, work: Callable[[Agent], Coroutine[Any, Any, Any]]) -> Any:
        """Runs `work` with the agent of `host`, on that host's loop, and returns the result."""
        return self.run_in_loop(self._loops[host], work(self.agents[host]))

    def age_s(self, host: str) -> float:
        """How stale the responses of an agent may be, in seconds."""

        async def age(agent: Agent) -> float:
            return agent.age_s()

        return float(self.run_on(host, age))

    def register(self, host: str, service: str, port: int) -> str:
        """Registers an instance that is healthy at once, and returns its id."""
        instance = ServiceInstance(f"{service}-{port}", service, "127.0.0.1", port, created_at_ms=0, check=Check())
        self.run_on(host, lambda agent: agent.register(instance))
        return instance.id

    def cut_off(self, host: str) -> None:
        """Partitions the host from the store, in both directions."""
        self._cut_off.add(host)
        for node in self.cluster.first_names:
            self.cluster.network.block(host, _http_host(node))
            self.cluster.network.block(_http_host(node), host)

    def connect(self, host: str) -> None:
        """Reconnects a host that `cut_off` has partitioned from the store."""
        self._cut_off.discard(host)
        for node in self.cluster.first_names:
            self.cluster.network.heal(host, _http_host(node))
            self.cluster.network.heal(_http_host(node), host)

    def run_in_loop(self, loop: SimLoop, work: Coroutine[Any, Any, Any]) -> Any:
        """Runs the simulation until `work` completes on `loop`."""
        task = loop.as_future(work)
        self.cluster.time.run(lambda: task.done() or self.cluster.error is not None, self.now_s + _STEP_S_MAX)
        if self.cluster.error is not None:
            raise self.cluster.error
        return task.result()

    def close(self) -> None:
        """Stops all agents and the cluster."""
        for host, agent in self.agents.items():
            self.run_in_loop(self._loops[host], agent.stop())
            self.run_in_loop(self._loops[host], self.clients[host].close())
        self.cluster.close()


def _http_host(node: str) -> str:
    return f"http.{node}"


@dataclass(slots=True)
class _Instance:
    host: str
    service: str
    deregistered: bool = False


@dataclass(slots=True)
class _Outage:
    """An interval in which a host does not reach the store."""

    since_s: float
    until_s: float = float("inf")


@dataclass(slots=True)
class _GroundTruth:
    """The true instances and outages of a run.

    By host, `reported` has the instances that its agent has listed, and `forgotten` those of them that it has dropped
    after their deregistration.
    """

    instances: dict[str, _Instance] = field(default_factory=dict)
    outages: dict[str, list[_Outage]] = field(default_factory=lambda: {host: [] for host in HOSTS})
    reported: dict[str, set[str]] = field(default_factory=lambda: {host: set() for host in HOSTS})
    forgotten: dict[str, set[str]] = field(default_factory=lambda: {host: set() for host in HOSTS})

    def may_have_lost_lease(self, host: str, refreshed_s: float, now_s: float) -> bool:
        """Whether `host` may have been without its lease at the time `refreshed_s`.

        That is so if it was unreachable for long enough to lose the lease, and had not yet had time to recover.
        """
        for outage in self.outages[host]:
            silent_s = min(now_s, outage.until_s) - outage.since_s
            has_recovered = refreshed_s - outage.until_s >= _RECOVERY_S_MAX
            if silent_s >= _SILENT_S_MIN and not has_recovered:
                return True
        return False


class Violation(AssertionError):
    """An agent listed an instance that it must not, or omitted one that it must list."""


class _Run:
    def __init__(self, seed: int, directory: Path) -> None:
        self._rng = random.Random(seed)
        self._hosts = Hosts(NODES, directory, seed)
        self._truth = _GroundTruth()
        self._port = 0
        self._unknown_deregistrations: set[str] = set()  # instances whose deregistration was not answered
        self.faults = 0

    def execute(self) -> float:
        """Runs the scenario and returns its duration in virtual time. Raises Violation."""
        hosts = self._hosts
        rng = self._rng
        for host in HOSTS:
            hosts.start_agent(host)
            for service in SERVICES:
                self._register(host, service)

        events: tuple[Callable[[], None], ...] = (
            self._register_one,
            self._deregister,
            self._deregister_elsewhere,
            self._kill_agent,
            self._cut_off,
            self._kill_nodes,
        )
        ends_s = hosts.now_s + _FAULT_PHASE_S
        has_open_faults = True
        while hosts.now_s < ends_s or has_open_faults:
            has_open_faults = hosts.run_second()
            if hosts.now_s < ends_s and rng.random() < _EVENT_CHANCE:
                event = rng.choice(events)
                event()
            self._check_agents()

        hosts.cluster.run_for(_FAULT_FREE_PHASE_S)
        self._check_agents()
        self._check_final_state()
        return hosts.now_s

    def close(self) -> None:
        self._hosts.close()

    # -- events and faults

    def _register(self, host: str, service: str) -> None:
        self._port += 1
        name = self._hosts.register(host, service, self._port)
        self._truth.instances[name] = _Instance(host, service)

    def _register_one(self) -> None:
        if self._hosts.agents:
            self._register(self._rng.choice(sorted(self._hosts.agents)), self._rng.choice(SERVICES))

    def _random_instance(self, running: bool) -> str | None:
        """Return a random registered instance, or None.

        The agent of its host must be running if `running` is true, and must be down otherwise.
        """
        hosts = [host for host in HOSTS if (host in self._hosts.agents) == running]
        candidates = [
            name
            for name, instance in self._truth.instances.items()
            if instance.host in hosts and not instance.deregistered
        ]
        return self._rng.choice(candidates) if candidates else None

    def _deregister(self) -> None:
        if (name := self._random_instance(running=True)) is not None:
            self._hosts.run_on(self._truth.instances[name].host, lambda agent: agent.deregister(name))
            self._truth.instances[name].deregistered = True

    def _deregister_elsewhere(self) -> None:
        """Deregisters an instance whose agent is down, by editing its record in the store from another host."""
        name = self._random_instance(running=False)
        if name is None or not self._hosts.agents:
            return

        instance = self._truth.instances[name]
        other_host = min(self._hosts.agents)
        client = self._hosts.clients[other_host]
        try:
            # A change that returns None removes the instance.
            self._hosts.run_on(other_host, lambda _: edit_instance(client, instance.host, name, change=lambda _: None))
        except KvError, LocalError:
            self._unknown_deregistrations.add(name)
        instance.deregistered = True  # even if the outcome is unknown, agents may drop it from now on

    def _kill_agent(self) -> None:
        if len(self._hosts.agents) < 2:
            return

        host = self._rng.choice(sorted(self._hosts.agents))
        self._hosts.kill_agent(host)
        outage = self._record_outage(host)
        self._truth.reported[host].clear()
        self._truth.forgotten[host].clear()

        def restart() -> None:
            self._hosts.start_agent(host)
            outage.until_s = self._hosts.now_s

        self._hosts.schedule(self._rng.choice((1.0, 4.0, 30.0)), restart)
        if self._rng.random() < 0.5:
            self._hosts.schedule(2.0, self._deregister_elsewhere)

    def _cut_off(self) -> None:
        """Partitions one to three hosts from the store."""
        for host in self._rng.sample(HOSTS, self._rng.choice((1, 2, 3))):
            self._hosts.cut_off(host)
            duration_s = self._rng.choice((2.0, 15.0, 45.0))
            outage = self._record_outage(host)
            self._hosts.schedule(duration_s, partial(self._connect, host, outage))

    def _connect(self, host: str, outage: _Outage) -> None:
        self._hosts.connect(host)
        outage.until_s = self._hosts.now_s

    def _kill_nodes(self) -> None:
        """Kills one or two of the three nodes."""
        for node in self._rng.sample(NODES, self._rng.choice((1, 2))):
            if node in self._hosts.cluster.processes:
                self._hosts.kill_node(node)
                self.faults += 1
                self._hosts.schedule(self._rng.choice((3.0, 20.0, 60.0)), partial(self._hosts.start_node, node))

    def _record_outage(self, host: str) -> _Outage:
        self.faults += 1
        outage = _Outage(self._hosts.now_s)
        self._truth.outages[host].append(outage)
        return outage

    # -- checks

    def _check_agents(self) -> None:
        """Checks what each agent knows (`registered`) and what it lists (`healthy`) against the truth."""
        truth = self._truth
        now_s = self._hosts.now_s
        for observer, agent in self._hosts.agents.items():
            refreshed_s = now_s - self._hosts.age_s(observer)
            registered = {entry.instance.id for name in SERVICES for entry in agent.registry.service(name).instances}
            healthy = {entry.instance.id for name in SERVICES for entry in agent.registry.service(name).healthy}

            # Rule 2: a deregistered instance does not reappear.
            if reappeared := (truth.forgotten[observer] & registered):
                raise Violation(f"{observer} lists the deregistered {min(reappeared)} again")

            # Rule 1: an instance that was listed stays listed.
            for name in truth.reported[observer] - registered:
                if not truth.instances[name].deregistered:
                    raise Violation(f"{observer} has forgotten {name}, which was not deregistered")
            for name in truth.reported[observer] - healthy:
                instance = truth.instances[name]
                if not instance.deregistered and not truth.may_have_lost_lease(instance.host, refreshed_s, now_s):
                    raise Violation(f"{observer} no longer lists {name}, although {instance.host} has had no fault")

            # Rule 3: at least half of a service's instances are listed, of those that were ever listed and still exist.
            for service in SERVICES:
                seen = (truth.reported[observer] | healthy) & registered
                known = {name for name in seen if truth.instances[name].service == service}
                if 2 * len(known & healthy) < len(known):
                    raise Violation(f"{observer} lists {len(known & healthy)} of {len(known)} instances of {service}")

            truth.reported[observer] |= healthy
            truth.forgotten[observer] |= {
                name
                for name in truth.reported[observer] - registered
                if truth.instances[name].deregistered and name not in self._unknown_deregistrations
            }

    def _check_final_state(self) -> None:
        registered = {name for name, instance in self._truth.instances.items() if not instance.deregistered}
        for observer, agent in self._hosts.agents.items():
            listed = {entry.instance.id for name in SERVICES for entry in agent.registry.service(name).healthy}
            mismatched = listed.symmetric_difference(registered)
            if wrong := mismatched - self._unknown_deregistrations:
                raise Violation(f"in the end {observer} is wrong about {min(wrong)}; {agent.problems}")


@contextmanager
def simulation_directory(seed: int, *writers: ModuleType) -> Iterator[Path]:
    """Seeds `random` and yields a temporary directory. The modules in `writers` write files without syncing."""
    silence_logs()
    state = random.getstate()
    random.seed(seed)
    with TemporaryDirectory(prefix="kv-fleet-") as directory, ExitStack() as stack:
        for module in writers:
            stack.enter_context(mock.patch.object(module, "write_atomically", _write_unsynced))
        # A killed agent never closes its client, so the warning about that is turned off.
        stack.enter_context(mock.patch("kvstore.client._http.pool._forgotten", return_value=None))
        yield Path(directory)
    random.setstate(state)


def _write_unsynced(path: Path, text: str, **_: Any) -> None:
    path.unlink(missing_ok=True)  # ext4 flushes a file that is truncated and rewritten
    path.write_text(text)


# The mutants: each function returns a patch that injects the bug which its docstring describes.


def _silent_hosts_always_omitted() -> Any:
    """Instances on silent hosts are never listed, even if too few others remain."""
    return mock.patch.object(
        Registry,
        "_routable_instances",
        lambda _self, entries: tuple(entry for entry in entries if entry.instance.healthy and entry.connected),
    )


def _restarted_agent_registers_again() -> Any:
    """A restarted agent registers all its instances again, even those deregistered meanwhile."""

    async def adopt(self: Agent) -> None:
        registered = await instances_table(self._client).get(self.name)
        self._state.published = agents.LastWrite(0 if registered is None else registered.revision)

    return mock.patch.object(Agent, "_apply_external_edits", adopt)


def _silent_hosts_are_forgotten_at_once() -> Any:
    """The instances of a silent host are forgotten after seconds, instead of after an hour."""
    return mock.patch.object(limits, "FLEET_HOST_EXPIRY_S", 5.0)


MUTANTS: Final[dict[str, Callable[[], Any]]] = {
    "silent-hosts-count-for-nothing": _silent_hosts_always_omitted,
    "agents-register-again": _restarted_agent_registers_again,
    "forgotten-at-once": _silent_hosts_are_forgotten_at_once,
}


def simulate_services(seed: int, mutant: str | None = None) -> Result:
    """Runs the registry scenario for one seed."""
    mutate: Callable[[], Any] = MUTANTS[mutant] if mutant else nullcontext
    with simulation_directory(seed, agents) as directory, mutate():
        run = _Run(seed, directory)

        def wall_ms() -> int:
            return EPOCH_MS + int(1000 * run._hosts.now_s)

        with mock.patch.object(agents, "wall_ms", wall_ms), mock.patch.object(checks, "wall_ms", wall_ms):
            problem = None
            try:
                run.execute()
            except Violation as violation:
                problem = str(violation)
            run.close()
        return Result(seed, problem, trace_hash="", simulated_s=run._hosts.now_s, counts={"faults": run.faults})
