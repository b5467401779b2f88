"""Simulated runs in which every node has a worker, which serves most requests and is killed, paused and cut off.

A run has the checks of `kvjepsen.simulator.running.run`. Two more properties are checked:

- a watch that is resumed through every fault delivers each change once and in order;
- once a role has been revoked, no worker serves a request under that role, even if the worker was lagging.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.mutants.workers import WORKER_MUTANTS
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.generator import make_workers_schedule
from kvjepsen.simulator.planning.plan import HEAL_S_MAX, Schedule
from kvjepsen.simulator.running.campaigns import deferred_gc
from kvjepsen.simulator.running.run import Result, Run
from kvstore import limits
from kvstore.auth import Caller
from kvstore.errors import CannotConnect, ConnectionLost, Forbidden, KvError
from kvstore.model import auth, commands
from kvstore.model.primitives import Level
from kvstore.node import queries
from kvstore.node.store import NodeStore
from kvstore.service import Service, Store
from kvstore.testing.cluster import SimNode, silence_logs, write_key
from kvstore.testing.workers import SimClusterWithWorkers, SimWorker

MUTANTS: Final = WORKER_MUTANTS

_FAULT_PHASE_S: Final = 6.0
_WORKER_RESTART_S: Final = 0.5
_RETIREMENT_S: Final = 30.0  # the manual's figure, not the store's constant
_USER: Final = "alice"
_KEY: Final = b"secret"
_TIMEOUT_S: Final = 3.0
_FUTURE_REVISION: Final = 1 << 60

_Change = tuple[int, bytes]  # a revision and a key
_Heal = Callable[[], None]


def _kill(cluster: SimClusterWithWorkers, worker: SimWorker) -> _Heal:
    cluster.kill_worker(worker.process.name)
    return lambda: None


def _pause(_cluster: SimClusterWithWorkers, worker: SimWorker) -> _Heal:
    worker.process.loop.pause()
    return worker.process.loop.resume


def _stall_feed(_cluster: SimClusterWithWorkers, worker: SimWorker) -> _Heal:
    worker.to_worker.stall(True)
    return partial(worker.to_worker.stall, False)


def _stall_requests(_cluster: SimClusterWithWorkers, worker: SimWorker) -> _Heal:
    worker.to_main.stall(True)
    return partial(worker.to_main.stall, False)


def _break_link(_cluster: SimClusterWithWorkers, worker: SimWorker) -> _Heal:
    worker.to_worker.abort()
    worker.to_main.abort()
    return lambda: None


# Each injects a fault and returns the function that heals it.
_FAULTS: Final = (_kill, _pause, _stall_feed, _stall_requests, _break_link)


class WorkersRun(Run):
    """A run that also injects worker faults, and checks watches and permissions."""

    CLUSTER = SimClusterWithWorkers
    cluster: SimClusterWithWorkers

    def _execute_plan(self) -> None:
        cluster = self.cluster
        rng = random.Random(f"{self.schedule.seed} worker faults")
        self._rng = rng
        self._watched: list[_Change] = []
        self._faults_end_s = _FAULT_PHASE_S

        for _ in range(rng.randint(4, 14)):
            outlasts_silence_limit = rng.random() < 0.05
            duration_s = limits.WORKER_SILENCE_S_MAX + 1 if outlasts_silence_limit else rng.uniform(0.02, 1.2)
            at_s = rng.uniform(0.5, _FAULT_PHASE_S)
            cluster.loop.call_later(at_s, self._inject, rng.choice(_FAULTS), duration_s)

        cluster.tasks.start(self._watch())
        super()._execute_plan()
        cluster.run(self._check_watch(), timeout_s=HEAL_S_MAX)
        cluster.run(self._check_permissions(), timeout_s=2 * HEAL_S_MAX)

    def _inject(self, fault: Callable[[SimClusterWithWorkers, SimWorker], _Heal], duration_s: float) -> None:
        cluster = self.cluster
        if cluster.workers:
            name = self._rng.choice(sorted(cluster.workers))
            cluster.note(f"-- {fault.__name__.lstrip('_')} at the worker of {name}, for {duration_s:.3f} s")
            self.faults.total += 1
            self._faults_end_s = max(self._faults_end_s, cluster.time.now + duration_s)
            heal = fault(cluster, cluster.workers[name])
            cluster.loop.call_later(duration_s, heal)

    async def _converge(self) -> None:
        # Wait for the workers' faults too. One that begins meanwhile may postpone their end.
        while (left_s := self._faults_end_s + _WORKER_RESTART_S - self.cluster.time.now) > 0:
            await asyncio.sleep(left_s + 0.001)
        await super()._converge()

    # -- watches

    async def _watch(self) -> None:
        """Watches all keys, and resumes at the next node after each interruption."""
        while True:
            received: list[_Change] = []  # filled by the request, so that it survives the request's failure
            if self._watched:
                last_revision, _ = self._watched[-1]
                start = last_revision + 1
            else:
                start = self._first_revision()
            name = self._rng.choice(sorted(self.cluster.processes) or self.schedule.nodes)
            with suppress(KvError, CannotConnect, ConnectionLost, TimeoutError):
                await asyncio.wait_for(self.cluster.request(name, partial(_collect_changes, start, received)), 1.0)
            self._watched += received
            await asyncio.sleep(0.01)

    def _first_revision(self) -> int:
        """Where the history begins. It is 1 unless the cluster was restored or recovered."""
        nodes = filter(None, map(self.cluster.node, self.cluster.processes))
        return max((node.machine.history.compacted for node in nodes), default=0) + 1

    async def _check_watch(self) -> None:
        machine = self._leader().machine
        changes = [
            (revision, key) for revision, key, *_ in machine.changes(machine.history.compacted, limits.REVISION_MAX)
        ]
        # Wait for the watch to catch up, unless it is wrong already.
        while len(self._watched) < len(changes) and self._watched == changes[: len(self._watched)]:
            await asyncio.sleep(0.1)

        for delivered, expected in zip(self._watched, changes, strict=False):
            if delivered != expected:
                raise Violation(f"a watch delivered {delivered} in place of {expected}")

    def _leader(self) -> SimNode:
        node = self.cluster.node(self.cluster.leader() or "")
        if node is None:
            raise Violation("the cluster has lost its leader without a fault")
        return node

    # -- permissions

    async def _check_permissions(self) -> None:
        cluster = self.cluster
        name = self._rng.choice(self._voters())
        # A fault may delay the call that retires a member until after the operator has given up.
        if Excuse.FAILED_REMOVAL.covers(name in self.faults.shared.members.failed_removals):
            await asyncio.sleep(_RETIREMENT_S)

        for change in (
            (auth.USER_ADD, _USER, b""),
            (auth.ROLE_ADD, "all"),
            (auth.ROLE_GRANT, "all", auth.ALL_VERBS, _KEY, _KEY + b"0"),
            (auth.AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), b"record"),
        ):
            await cluster.call(name, partial(_change_auth, change))

        while (worker := cluster.workers.get(name)) is None or not worker.feed.responsive:
            await asyncio.sleep(0.1)
        store = Service("http", worker.replica, None).store(Caller(_USER, "certificate"))

        for what, request in _REQUESTS.items():
            await cluster.call(name, partial(_change_auth, (auth.USER_GRANT, _USER, "all")))
            await asyncio.sleep(0.05)
            await cluster.call_worker(worker, partial(_as_user, store, request))  # with the role, it succeeds

            # Revoke the role while the worker cannot learn of it.
            heal = _stall_feed(cluster, worker)
            await cluster.call(name, partial(_change_auth, (auth.USER_REVOKE, _USER, "all")))
            cluster.loop.call_later(self._rng.uniform(0.0, 0.1), heal)
            with suppress(Forbidden):
                await cluster.call_worker(worker, partial(_as_user, store, request))
                raise Violation(f"the worker of {name} served {what} under a role that had been revoked")


async def _collect_changes(start: int, received: list[_Change], node: NodeStore) -> None:
    until = asyncio.get_running_loop().time() + 0.5
    with closing(await node.watch(b"", prefix=True, start=start, timeout_s=0.5)) as watch:
        while True:
            changes = await watch.changes(until)
            if not isinstance(changes, list) or not changes:
                return  # the watch has ended, or the time is over
            received += [(change.revision, change.key) for change in changes]


async def _change_auth(change: tuple[Any, ...], node: NodeStore) -> None:
    """Change a user, a role or the auth settings, and wait until `node` has applied the change."""
    await node.view(queries.revision(), timeout_s=_TIMEOUT_S)  # a read makes the node catch up
    op = commands.auth(*change)
    if node.auth.enabled:
        op = commands.checked(op, node.auth.revision)
    await node.write(op, timeout_s=_TIMEOUT_S)
    await node.view(queries.revision(), timeout_s=_TIMEOUT_S)


async def _as_user(store: Store, request: Callable[[Store], Awaitable[object]], _node: object) -> None:
    await request(store)


async def _put(level: Level, store: Store) -> None:
    await write_key(store, commands.put(_KEY, b"v"), level, _TIMEOUT_S)


async def _open_watch(store: Store) -> None:
    (await store.watch(_KEY, prefix=False, start=_FUTURE_REVISION, timeout_s=_TIMEOUT_S)).close()


_REQUESTS: Final[dict[str, Callable[[Store], Awaitable[object]]]] = {
    "a write": partial(_put, Level.QUORUM),
    "a write at level one": partial(_put, Level.ONE),
    "a read": lambda store: store.view(queries.get(_KEY), timeout_s=_TIMEOUT_S),
    "a read at level one": lambda store: store.view(queries.get(_KEY), level=Level.ONE, timeout_s=_TIMEOUT_S),
    "a watch": _open_watch,
}


def simulate_workers(seed: int, mutant: str | None = None, trace: Callable[[str], None] | None = None) -> Result:
    """Simulate one seed with worker processes."""
    return run_with_workers(make_workers_schedule(seed), mutant, trace)


def run_with_workers(
    schedule: Schedule, mutant: str | None = None, trace: Callable[[str], None] | None = None
) -> Result:
    """Execute `schedule` with worker processes."""
    silence_logs()
    mutation = MUTANTS[mutant]() if mutant else nullcontext()
    with deferred_gc(), mutation:
        run = WorkersRun(schedule, trace)
        result = run.execute()
    result.counts["worker_requests"] = run.cluster.worker_requests_total
    result.counts["worker_starts"] = run.cluster.worker_starts_total
    return result
