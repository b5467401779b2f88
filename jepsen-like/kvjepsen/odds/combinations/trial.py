"""Runs one combination of faults on a new simulated cluster, with a client at every node.

1. Each level is served, or not served, as `plan.predict` says. Pauses count from the last fault.
2. Every request to a running node ends by its deadline, and no read at QUORUM misses an acknowledged write.
3. Readiness is true: a ready node answers reads or has just been elected, and one that answers them promptly is ready.
   The exception is a node whose disk crawls or hangs, which is not ready if a working majority can do without it.
4. After the faults have healed, every node is ready and serves level ALL, and has every acknowledged write and no
   refused one.
"""

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from typing import Final

from kvjepsen.odds.combinations import plan
from kvjepsen.odds.combinations.faults import SEGMENT_BYTES, inject, use_up_segments
from kvjepsen.odds.combinations.plan import Combination, ComponentFault, node_label, predict
from kvjepsen.odds.plan import LEVELS, node_names
from kvjepsen.odds.results import Outcome
from kvjepsen.odds.simulated import SIMULATION_ERRORS
from kvjepsen.odds.write import ATTEMPT_ERRORS, failed_attempt
from kvjepsen.run.setup import SetupFailed
from kvjepsen.simulator.invariants.raft import observe_processes
from kvjepsen.simulator.workloads.liveness import ADMIT_S
from kvstore.model.primitives import Level
from kvstore.raft.context import RaftSettings
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.cluster import SimNode, silence_logs

FAULT_INTERVAL_S: Final = 4.0  # the pause between faults that come one after the other
WATCH_S: Final = 20.0  # how long the clients go on after the last fault
SHORT_WATCH_S: Final = 12.0  # the same, if there is no working majority
RECOVERY_S_MAX: Final = 20.0

_TIMEOUT_S: Final = 5.0  # the default timeout of every request
_LATE_S_MAX: Final = 0.5  # how long after its timeout a request may end
_PROMPT_S: Final = 0.25  # a read that takes no longer is prompt
_ROUND_S: Final = 1.0  # in each round, every client reads and writes at QUORUM
_POLL_S: Final = 0.1
_FILL_S: Final = 0.5  # the time until a full disk takes effect
_AMPLE_DISK_BYTES: Final = 1 << 40


@dataclass(slots=True)
class Result:
    """The result of one combination: the longest pause of writes at each level, and the checks that failed."""

    id: str
    pauses_s: dict[str, float]
    problems: list[str]


@dataclass(slots=True)
class _Request:
    """A write or read by the client of `node`. `ended_s` is None while it waits."""

    node: int
    level: str
    key: bytes
    began_s: float
    ended_s: float | None = None
    outcome: Outcome = "unknown"

    def duration_s(self, now_s: float) -> float:
        return (now_s if self.ended_s is None else self.ended_s) - self.began_s


def run_combination(combination: Combination, seed: int) -> Result:
    """Run `combination`. The result depends only on the arguments. Raises SetupFailed."""
    silence_logs()
    names = node_names(combination.n)
    cluster_seed = f"{seed} {combination.id}"
    with closing(SimCluster(names, seed=cluster_seed, settings=RaftSettings(), segment_bytes=SEGMENT_BYTES)) as cluster:
        cluster.periodic_checks = True
        observe_processes(cluster)
        trial = _Trial(cluster, combination)
        try:
            cluster.run(trial.run())
        except SIMULATION_ERRORS as error:
            if not trial.is_set_up and not isinstance(error, InvariantBroken):
                raise SetupFailed(f"could not set up a simulated cluster: {error}") from error
            trial.report(f"{type(error).__name__}: {error}")
        return trial.result


class _Trial:
    """One combination on one cluster. Nodes are identified by their numbers in `plan`."""

    def __init__(self, cluster: SimCluster, combination: Combination) -> None:
        self._cluster = cluster
        self._time = cluster.time
        self._combination = combination
        self._has_working_majority = bool(predict(combination, "quorum").served)
        self._names = list(cluster.names)  # by the number of the node

        self._running = set(range(combination.n))
        self._writes: list[_Request] = []
        self._reads: list[_Request] = []
        self._newest_key = b""  # the key of the last write that a majority has acknowledged
        self._clients_began_s = 0.0
        self._not_ready_s = [0.0] * combination.n  # when each node last said that it is not ready
        self._own_term_seen_s: dict[int, float] = {}  # by term: when its leader was first seen to have committed in it
        self.is_set_up = False
        self.result = Result(combination.id, pauses_s={}, problems=[])

    def report(self, problem: str) -> None:
        if problem not in self.result.problems:
            self.result.problems.append(problem)

    async def run(self) -> None:
        self._cluster.start_all()
        await self._wait_until_all_serve()
        self.is_set_up = True
        self._names.sort(key=lambda name: name != self._cluster.leader())  # the leader becomes node 0
        clients = self._cluster.tasks.start(self._run_clients())

        watch_s = WATCH_S if self._has_working_majority else SHORT_WATCH_S
        await self._inject_faults(watch_s)
        last_fault_s = self._time.now
        await asyncio.sleep(watch_s)
        clients.cancel()
        with suppress(asyncio.CancelledError):
            await clients

        for level in LEVELS:
            self._check_level(level, last_fault_s)
        self._check_deadlines()
        self._check_overdue_disks_are_reported()

        self._heal()
        try:
            await asyncio.wait_for(self._wait_until_all_serve(), RECOVERY_S_MAX)
        except TimeoutError:
            self.report(f"the cluster has not recovered {RECOVERY_S_MAX:g} s after healing")
        else:
            self._check_contents()

    def _node(self, node: int) -> SimNode:
        running = self._cluster.node(self._names[node])
        assert running is not None
        return running

    def _is_ready(self, node: int) -> bool:
        why_not = self._node(node).ready()
        return why_not is None

    # -- faults

    async def _inject_faults(self, watch_s: float) -> None:
        faults = self._combination.faults
        if self._combination.together:
            # A full disk gets a head start, so that all faults take effect at the same time.
            offsets_s = [0.0 if fault.kind == plan.FULL else _FILL_S for fault in faults]
        else:
            offsets_s = [place * FAULT_INTERVAL_S for place in range(len(faults))]

        # A hung sync cannot be cut short, so it ends by itself just after the checks.
        hung_until_s = self._time.now + max(offsets_s) + watch_s + _POLL_S
        for offset_s, fault in zip(offsets_s, faults, strict=True):
            self._cluster.loop.call_later(offset_s, self._inject, fault, hung_until_s)
        await asyncio.sleep(max(offsets_s))

    def _inject(self, fault: ComponentFault, hung_until_s: float) -> None:
        names = [self._names[node] for node in fault.nodes]
        inject(self._cluster, fault.kind, names, disk_fault_s=hung_until_s - self._time.now)
        if fault.kind in (plan.KILLED, plan.FROZEN):
            self._running.remove(fault.nodes[0])
        elif fault.kind == plan.FULL:
            self._cluster.tasks.start(use_up_segments(self._cluster, self._names[0]))

    def _heal(self) -> None:
        cluster = self._cluster
        cluster.network.heal_all()
        for name in self._names:
            cluster.network.catch_up(name)
            cluster.disks[name].capacity_bytes = _AMPLE_DISK_BYTES
            cluster.resume(name)
            cluster.start(name)

    async def _wait_until_all_serve(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            nodes = range(self._combination.n)
            if any(not self._is_ready(node) or self._node(node).hints_pending for node in nodes):
                continue
            # A write that is still in flight could commit after those at ALL, and not be on every node at the check.
            if any(write.ended_s is None for write in self._writes):
                continue
            if all(await asyncio.gather(*(self._write(node, "all") for node in nodes))):
                return

    # -- clients

    async def _run_clients(self) -> None:
        """Let the clients take turns. In each round, one of them also writes at ONE and at ALL."""
        n = self._combination.n
        self._clients_began_s = self._time.now
        for turn in count():
            round_number, node = divmod(turn, n)
            if node in self._running:
                self._check_readiness(node)
                self._cluster.tasks.start(self._read(node))
                self._cluster.tasks.start(self._write(node, "quorum"))
                if node == round_number % n:
                    self._cluster.tasks.start(self._write(node, "all"))
                    self._cluster.tasks.start(self._write(node, "one"))
            await asyncio.sleep(_ROUND_S / n)

    async def _write(self, node: int, level: str) -> bool:
        write = _Request(node, level, b"%d" % len(self._writes), self._time.now)
        self._writes.append(write)

        put = partial(SimNode.put, key=write.key, value=b"v", level=Level(level), timeout_s=_TIMEOUT_S)
        try:
            await self._cluster.call(self._names[node], put)
        except ATTEMPT_ERRORS as error:
            write.outcome = failed_attempt(error).outcome
        else:
            write.outcome = "acknowledged"
            if level != "one":
                self._newest_key = write.key
        write.ended_s = self._time.now
        return write.outcome == "acknowledged"

    async def _read(self, node: int) -> None:
        read = _Request(node, "quorum", self._newest_key, self._time.now)
        self._reads.append(read)

        get = partial(SimNode.get, key=read.key, level=Level.QUORUM, timeout_s=_TIMEOUT_S)
        with suppress(*ATTEMPT_ERRORS):
            answer = await self._cluster.call(self._names[node], get)
            read.outcome = "acknowledged"
            if answer.record is None:
                self.report(f"a read at {node_label(node)} missed an acknowledged write")
        read.ended_s = self._time.now

    # -- checks

    def _check_level(self, level: str, last_fault_s: float) -> None:
        writes = [write for write in self._writes if write.level == level and write.began_s > last_fault_s]
        served_s = sorted(write.ended_s for write in writes if write.ended_s and write.outcome == "acknowledged")
        moments_s = [last_fault_s, *served_s, self._time.now]
        pause_s = max(later - earlier for earlier, later in pairwise(moments_s))
        self.result.pauses_s[level] = round(pause_s, 2)

        prediction = predict(self._combination, level)
        if prediction.served and not served_s:
            self.report(f"level {level} was not served")
        elif prediction.pause_s_max is not None and pause_s > prediction.pause_s_max:
            self.report(f"level {level} paused for {pause_s:.1f} s")
        elif prediction.served is False and served_s:  # None would allow either result
            self.report(f"level {level} was served although too few nodes could sync")

    def _check_deadlines(self) -> None:
        for request in (*self._writes, *self._reads):
            if request.node in self._running and request.duration_s(self._time.now) > _TIMEOUT_S + _LATE_S_MAX:
                self.report(f"a request at level {request.level} outlasted its deadline at {node_label(request.node)}")

    def _check_readiness(self, node: int) -> None:
        """Compare what `node` says about itself with its last reads."""
        now_s = self._time.now
        unready_reason = self._node(node).ready()
        previously_not_ready_s = self._not_ready_s[node]
        if unready_reason is not None:
            self._not_ready_s[node] = now_s
        elected_s = self._note_own_term(node)

        # The node may have been able to serve until just before the next read was sent, hence one round more.
        since_s = now_s - ADMIT_S - _ROUND_S
        if since_s < self._clients_began_s:
            return

        reads = [read for read in self._reads if read.node == node and read.began_s >= since_s]
        answered = [read for read in reads if read.outcome == "acknowledged"]
        prompt = [read for read in answered if read.duration_s(now_s) <= _PROMPT_S]
        has_stayed_ready = self._not_ready_s[node] < since_s
        # A new leader that has committed was able to serve, even if it lost its majority before the next read.
        if has_stayed_ready and not answered and elected_s < since_s:
            self.report(f"{node_label(node)} is ready, but answers no read")

        # A fault may have struck since the last read, so the node must have said the same before that read.
        stays_not_ready = unready_reason is not None and previously_not_ready_s >= reads[-1].began_s
        if stays_not_ready and prompt == reads and not self._has_overdue_disk(node):
            self.report(f"{node_label(node)} answers reads, but is not ready: {unready_reason}")

    def _note_own_term(self, node: int) -> float:
        """When `node` was first seen to have applied an entry of its own term; 0 if its last entry is another's."""
        term = self._node(node).machine.applied_term
        if self._cluster.invariants.leader_of(term) != self._names[node]:
            return 0.0
        return self._own_term_seen_s.setdefault(term, self._time.now)

    def _has_overdue_disk(self, node: int) -> bool:
        return self._combination.state_of(node) in (plan.CRAWLING, plan.HUNG)

    def _check_overdue_disks_are_reported(self) -> None:
        for node in sorted(self._running):
            if self._has_working_majority and self._has_overdue_disk(node) and self._is_ready(node):
                self.report(f"{node_label(node)} is ready although its syncs are overdue")

    def _check_contents(self) -> None:
        for node in range(self._combination.n):
            for write in self._writes:
                is_stored = self._node(node).machine.get(write.key) is not None
                if write.outcome == "acknowledged" and not is_stored:
                    self.report(f"{node_label(node)} lacks a write that was acknowledged at level {write.level}")
                elif write.outcome == "refused" and is_stored:
                    self.report(f"{node_label(node)} has a write that was refused at level {write.level}")
