"""Simulated hosts that run services, and a simulated store: checks the guarantees of deployments.

A run deploys a series of releases of two services, some of them faulty, for some minutes of virtual time. Services are
also removed and redeployed. The seed chooses the faults: all processes of a host crash, agents are killed, hosts are
partitioned, and nodes fail. Agents, runners, controllers and the store run their real code. The services' processes and
the results of HAProxy's checks are simulated. These invariants are checked after each second:

1. The number of ready instances does not fall below its value before the deployment, whatever the new release does.
2. A `single` service has at most one process.
3. No instance runs twice, on two hosts.
4. After all faults have healed, the last release that could be completed is complete. A removed service has no
   process and no record left, and is not reported as removed until then.
5. After that, each kind of faulty release is deployed, and must fail with the correct reason. This includes a release
   that crashes only after its deployment has completed.

The service `shop` has a fixed port, which its old instances still hold when new ones start.
"""

import dataclasses
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Final
from unittest import mock

import msgspec

from kvfleet.controller import controller, rollout
from kvfleet.controller.controller import Controller
from kvfleet.deploy import configuration, deployments, release_store
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import (
    DeploymentStatus,
    DeploymentStrategy,
    HostStatus,
    ServiceSpec,
    find_release,
    release_key,
    serving_target,
)
from kvfleet.deploy.reports import ProxyStatus
from kvfleet.deploy.sealing import PrivateKey
from kvfleet.host import assignments, host_keys, local_state, preparation, task_reports
from kvfleet.host.assignments import AssignmentSync
from kvfleet.process import ports, runner
from kvfleet.registry import agent as agents
from kvfleet.registry import checks
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance
from kvjepsen.simulator.platform.fleet import NODES, Hosts, Violation, simulation_directory
from kvjepsen.simulator.platform.machines import LEASE_MARGIN_S, Machine, Process, SimRunner
from kvjepsen.simulator.running.run import Result
from kvstore.client import AsyncClient
from kvstore.encryption.cipher import KEY_BYTES
from kvstore.errors import KvError, LocalError
from kvstore.raft.context import RaftSettings
from kvstore.testing.loop import EPOCH_MS

HOSTS: Final = tuple(f"web-{number}" for number in range(4))
SHOP: Final = "shop"
SINGLETON: Final = "lonely"

_FAULT_PHASE_S: Final = 240
_FAULT_FREE_PHASE_S: Final = 150
_READY_KNOWN_S: Final = 15  # the longest a controller takes to learn that an instance is ready
_STRATEGY: Final = DeploymentStrategy(deadline_s=60.0)
# With the defaults, heartbeats and snapshots would take most of a run's CPU time.
_SLOW_STORE: Final = RaftSettings(
    heartbeat_s=0.5, election_s_min=1.6, election_s_max=2.4, snapshot_log_bytes=200_000, log_keep_bytes=50_000
)
_PORT: Final = 7000
_SHOP_REPLICAS: Final = 3
_EVENT_CHANCE: Final = 0.1  # in each second of the fault phase
_STATUS_POLL_S: Final = 5
_RELEASE_KINDS: Final = ("good", "good", "good", "good", "crashes", "late", "brief", "agent-only", "proxy-only")
# Bad releases with the reason that must be reported; `kvjepsen.simulator.platform.machines` describes them.
_FAILURE_REASONS: Final = {
    "late": "nothing listens",
    "agent-only": "fails the check of HAProxy",
    "brief": "ended with status 3",
    "unsteady": "ended with status 3",
}


class DeployingHosts(Hosts):
    """Hosts whose agents run the deployed services; any of them may be the controller."""

    def __init__(self, nodes: tuple[str, ...], directory: Path, seed: int = 1) -> None:
        self.machines: dict[str, Machine] = {}
        self._addresses: dict[str, str] = {}
        self._process_rng = random.Random(f"{seed} instances")
        self._controllers: dict[str, Controller] = {}  # keeps their tasks alive: the loop holds only weak references
        super().__init__(nodes, directory, seed, _SLOW_STORE)

    def address(self, host: str) -> str:
        """The IP address of a host. Hosts are numbered in the order of their first start."""
        return self._addresses[host]

    def machine_at(self, address: str) -> Machine | None:
        """The machine with this IP address."""
        for host, host_address in self._addresses.items():
            if host_address == address:
                return self.machines[host]
        return None

    def processes(self) -> list[tuple[str, Process]]:
        """The processes of all hosts, with their task ids."""
        return [id_and_process for machine in self.machines.values() for id_and_process in machine.processes.items()]

    def start_agent(self, host: str) -> Agent:
        """Starts the agent of a host, with the host's existing files and processes."""
        if host not in self.machines:
            self.machines[host] = self._new_machine(host)
            self._addresses[host] = f"10.0.0.{len(self.machines)}"

        async def begin(agent: Agent) -> None:
            await self._start_components(agent, SimRunner(agent, self.machines[host]))
            self._controllers[host] = Controller(self.clients[host], host, agent.registry)
            await self._controllers[host].start()

        agent = super().start_agent(host)
        self.run_on(host, begin)
        return agent

    def _new_machine(self, host: str) -> Machine:
        machine = Machine(host, self._directory / host, lambda: self.now_s, self._process_rng)
        machine.stop_s = self._process_rng.uniform(0.5, 3.5)
        return machine

    async def _start_components(self, agent: Agent, runner: SimRunner) -> None:
        home = self._directory / agent.name
        sync = AssignmentSync(self.clients[agent.name], agent, runner, home, services=("*",), labels={}, user="nobody")
        sync.reporters.append(self._with_proxy_report)
        await sync.start({})

    def _with_proxy_report(self, status: HostStatus) -> HostStatus:
        """Add what a HAProxy on the reporting host would find in its health checks of all instances."""
        up = []
        down = {}
        for task_id, process in self.processes():
            if self.machines[process.host].passes_proxy_check(process.port):
                up.append(task_id)
            else:
                down[task_id] = "status 400"
        return msgspec.structs.replace(status, proxy=ProxyStatus(tuple(sorted(up)), down))

    async def check_health(self, instance: ServiceInstance) -> str | None:
        """Simulate an agent's health check. Return the problem, or None if the instance is healthy."""
        machine = self.machine_at(instance.host)
        return None if machine and machine.passes_agent_check(instance.port) else "nothing listens"

    def close(self) -> None:
        """Kills the cluster and all agents."""
        for host in [*self.agents]:
            self.kill_agent(host)
        self.cluster.close()


class _Run:
    def __init__(self, seed: int, directory: Path) -> None:
        self._rng = random.Random(seed)
        self.hosts = DeployingHosts(NODES, directory, seed)
        self._ready_min = 0  # the instances of `shop` that invariant 1 requires now
        self._minimum_may_rise = True  # until the "unsteady" release is deployed
        self._steady_s = 0  # for how long all replicas of `shop` have been serving
        self._removing: set[str] = set()  # the services whose removal was requested since their last release
        self.counts = {"faults": 0, "deployments": 0, "removals": 0}

    def execute(self) -> None:
        """Runs the scenario. Raises Violation."""
        self._start_services()
        self._run_fault_phase()
        for _ in range(_FAULT_FREE_PHASE_S):
            self.hosts.cluster.run_for(1.0)
            self._check_invariants()
        self._check_final_state()

        self._deploy_bad_releases()

        self._ready_min = 0
        for name in (SHOP, SINGLETON):
            self._remove_and_check(name)
        self.hosts.cluster.run_for(LEASE_MARGIN_S + 10.0)
        self._check_final_state()

    def _start_services(self) -> None:
        """Deploys both services, and checks that each survives the restart of an agent."""
        hosts = self.hosts
        for host in HOSTS:
            hosts.start_agent(host)
        self._deploy(SHOP, "good")
        self._deploy(SINGLETON, "good")
        hosts.cluster.run_for(60)

        self._ready_min = _SHOP_REPLICAS
        self._check_invariants()
        for name in (SHOP, SINGLETON):
            self._restart_without_store(name)

    def _run_fault_phase(self) -> None:
        """Runs with random events, and then until the last fault has healed."""
        hosts = self.hosts
        releases = (self._deploy_random_release,) * 4  # four times as likely as each other event
        events = (self._kill_agent, self._cut_off, self._kill_nodes, *releases, self._remove_service, self._break_host)

        ends_s = hosts.now_s + _FAULT_PHASE_S
        has_open_faults = True
        while hosts.now_s < ends_s or has_open_faults:
            has_open_faults = hosts.run_second()
            if hosts.now_s < ends_s and self._rng.random() < _EVENT_CHANCE:
                event = self._rng.choice(events)
                event()
            self._check_invariants()

    # -- events and faults

    def _request(self, work: Callable[[Deployments], Any]) -> Any:
        """Send a request from a random host, and return the result; None if the host cannot reach the store."""
        host = self._rng.choice(sorted(self.hosts.agents))
        client: AsyncClient = self.hosts.clients[host]
        try:
            return self.hosts.run_on(host, lambda _: work(Deployments(client)))
        except KvError, LocalError:
            return None

    def _deploy(self, name: str, kind: str) -> None:
        # Make each command unique, because release numbers are reused after a removal.
        command = f"{kind} {self.counts['deployments']}"
        if name == SHOP:
            spec = ServiceSpec(command=command, replicas=_SHOP_REPLICAS, port=_PORT, route="/", strategy=_STRATEGY)
        else:
            spec = ServiceSpec(command=command, single=True, route="/lonely", strategy=_STRATEGY)

        release = self._request(lambda deployments: deployments.deploy(name, spec))
        if release is not None:
            self.counts["deployments"] += 1
            self._removing.discard(name)

    def _restart_without_store(self, name: str) -> None:
        """Restarts an instance's agent while its host is partitioned for longer than its lease."""
        hosts = self.hosts
        host = next(host for host, machine in hosts.machines.items() if machine.serving(name))
        hosts.cut_off(host)
        hosts.kill_agent(host)
        hosts.start_agent(host)
        hosts.schedule(20.0, partial(hosts.connect, host))
        for _ in range(30):
            hosts.run_second()
            self._check_invariants()

    def _deploy_random_release(self) -> None:
        self._deploy(self._rng.choice((SHOP, SHOP, SINGLETON)), self._rng.choice(_RELEASE_KINDS))

    def _deploy_bad_releases(self) -> None:
        """Deploys each kind of faulty release, and checks that it fails with the correct reason."""
        self._deploy(SHOP, "good")
        self._await_status(DeploymentStatus.SUCCESS, "good")
        for kind, reason in _FAILURE_REASONS.items():
            if kind == "unsteady":  # it replaces good instances before it crashes
                self._ready_min = 0
                self._minimum_may_rise = False
            self._deploy(SHOP, kind)
            reported = self._await_status(DeploymentStatus.FAILED, kind)
            if reason not in reported:
                raise Violation(f"a release that is {kind!r} failed for another reason: {reported}")

    def _await_status(self, status: DeploymentStatus, kind: str) -> str:
        """Runs until the newest deployment of the service `shop` has `status`, and returns the reported reason."""
        for elapsed_s in range(1, 2 * _FAULT_FREE_PHASE_S + 1):
            self.hosts.cluster.run_for(1.0)
            self._check_invariants()
            if elapsed_s % _STATUS_POLL_S == 0:
                service, state = self._request(lambda deployments: deployments.services())[SHOP]
                if (state.latest.release, state.latest.status) == (service.release, status):
                    return str(state.latest.reason)
        raise Violation(f"a release that is {kind!r} is {state.latest.status}, not {status}")

    def _remove_service(self) -> None:
        name = self._rng.choice((SHOP, SINGLETON))
        if name == SHOP:
            self._ready_min = 0
        self._removing.add(name)  # even without a response: it may take effect until the next release
        was_removed = self._request(lambda deployments: _remove_service(deployments, name))
        if was_removed:
            self.counts["removals"] += 1

    def _remove_and_check(self, name: str) -> None:
        """Removes a service, and checks that it is reported as removed only after all its processes have ended."""
        self._request(lambda deployments: deployments.remove(name))
        for _ in range(_FAULT_FREE_PHASE_S):
            if not self._request(partial(_is_ending, name)):
                break
            self.hosts.cluster.run_for(1.0)
        if survivors := [task_id for task_id, process in self.hosts.processes() if process.service == name]:
            raise Violation(f"{survivors[0]} still runs, and {name} counts as removed")

    def _break_host(self) -> None:
        """Makes all processes of one host crash for a while. Only one host is broken at a time."""
        machines = self.hosts.machines
        if any(machine.is_crashing for machine in machines.values()):
            return
        host = self._rng.choice(HOSTS)
        self._ready_min = max(0, self._ready_min - machines[host].serving(SHOP))  # only this host's instances
        machines[host].start_crashing()
        self._heal_later((10.0, 40.0, 90.0), machines[host].heal)

    def _kill_agent(self) -> None:
        if len(self.hosts.agents) > 1:
            host = self._rng.choice(sorted(self.hosts.agents))
            self.hosts.kill_agent(host)
            self._heal_later((1.0, 5.0, 80.0), partial(self.hosts.start_agent, host))

    def _cut_off(self) -> None:
        host = self._rng.choice(HOSTS)
        self.hosts.cut_off(host)
        self._heal_later((5.0, 20.0, 90.0), partial(self.hosts.connect, host))

    def _kill_nodes(self) -> None:
        for node in self._rng.sample(NODES, self._rng.choice((1, 2))):
            if node in self.hosts.cluster.processes:
                self.hosts.kill_node(node)
                self._heal_later((3.0, 20.0, 60.0), partial(self.hosts.start_node, node))

    def _heal_later(self, durations_s: tuple[float, ...], heal: Callable[[], Any]) -> None:
        """Counts a fault, and schedules `heal` after a random one of `durations_s`."""
        self.counts["faults"] += 1
        self.hosts.schedule(self._rng.choice(durations_s), heal)

    # -- checks

    def _ready_count(self) -> int:
        return sum(machine.serving(SHOP) for machine in self.hosts.machines.values())

    def _has_complete_release(self) -> bool:
        """Whether the service `shop` currently exists, and one of its releases was deployed completely."""
        services = self._request(lambda deployments: deployments.services()) or {}
        if SHOP not in services:
            return False
        _, state = services[SHOP]
        return bool(state.good > 0)  # `good` is a release number

    def _check_invariants(self) -> None:
        if (ready := self._ready_count()) < self._ready_min:
            raise Violation(f"{ready} instances of {SHOP} are ready, of {self._ready_min}")
        self._restore_minimum_if_recovered()
        self._check_no_duplicates()

    def _restore_minimum_if_recovered(self) -> None:
        """A fault or a removal lowers `_ready_min`. This raises it again once `shop` has served steadily."""
        # What runs on a silent host may have been replaced or removed meanwhile, and ends when that host returns.
        staying = sum(self.hosts.machines[host].serving(SHOP, staying=True) for host in self.hosts.connected)
        if staying >= _SHOP_REPLICAS and self._minimum_may_rise:
            self._steady_s += 1
        else:
            self._steady_s = 0

        is_lowered = self._ready_min < _SHOP_REPLICAS
        has_recovered = self._steady_s >= _READY_KNOWN_S and SHOP not in self._removing
        if is_lowered and has_recovered and self._has_complete_release():
            self._ready_min = _SHOP_REPLICAS

    def _check_no_duplicates(self) -> None:
        """Checks invariants 2 and 3."""
        processes = self.hosts.processes()
        singletons = [f"{task_id} on {process.host}" for task_id, process in processes if process.service == SINGLETON]
        if len(singletons) > 1:
            raise Violation(f"{' and '.join(singletons)} run at once")
        task_ids = [task_id for task_id, _ in processes]
        if duplicates := {task_id for task_id in task_ids if task_ids.count(task_id) > 1}:
            raise Violation(f"{min(duplicates)} runs twice")

    def _check_final_state(self) -> None:
        """Checks invariant 4."""
        services = self._request(lambda deployments: deployments.services())
        running = [process for _, process in self.hosts.processes()]
        removed = {SHOP, SINGLETON} - services.keys()
        for name in sorted(removed):
            remains = [f"release {process.release}" for process in running if process.service == name]
            if not remains:
                remains = self._request(partial(_keys_mentioning, name))
            if remains:
                raise Violation(f"in the end {remains[0]} is left of {name}, which was removed")

        for name, (service, state) in services.items():
            latest = state.latest
            has_ended = latest.status in (DeploymentStatus.SUCCESS, DeploymentStatus.FAILED)
            if latest.release != service.release or not has_ended:
                raise Violation(f"in the end release {service.release} of {name} is {latest.status}")

            number, count = serving_target(service, state)  # the number is 0 if no release should run
            command = self._request(partial(_release_command, name, number)) if number else ""
            present = [(process.release, process.command) for process in running if process.service == name]
            expected = [(number, command)] * count if number else []
            if present != expected:
                raise Violation(f"in the end {present} run, and not {count} of release {number}, {command!r}")


async def _remove_service(deployments: Deployments, name: str) -> bool:
    """Returns True, which tells a success from the None of a request that failed."""
    await deployments.remove(name)
    return True


async def _is_ending(name: str, deployments: Deployments) -> bool:
    """Whether a removed service still has its rollout record."""
    return await deployments._client.get(f"fleet/rollout/{name}") is not None


async def _release_command(name: str, number: int, deployments: Deployments) -> str:
    release = await find_release(deployments._client, release_key(name, number))
    return "" if release is None else str(release.spec.command)


async def _keys_mentioning(name: str, deployments: Deployments) -> list[str]:
    """The keys whose name or value mentions the service."""
    rows = [row async for row in deployments._client.scan(prefix="fleet/")]
    return [key.decode() for key, record in rows if name.encode() in key or name.encode() in record.value]


def _host_key(path: str) -> PrivateKey:
    """A key that depends only on the host's name, so that a seed repeats exactly."""
    return PrivateKey(random.Random(Path(path).parent.name).randbytes(KEY_BYTES))


@contextmanager
def simulated_agents(seed: int, *writers: ModuleType) -> Iterator[Path]:
    """Like `simulation_directory`, and also stubs out host keys and system users."""
    with simulation_directory(seed, agents, local_state, host_keys, *writers) as directory, ExitStack() as stack:
        stack.enter_context(mock.patch.object(host_keys, "load_or_create_key", _host_key))
        stack.enter_context(mock.patch.object(preparation, "build_task"))
        stack.enter_context(mock.patch.object(AssignmentSync, "check_store", mock.AsyncMock()))
        yield directory


def attach_agents(stack: ExitStack, hosts: DeployingHosts) -> None:
    """Until `stack` is closed, agents use the clocks, addresses and ports of the simulated hosts."""
    clock = SimpleNamespace(CLOCK_BOOTTIME=0, clock_gettime=lambda _: hosts.now_s)

    def wall_ms() -> int:
        return EPOCH_MS + int(1000 * hosts.now_s)

    for module in (agents, task_reports, checks, configuration, controller, deployments, release_store, runner):
        stack.enter_context(mock.patch.object(module, "wall_ms", wall_ms))
    for module in (agents, assignments):
        stack.enter_context(mock.patch.object(module, "time", clock))

    stack.enter_context(mock.patch.object(agents, "is_own_address", return_value=True))
    stack.enter_context(mock.patch.object(checks.HealthChecker, "run_check", hosts.check_health))
    # No other program takes a port.
    stack.enter_context(mock.patch.object(ports, "is_free", return_value=True))
    stack.enter_context(mock.patch.object(ports, "is_listening", return_value=False))


# The mutants: each function returns a patch that injects the bug which its docstring describes.


def _old_instances_end_too_early() -> Any:
    """An old instance ends before the new one is ready."""
    converge = rollout._converge

    def converge_early(
        goal: rollout.ReplicaTarget, release_of: Any, tasks: list[rollout.AssignedTask], plan: Any
    ) -> bool:
        return converge(goal, release_of, [task._replace(ready=True) for task in tasks], plan)

    return mock.patch.object(rollout, "_converge", converge_early)


def _silent_hosts_replaced_at_once() -> Any:
    """A host's instances are replaced as soon as its agent is silent."""
    hosts = Controller._hosts

    def hosts_without_grace(self: Controller) -> Any:
        return {name: dataclasses.replace(host, lost=not host.alive) for name, host in hosts(self).items()}

    return mock.patch.object(Controller, "_hosts", hosts_without_grace)


def _assignments_not_saved() -> Any:
    """A restarted agent forgets its assignments until it reaches the store."""
    return mock.patch.object(local_state.StateFile, "save", mock.AsyncMock())


def _removal_reported_early() -> Any:
    """A service is reported as removed while its processes still run."""
    return mock.patch.object(controller, "remove", return_value=(True, {}))


def _busy_port_reused() -> Any:
    """A new instance is started on a port that an old one holds, so the old one answers its health checks."""
    return mock.patch.object(ports, "choose", lambda wanted, **_: wanted)


def _late_crashes_do_not_count() -> Any:
    """A complete deployment stays successful even if its instances then crash."""
    return mock.patch.object(rollout, "_on_probation", return_value=False)


def _ready_after_first_check() -> Any:
    """An instance is ready after its first successful check."""
    return mock.patch.dict(globals(), _STRATEGY=msgspec.structs.replace(_STRATEGY, min_ready_s=0.0))


def _haproxy_is_not_consulted() -> Any:
    """An instance is ready when its agent's check passes, even if HAProxy's fails."""
    return mock.patch.object(rollout, "proxy_check_problem", return_value="")


MUTANTS: Final[dict[str, Callable[[], Any]]] = {
    "old-instances-end-early": _old_instances_end_too_early,
    "silent-is-lost": _silent_hosts_replaced_at_once,
    "hosts-forget": _assignments_not_saved,
    "removed-runs-on": _removal_reported_early,
    "held-port-is-used": _busy_port_reused,
    "late-crashes-ignored": _late_crashes_do_not_count,
    "ready-at-once": _ready_after_first_check,
    "haproxy-ignored": _haproxy_is_not_consulted,
}


def simulate_deployments(seed: int, mutant: str | None = None) -> Result:
    """Runs the deployment scenario for one seed."""
    mutate: Callable[[], Any] = MUTANTS[mutant] if mutant else nullcontext
    with simulated_agents(seed) as directory, mutate(), ExitStack() as stack:
        run = _Run(seed, directory)
        attach_agents(stack, run.hosts)
        problem = None
        try:
            run.execute()
        except Violation as violation:
            problem = str(violation)
        run.hosts.close()
        return Result(seed, problem, trace_hash="", simulated_s=run.hosts.now_s, counts=run.counts)
