"""Simulates autoscaling, canary and blue-green deployments, and access rules between services, under load and faults.

Agents, HAProxy, controllers and nodes fail. The seed modulo 3 selects the scenario.

Seeds 0, 3, 6 and so on scale a service from 2 to 10 instances and back:

1. The instance count stays within its range. It never falls while the load rises, and never rises after the load has
   dropped.
2. Load spikes, deployments, and starting, hung or unmeasurable instances do not move the count the wrong way.
3. A slow database causes at most one scaling step. An idle fleet adds nothing to the log for two minutes (an hour
   with the seeds 30, 60, 90).

Seeds 1, 4, 7 deploy good and faulty releases as canaries and as blue-green, first without faults and then with them:

4. Every HAProxy has an instance to send requests to, provided that its agent is up to date with the store. The
   deployment of a faulty release never completes.
5. Without faults, a new release gets exactly its share of the requests. The old release keeps all its instances while
   the new one is observed. A faulty release fails only a few requests, and a superseded release gets no requests.

Seeds 2, 5, 8 restrict a service to one caller, replace tokens and instances, and flush firewalls:

6. The firewall closes the port of a restricted instance before the instance starts. The port stays closed while the
   agent is down, and is closed again within 5 s after the firewall is flushed. Hosts that run HAProxy are always
   admitted, and the ports of other services are never closed.
7. Every running instance of the caller is admitted with its token. Other services are rejected, as are requests without
   a token, and tokens that no running instance uses any more.

The store has three nodes for half of the seeds. For the others it has one, so that it fails as a whole.
"""

import asyncio
import hashlib
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from kvfleet import limits
from kvfleet.controller import rollout, trials
from kvfleet.deploy import deployments, release_store, scaling, traffic
from kvfleet.deploy.configuration import TOKEN_SETTING, Value
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import (
    DeploymentStatus,
    DeploymentStrategy,
    Rollout,
    Service,
    ServiceSpec,
    StrategyType,
    service_row_for,
)
from kvfleet.deploy.scaling import ScalingPolicy
from kvfleet.proxy.firewall import Firewall
from kvfleet.registry.events import DEPLOYMENTS_STREAM
from kvjepsen.simulator.platform.deployments import SHOP
from kvjepsen.simulator.platform.fleet import NODES, Violation
from kvjepsen.simulator.platform.haproxy import REQUESTS_PER_S
from kvjepsen.simulator.platform.loaded_hosts import PROXIES, UNKNOWN_ADDRESS, WORKERS, LoadedHosts, loaded_hosts
from kvjepsen.simulator.running.run import Result
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

_SCALING_POLICY: Final = ScalingPolicy(2, 10, response_time_threshold_ms=1000)
_REPLICA_COUNT: Final = 4
_RELEASE_WATCH_S: Final = 40
_LOW_LOAD_CPUS: Final = 0.4
_HIGH_LOAD_CPUS: Final = 7.0
_FAULT_CHANCE: Final = 0.08  # in each second with faults
_FAULT_S_MAX: Final = 60
_FAULT_DURATIONS_S: Final = (2, 20, _FAULT_S_MAX)
_RECOVERY_TIME_S: Final = 15
_SETTLING_TIME_S: Final = 3
_FIREWALL_RESTORE_S_MAX: Final = 5
_QUIET_HOUR_EVERY: Final = 30  # seeds
_ALLOWED_CALLER: Final = "billing"
_FORBIDDEN_CALLER: Final = "news"


class _Run:
    def __init__(self, seed: int, hosts: LoadedHosts) -> None:
        self.hosts = hosts
        self.counts = {"faults": 0, "deployments": 0}
        self._rng = random.Random(seed)
        self._serving = False  # whether the first deployment has completed
        self._steps_seen = 0  # the scaling steps that were checked
        self._failed_requests = 0
        self._stale_until_s: dict[str, float] = {}  # until when each host's agent may lag behind the store
        self._restricted = False  # whether the service admits only one caller
        self._flushed_s: dict[str, float] = {}  # when each host's firewall was last flushed
        self._tokens: list[str] = []  # all that were deployed, oldest first

    def start(self, spec: ServiceSpec) -> None:
        for host in (*WORKERS, *PROXIES):
            self.hosts.start_agent(host)
        self._await_deployment(self._deploy(spec), DeploymentStatus.SUCCESS)
        self._serving = True

    # -- scaling

    def check_scaling(self, quiet_s: int) -> None:
        """Checks that the instance count follows the load, and that a quiet fleet writes nothing. Raises Violation."""
        hosts = self.hosts
        spec = _spec("good", replicas=2, scaling=_SCALING_POLICY)
        hosts.cpus = _LOW_LOAD_CPUS
        self.start(spec)
        self._run_seconds(60)
        self._expect_scaling("with little load", first=2, last=2)

        hosts.cpus = _HIGH_LOAD_CPUS
        self._run_seconds(20)
        hosts.cpus = _LOW_LOAD_CPUS
        self._run_seconds(30)
        self._expect_scaling("after a spike of 20 s", first=2, last=2)

        hosts.cpus = _HIGH_LOAD_CPUS
        hosts.next_start_hangs = True
        self._run_seconds(120, faults=True)
        self._run_seconds(330)
        self._expect_scaling("when the load rises", first=2, last=10)

        self._await_deployment(self._deploy(spec), DeploymentStatus.SUCCESS)
        self._expect_scaling("during a deployment", first=10, last=10)

        hosts.unmeasured_hosts = {*WORKERS[1:]}
        self._run_seconds(360)
        self._expect_scaling("while most instances cannot be measured", first=10, last=10)

        hosts.cpus = _LOW_LOAD_CPUS
        hosts.unmeasured_hosts = set()
        self._run_seconds(60, faults=True)
        self._run_seconds(520)
        self._expect_scaling("when the load falls", first=10, last=2)

        self._run_seconds(60)
        with hosts.expect_no_writes():
            self._run_seconds(quiet_s)

        for haproxy in hosts.haproxies.values():
            haproxy.response_ms = 3000
        self._run_seconds(150)
        self._expect_scaling("with a slow database", first=2, last=3)

    def _expect_scaling(self, when: str, first: int, last: int) -> None:
        """Checks that the instance count went monotonically from `first` to `last` since the last call."""
        events = self._request(lambda client: client.events(DEPLOYMENTS_STREAM, limit=1000))
        steps = [int(event.text("to")) for event in events if event.text("type") == "deployment.scaled"]
        numbers = [first, *steps[self._steps_seen :]]
        self._steps_seen = len(steps)
        running = sum(not process.ending for _, process in self.hosts.processes())
        is_monotonic = numbers == sorted(set(numbers), reverse=last < first)  # strictly: no number repeats
        if not is_monotonic or numbers[-1] != last or running != last:
            raise Violation(f"{when} the number went {numbers} and {running} run, instead of from {first} to {last}")

    # -- trials

    def check_trial_releases(self) -> None:
        """Checks the traffic shares and verdicts of canary and blue-green releases. Raises Violation."""
        self.start(_spec("good"))
        for strategy, share in ((StrategyType.CANARY, 0.1), (StrategyType.BLUE_GREEN, 1.0)):
            superseded = self._deploy(_spec("good", strategy))
            self._check_observation_period(superseded, share)

            # The superseded instances keep running, so only their traffic share can keep requests from them.
            self.hosts.delay_stops(10)
            number = self._deploy(_spec("good", strategy))
            self._run_seconds(_SETTLING_TIME_S)
            self._check_observation_period(number, share, superseded=superseded)
            self._await_deployment(number, DeploymentStatus.SUCCESS)

            self._failed_requests = 0
            self._await_deployment(self._deploy(_spec("faulty", strategy)), DeploymentStatus.FAILED)
            self._run_seconds(10)
            failures_per_s = share * len(PROXIES) * REQUESTS_PER_S / 5  # it fails every fifth request
            if self._failed_requests > 20 + 2 * failures_per_s:  # two seconds of them, and a margin
                raise Violation(f"a faulty {strategy} release has failed {self._failed_requests} requests")

        for _ in range(3):
            kind = self._rng.choice(("good", "faulty", "faulty"))
            strategy = self._rng.choice((StrategyType.CANARY, StrategyType.BLUE_GREEN))
            number = self._deploy(_spec(kind, strategy))
            self._run_seconds(_RELEASE_WATCH_S, faults=True)
            self._await_deployment(number, DeploymentStatus.SUCCESS if kind == "good" else DeploymentStatus.FAILED)

    def _check_observation_period(self, number: int, share: float, superseded: int = 0) -> None:
        """Checks that release `number` gets `share` of the requests while it is observed before its promotion.

        The previous release must keep all its instances. The release `superseded` (0 for none) must get no requests.
        """
        previous = self._rollout().good
        while not self._is_observed(number):
            requests = self._run_seconds(1)
            if requests[superseded]:
                raise Violation(f"release {superseded} gets requests after it was superseded")
            if self._rollout().latest.status in deployments.DONE and self._rollout().latest.release == number:
                raise Violation(f"release {number} was never watched")

        self._run_seconds(_SETTLING_TIME_S)
        requests = self._run_seconds(_RELEASE_WATCH_S // 2)
        actual_share = requests[number] / requests.total()
        if abs(actual_share - share) > 0.01 or requests[superseded]:
            raise Violation(f"release {number} should get {share:.0%} of the requests: {dict(requests)}")

        remaining = sum(process.release == previous and not process.ending for _, process in self.hosts.processes())
        if remaining != _REPLICA_COUNT:
            raise Violation(f"release {previous} is not whole while release {number} is watched")

    def _is_observed(self, number: int) -> bool:
        """Whether the observation period of release `number` has begun."""
        shares = self._rollout().traffic
        return shares is not None and shares.candidate == number and bool(shares.since_ms)

    # -- callers

    def check_caller_restrictions(self) -> None:
        """Checks that firewalls and tokens admit only the permitted caller. Raises Violation."""
        spec = _spec("good", callers=(_ALLOWED_CALLER,))
        self.start(spec)
        self._restricted = True
        for name in (_ALLOWED_CALLER, _FORBIDDEN_CALLER):
            self._new_token(name)
            number = self._deploy(_spec("good", route="", replicas=2), name)
            self._await_deployment(number, DeploymentStatus.SUCCESS, name)

        self._flush_firewall(self._rng.choice(WORKERS))
        self._run_seconds(2 * _FIREWALL_RESTORE_S_MAX)

        self.hosts.delay_stops(30)  # so that old instances outlast their deployment
        for faults in (False, True, True):
            self._new_token(_ALLOWED_CALLER)
            self._run_seconds(self._rng.randrange(8))  # the next token supersedes this one at any stage
            numbers = {SHOP: self._deploy(spec), _ALLOWED_CALLER: self._new_token(_ALLOWED_CALLER)}
            self._run_seconds(60 if faults else 30, faults=faults)
            for name, number in numbers.items():
                self._await_deployment(number, DeploymentStatus.SUCCESS, name)

            self._run_seconds(_RECOVERY_TIME_S)
            for host, haproxy in self.hosts.haproxies.items():
                if outdated := [token for token in self._tokens[:-1] if haproxy.admits(token)]:
                    raise Violation(f"HAProxy on {host} admits {outdated[0]!r}, which no instance of the caller has")

    def _new_token(self, name: str) -> int:
        """Deploys a new bearer token for a service, and returns the release number.

        The token is stored unencrypted, because simulated hosts have no keys.
        """
        token = f"token {len(self._tokens)} of {name}"
        self._tokens.append(token)
        settings = {TOKEN_SETTING: Value(token, sha256=hashlib.sha256(token.encode()).hexdigest())}
        _, release = self._request(lambda client: Deployments(client).configure(name, settings))
        return int(release)

    def _flush_firewall(self, host: str) -> None:
        self.hosts.tables.pop(host, None)
        self._flushed_s[host] = self.hosts.now_s

    def _check_firewalls(self) -> None:
        hosts = self.hosts
        for host in WORKERS:
            # Only an agent can restore a flushed firewall, so the time for that does not run while there is none.
            if host not in hosts.tables and host not in hosts.agents:
                self._flushed_s[host] = hosts.now_s + 1

        for task_id, instance in hosts.processes():
            host = instance.host
            was_just_flushed = hosts.now_s - self._flushed_s.get(host, 0.0) <= _FIREWALL_RESTORE_S_MAX
            is_open = hosts.is_open(instance, UNKNOWN_ADDRESS) or instance.started_open
            instance.started_open = False  # its start is judged only once
            if instance.service == SHOP and is_open and not was_just_flushed:
                raise Violation(f"the port of {task_id} on {host} is open to any address")

            allowed_sources = map(hosts.address, PROXIES) if instance.service == SHOP else (UNKNOWN_ADDRESS,)
            for source in allowed_sources:
                if not hosts.is_open(instance, source):
                    raise Violation(f"the port of {task_id} on {host} is closed to {source}")

    def _check_tokens(self) -> None:
        hosts = self.hosts
        for host, haproxy in hosts.haproxies.items():
            if haproxy.admits(""):
                raise Violation(f"HAProxy on {host} admits a request without a token")
            for task_id, instance in hosts.processes():
                if instance.service == SHOP or instance.ready_s > hosts.now_s:
                    continue  # only callers that are ready send requests

                admitted = haproxy.admits(instance.task.env[TOKEN_SETTING])
                if admitted and instance.service != _ALLOWED_CALLER:
                    raise Violation(f"HAProxy on {host} admits {task_id}")
                must_know_token = haproxy.runs and self._is_current(host) and self._is_current(instance.host)
                if not admitted and instance.service == _ALLOWED_CALLER and must_know_token:
                    raise Violation(f"HAProxy on {host} refuses {task_id}")

    # -- shared by all scenarios

    def _is_current(self, host: str) -> bool:
        """Whether the agent of `host` is up to date with the store, that is, has had no recent fault."""
        return self.hosts.now_s >= self._stale_until_s.get(host, 0.0)

    def _request(self, work: Callable[[AsyncClient], Coroutine[Any, Any, Any]]) -> Any:
        """Sends a request while no fault is active. It retries, because the store may still be electing a leader."""
        for _ in range(10):
            with suppress(KvError, LocalError):
                return self.hosts.run_on(WORKERS[0], lambda _: work(self.hosts.clients[WORKERS[0]]))
        raise Violation("the store does not respond, although nothing fails")

    def _rollout(self, name: str = SHOP) -> Rollout:
        rows: dict[str, tuple[Service, Rollout]] = self._request(lambda client: Deployments(client).services())
        _, state = rows[name]
        return state

    def _deploy(self, spec: ServiceSpec, name: str = SHOP) -> int:
        self.counts["deployments"] += 1
        return int(self._request(lambda client: Deployments(client).deploy(name, spec)))

    def _await_deployment(self, number: int, status: DeploymentStatus, name: str = SHOP) -> None:
        for _ in range(100):
            self._run_seconds(4)
            latest = self._rollout(name).deployments[-1:]  # empty before the first deployment
            if latest and latest[0].release == number and latest[0].status in deployments.DONE:
                break
        if not latest or (latest[0].release, latest[0].status) != (number, status):
            raise Violation(f"release {number} of {name} should end as {status}: {latest}")

    def _run_seconds(self, seconds: int, *, faults: bool = False) -> Counter[int]:
        """Runs for `seconds` and returns the requests per release. With `faults`, runs until all have healed."""
        requests = Counter[int]()
        healing_s = _FAULT_S_MAX + _RECOVERY_TIME_S if faults else 0
        for second in range(seconds + healing_s):
            if faults and second < seconds and self._rng.random() < _FAULT_CHANCE:
                self._inject_random_fault()

            for host, served in self.hosts.serve_second().items():
                if self._serving and not served and self._is_current(host):
                    raise Violation(f"HAProxy on {host} has no instance")
                for instance, count, failed in served:
                    requests[instance.release] += count
                    self._failed_requests += failed

            if self._restricted:
                self._check_firewalls()
                self._check_tokens()
        return requests

    def _inject_random_fault(self) -> None:
        hosts = self.hosts
        rng = self._rng
        host = rng.choice(sorted(hosts.agents))
        node = rng.choice(hosts.cluster.names)
        seconds = rng.choice(_FAULT_DURATIONS_S)
        kinds = ["agent", "network", "node", "haproxy"]
        if self._restricted:
            kinds.append("flush")
        kind = rng.choice(kinds)

        agents_down = len(WORKERS) + len(PROXIES) - len(hosts.agents)
        if kind == "agent" and agents_down < len(PROXIES):
            hosts.kill_agent(host)
            hosts.schedule(seconds, partial(hosts.start_agent, host))
        elif kind == "network":
            hosts.cut_off(host)
            hosts.schedule(seconds, partial(hosts.connect, host))
        elif kind == "node" and node in hosts.cluster.processes:
            hosts.kill_node(node)
            hosts.schedule(seconds, partial(hosts.start_node, node))
        elif kind == "haproxy" and all(proxy.runs for proxy in hosts.haproxies.values()):
            haproxy = hosts.haproxies[rng.choice(PROXIES)]
            haproxy.runs = False
            hosts.schedule(3, haproxy.load)
        elif kind == "flush":
            self._flush_firewall(rng.choice(WORKERS))
        else:
            return  # the chosen fault is not possible now

        if kind in ("agent", "network"):
            self._stale_until_s[host] = hosts.now_s + _FAULT_S_MAX + _RECOVERY_TIME_S
        self.counts["faults"] += 1


def _spec(kind: str, strategy: StrategyType = StrategyType.ROLLING_UPDATE, **overrides: Any) -> ServiceSpec:
    deployment_strategy = DeploymentStrategy(strategy, min_ready_s=2.0, watch_s=_RELEASE_WATCH_S)
    return replace(
        ServiceSpec(command=kind, route="/", replicas=_REPLICA_COUNT, strategy=deployment_strategy), **overrides
    )


# The mutants: each function returns a patch that injects the bug which its docstring describes.


def _no_clamp() -> Any:
    """Scaling up ignores the maximum number of instances."""
    return mock.patch.object(scaling, "scaled_up", lambda policy, replicas: 2 * replicas)


def _unknown_is_idle() -> Any:
    """Unmeasured instances count as idle when scaling down."""
    demand = scaling._instances_needed
    return mock.patch.object(scaling, "_instances_needed", lambda seen, replicas: demand(seen, seen.measured))


def _starting_instances_are_measured() -> Any:
    """The load of a starting instance counts from its first sample."""
    return mock.patch.object(limits, "FLEET_LOAD_WINDOW_S", limits.FLEET_LOAD_SAMPLE_S)


def _useless_steps_are_repeated() -> Any:
    """Scaling up continues although it does not help, as with a slow database."""
    return mock.patch.object(scaling, "_scale_up_has_helped", return_value=True)


@contextmanager
def _deployment_resets_replicas() -> Iterator[None]:
    """A deployment resets a scaled service to the `replicas` of its file."""
    begin = rollout._start_deployment
    with (
        mock.patch.object(
            rollout, "_start_deployment", lambda state, *arguments: begin(replace(state, scaled=None), *arguments)
        ),
        mock.patch.object(
            release_store, "service_row_for", lambda number, spec, _running: service_row_for(number, spec, 0)
        ),
    ):
        yield


def _old_instances_end_before_the_shares_move() -> Any:
    """The old release's instances are replaced while the new release is still being evaluated."""
    return mock.patch.object(Rollout, "on_trial", False)


def _superseded_release_gets_requests() -> Any:
    """A superseded candidate release still gets requests."""
    return mock.patch.object(trials, "abort", lambda state: replace(state, traffic=None))


def _no_verdict() -> Any:
    """A release is never rejected for failed requests."""
    return mock.patch.object(traffic, "rejection_reason", return_value="")


def _firewall_closes_after_start() -> Any:
    """A process starts while its port is still being closed."""
    before_start = Firewall.before_start
    pending = Tasks("mutant")

    async def without_waiting(*arguments: Any) -> None:
        pending.start(before_start(*arguments))
        await asyncio.sleep(0)

    return mock.patch.object(Firewall, "before_start", without_waiting)


def _flushed_table_not_restored() -> Any:
    """Flushed firewall rules are not restored until the next instance starts."""
    return mock.patch.object(Firewall, "_run", mock.AsyncMock())


def _token_expires_early() -> Any:
    """A caller's token is revoked while instances that use it are still running."""
    return mock.patch.object(DeployedServices, "running_releases", return_value=set())


def _token_never_expires() -> Any:
    """The token of every release stays valid."""
    return mock.patch.object(DeployedServices, "running_releases", return_value={*range(100)})


SCENARIO_MUTANTS: Final[tuple[dict[str, Callable[[], Any]], ...]] = (
    {
        "no-clamp": _no_clamp,
        "unknown-is-idle": _unknown_is_idle,
        "starting-is-measured": _starting_instances_are_measured,
        "useless-step-repeated": _useless_steps_are_repeated,
        "file-wins": _deployment_resets_replicas,
    },
    {
        "old-ends-before-shares": _old_instances_end_before_the_shares_move,
        "third-release-served": _superseded_release_gets_requests,
        "no-verdict": _no_verdict,
    },
    {
        "firewall-after-start": _firewall_closes_after_start,
        "flush-not-restored": _flushed_table_not_restored,
        "token-ends-early": _token_expires_early,
        "token-never-ends": _token_never_expires,
    },
)
"""The mutants that the seeds 0, 1 and 2 find."""
MUTANTS: Final = {name: mutant for mutants in SCENARIO_MUTANTS for name, mutant in mutants.items()}


def simulate_traffic(seed: int, mutant: str | None = None) -> Result:
    """Runs the traffic scenario for one seed."""
    round_number, scenario_number = divmod(seed, 3)
    nodes = NODES if round_number % 2 == 0 else NODES[:1]
    mutation = MUTANTS[mutant]() if mutant else nullcontext()
    with mutation, loaded_hosts(nodes, seed) as hosts:
        run = _Run(seed, hosts)
        problem = None
        has_quiet_hour = seed != 0 and seed % _QUIET_HOUR_EVERY == 0
        quiet_s = 3600 if has_quiet_hour else 120
        scenarios = (partial(run.check_scaling, quiet_s), run.check_trial_releases, run.check_caller_restrictions)
        try:
            scenarios[scenario_number]()
        except Violation as violation:
            problem = str(violation)
        return Result(seed, problem, trace_hash="", simulated_s=hosts.now_s, counts=run.counts)
