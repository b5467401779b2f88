"""One availability trial: with these nodes down, does each level serve exactly what the formulas predict?

`run_trial` observes that on a real cluster (clusters.py) or a simulated one (simulated.py). kinds.py lists the
requests, probes.py judges them, and scheduler.py runs a whole plan of trials. The steps for one fault are:

1. Move the leader into or out of the nodes that will fail, and create the keys that the requests need.
2. Fail those nodes while writes are in flight at the others.
3. At once, send the requests that have too few nodes. The old leader still believes that it leads.
4. When the nodes have noticed the fault, send those again, and also the requests that have enough nodes.
5. Restore the nodes, and compare each key with the outcome of its write.

If all nodes are killed, one of them restarts alone in between, and gets the requests.

The settling time before step 4 depends only on the election timeout. The leader notices that it has lost its majority
within one timeout, an election ends within another, and SETTLE_ELECTIONS adds half of a third.
"""

import asyncio
import random
import re
import zlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar

from kvcluster.supervisor import NotReady
from kvjepsen.odds.health import Health, assess_health  # noqa: F401 - released in this module
from kvjepsen.odds.in_flight import InFlightWrites, describe, total
from kvjepsen.odds.kinds import KINDS, PLAIN, PUT, Kind, Write, part_of
from kvjepsen.odds.plan import LEVELS, NodeFailure, Trial, is_available
from kvjepsen.odds.probes import Probe, ProbedCluster, Probes
from kvjepsen.odds.results import InFlightCount, Observation, Outcome
from kvjepsen.odds.scheduler import (
    PROBLEMS_MAX,  # noqa: F401 - these were released in this module
    RunnerFactory,  # noqa: F401
    TrialFailed,  # noqa: F401
    TrialRunner,  # noqa: F401
    remaining_trials,  # noqa: F401
    run_trials,  # noqa: F401
)
from kvjepsen.odds.write import Attempt, WriteOutcome
from kvjepsen.run.setup import SetupFailed
from kvstore import limits
from kvstore.util.tasks import Tasks

_T = TypeVar("_T")

SETTLE_ELECTIONS: Final = 2.5
HEALTHY_S_MAX: Final = 30.0
POLL_S: Final = 0.02
REGISTRATION_S: Final = 1.0
"""By then, a new cluster has registered its founders and raised its feature level. Before that, a founder that restarts
alone does not serve ONE, and newer features are refused.
"""

_HEAD_START_S_MAX: Final = 0.03
# An election usually takes one longest election timeout to notice the failure, and half of one to vote. A split vote
# can take longer.
_USUAL_ELECTIONS: Final = 1.5
# The first requests are in time if they arrive within this part of the longest election timeout: the shortest one.
_IN_TIME_ELECTIONS: Final = 0.6
_REPETITIONS_MAX: Final = 2
# A node that has noticed the fault can serve a request only without waiting for the others, which takes no time.
_REFUSAL_S: Final = 0.4
_CLOSE_S: Final = 0.1  # until the other nodes have seen the connections of a killed one close
# By then, Redis and etcd have ended the requests that they hold, and the nodes have disconnected their silent peers.
_LONG_FAULT_S: Final = max(limits.REDIS_COMMAND_S_MAX, limits.PEER_SILENCE_S_MAX) + 1
# Writes at ALL begin this far apart, so that a crash meets them at every stage.
_STAGGER_S: Final = 0.002
_BEFORE_KILL: Final = " before it was killed"
_BEFORE_CRASH: Final = " before all nodes were killed"


class TrialCluster(Protocol):
    """The interface that availability trials use to take nodes down, restore them and send them requests.

    A method raises no exception for an unresponsive node unless its docstring says so.
    """

    @property
    def names(self) -> Sequence[str]:
        """The names of the nodes."""
        ...

    async def health(self) -> Health:
        """Report whether all nodes are running, agree on a leader, reach each other, and have applied the whole log."""
        ...

    async def transfer(self, leader: str, to: str) -> None:
        """Ask `leader` to transfer leadership to `to`."""
        ...

    async def fail(self, failed: Sequence[str], fault: NodeFailure) -> None:
        """Inject `fault` on all the nodes in `failed` at once."""
        ...

    async def restore(self, failed: Sequence[str], fault: NodeFailure) -> None:
        """Restore the nodes in `failed`. Raises LocalError if they do not recover."""
        ...

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        """Send a write to node `name`, with `key` also as its idempotency key."""
        ...

    async def put_once(self, name: str, key: str, left_s: float) -> Attempt:
        """Send a put at QUORUM to node `name`, without an idempotency key."""
        ...

    async def versions(self, name: str, prefix: str) -> dict[str, int]:
        """Return the version of each key that begins with `prefix`, at level QUORUM. Raises NoResponse."""
        ...

    async def read(self, name: str, key: str) -> bytes | None:
        """Read a key at level QUORUM. Return its value, or None if it is absent. Raises NoResponse."""
        ...

    async def receipt(self, name: str, receipt: str) -> str:
        """Return the state of a write at level ONE, given its receipt. Raises NoResponse."""
        ...


class NoResponse(Exception):
    """A node did not respond to a request. The caller retries, on this node or another."""


class ServingCluster(TrialCluster, ProbedCluster, Protocol):
    """A cluster whose nodes have the listeners of the protocols, as `run_trial` needs it."""

    async def restart(self, name: str) -> None:
        """Start `name`, without waiting until it serves."""
        ...

    def have_leader(self, names: Sequence[str]) -> bool:
        """Whether the nodes `names` are known to agree on a leader among them, at this very moment."""
        ...


async def run_trial(
    cluster: ServingCluster,
    trial: Trial,
    fault: NodeFailure,
    election_ms_max: int,
    *,
    new_cluster: bool,
    kinds: tuple[Kind, ...] = KINDS,
    thorough: bool | None = None,
    key_prefix: str = "odds",
) -> Observation:
    """Run the trial. Raises LocalError if the cluster is unhealthy before or after it.

    `new_cluster` says that no trial has run on the cluster yet. A `thorough` trial sends all `kinds`, and any other a
    part of them. By default, those of `plan.boundary_trials` are thorough.
    """
    loop = asyncio.get_running_loop()
    begun = loop.time()
    if thorough is None:
        thorough = trial.is_deciding
    name = f"{key_prefix}:{re.sub('[/+]', '-', trial.id)}"  # it needs no quoting in any protocol

    runs: list[_Fault] = []
    is_late = False
    repetitions = 0
    for freezes in _ways_to_kill(trial, fault, name, thorough=thorough):
        while not any(run.wrong for run in runs):
            run = _Fault(cluster, trial, fault, election_ms_max, f"{name}:{len(runs)}:")
            part = part_of(kinds, run.prefix)
            # Whether a request is served in the end depends neither on the way of the kill, nor on the first moments.
            to_serve = kinds if thorough and not runs else part
            await run.run(
                kinds, kinds if thorough else part, to_serve, freezes=freezes, new_cluster=new_cluster and not runs
            )
            runs.append(run)
            if not run.is_late or repetitions == _REPETITIONS_MAX:
                is_late = is_late or run.is_late
                break
            repetitions += 1

    probes = [probe for run in runs for probe in run.judged]
    at_quorum = [probe for probe in probes if probe.level == "quorum" and probe.kind is not PUT]
    outcomes_by_kind = {
        kind.name: _outcome(trial, "quorum", sent)
        for kind in kinds
        if (sent := [probe for probe in at_quorum if probe.kind is kind])
    }
    return Observation(
        trial,
        runs[0].leader,
        {level: _outcome(trial, level, [p for p in probes if p.kind is PUT and p.level == level]) for level in LEVELS},
        [finding for run in runs for finding in run.wrong],
        round(loop.time() - begun, 2),
        kinds=outcomes_by_kind,
        errors={p.kind.name: p.attempt.code for p in at_quorum if trial.has_quorum and p.attempt and p.attempt.code},
        new_cluster=new_cluster,
        in_flight=total([run.in_flight for run in runs]) if trial.fails_minority else None,
        late=is_late,
        requests=sum(run.requests for run in runs),
        waits_s=runs[0].waits_s,
    )


def _ways_to_kill(trial: Trial, fault: NodeFailure, name: str, *, thorough: bool) -> list[bool]:
    """For each time that the fault is injected, whether the nodes are frozen before they are killed.

    A kill closes connections at once, which a dead machine does not. Each way reveals bugs that the other hides.
    """
    if fault != "kill" or len(trial.failed) in (0, trial.n):
        return [False]
    # Followers that elect a new leader treat a request alike, however the old one has died.
    if thorough and not (trial.has_quorum and trial.leader_failed):
        return [False, True]
    # A leader without a majority steps down as soon as its connections are closed, before any request can test it.
    return [not (trial.has_quorum or trial.leader_failed) or zlib.crc32(name.encode()) % 2 == 0]


def _outcome(trial: Trial, level: str, probes: Sequence[Probe]) -> Outcome:
    """The outcome that stands for `probes`: one that contradicts the prediction, or else the last one."""
    outcomes = [probe.attempt.outcome for probe in probes if probe.attempt is not None]
    is_predicted = is_available(level, trial.n, len(trial.failed))
    contrary = [outcome for outcome in outcomes if (outcome == "acknowledged") != is_predicted]
    return (contrary or outcomes or ["refused"])[-1]


class _Fault:
    """One injection of a trial's fault. `judged` has the probes that were sent while it lasted."""

    def __init__(
        self, cluster: ServingCluster, trial: Trial, fault: NodeFailure, election_ms_max: int, prefix: str
    ) -> None:
        self.prefix = prefix
        self.leader = ""
        self.judged: list[Probe] = []
        self.wrong: list[str] = []
        self.requests = 0
        self.waits_s: dict[str, float] = {}
        self.is_late = False
        self.in_flight: InFlightCount = total([])

        self._cluster = cluster
        self._trial = trial
        self._fault = fault
        self._election_s = election_ms_max / 1_000
        self._settle_s = settle_s(election_ms_max)

    async def run(
        self,
        kinds: Sequence[Kind],
        to_refuse: Sequence[Kind],
        to_serve: Sequence[Kind],
        *,
        freezes: bool,
        new_cluster: bool,
    ) -> None:
        """Take the steps of a trial. Of `kinds`, send `to_refuse` with too few nodes, and `to_serve` with enough."""
        is_total_crash = self._fault == "kill" and len(self._trial.failed) == self._trial.n
        # If its leader and a majority survive, a new cluster has to complete its start without the failed nodes.
        if new_cluster and (self._trial.leader_failed or not self._trial.fails_minority):
            await asyncio.sleep(REGISTRATION_S)
        self.leader = await _place_leader(self._cluster, self._trial)

        probes = Probes(self._cluster, kinds, f"{self.prefix}key-", self.leader)
        try:
            if is_total_crash:
                await self._crash_all(probes, to_serve, thorough=to_serve == kinds)
            else:
                await self._fail_subset(probes, to_refuse, to_serve, freezes=freezes, new_cluster=new_cluster)
        except NotReady as error:
            if not probes.wrong:
                raise
            raise NotReady(f"{probes.wrong[0]}. Afterwards, {error}") from error  # the cause says more than its effect

        probes.alive = self._cluster.names
        await probes.verify()
        self.wrong = probes.wrong + self.wrong
        self.requests = probes.requests

    async def _fail_subset(
        self, probes: Probes, to_refuse: Sequence[Kind], to_serve: Sequence[Kind], *, freezes: bool, new_cluster: bool
    ) -> None:
        cluster = self._cluster
        trial = self._trial
        loop = asyncio.get_running_loop()
        # The leader gets its requests first, because it has the least time.
        alive = sorted((name for name in cluster.names if name not in trial.failed), key=self.leader.__ne__)
        served, refused = _split_levels(trial.n, len(alive))
        at_once = probes.plan(to_refuse, refused, alive)
        # On virtual time, some trials can afford a long fault.
        is_long = cluster.has_virtual_time and not (freezes or trial.leader_failed)
        held = probes.plan(to_refuse, refused, alive) if is_long else []
        later = probes.plan(to_refuse, refused, alive)
        service = probes.plan(to_serve, served, alive)

        # A majority must also be enough the first time that a cluster sees a kind of request.
        is_first_use = new_cluster and trial.fails_minority
        created_at = "quorum" if is_first_use else "all"
        if not is_first_use:
            await probes.create_keys(self.leader, created_at)

        async with Tasks("trial") as tasks:
            in_flight = InFlightWrites(cluster.put_once, alive if trial.failed else [], self.prefix, tasks)
            fail = partial(cluster.fail, trial.failed, "pause" if freezes else self._fault)
            await in_flight.inject(fail, after_s=_head_start_s(trial, new_cluster))
            probes.alive = alive
            settled_at = loop.time() + (self._settle_s if trial.failed and alive else 0.0)
            election = tasks.start(self._have_leader_in_time(alive), awaited=True)
            if is_first_use:
                await probes.create_keys(alive[0], created_at)

            refusals = await self._send_first_requests(probes, at_once, tasks)
            # Only a leader whose majority has fallen silent has a known time for which it still believes that it leads.
            is_silent = freezes or self._fault != "kill"
            if is_silent and not (trial.has_quorum or trial.leader_failed):
                self.is_late = loop.time() > in_flight.fault_began_s + _IN_TIME_ELECTIONS * self._election_s
            await asyncio.sleep(settled_at - loop.time())
            if freezes:
                await cluster.fail(trial.failed, "kill")
                await asyncio.sleep(_CLOSE_S)
            if held:
                holding = probes.expect_refusals(held, "after the fault", _REFUSAL_S, _LONG_FAULT_S)
                await asyncio.gather(holding, asyncio.sleep(_LONG_FAULT_S))
            again = probes.expect_refusals(later, "long after the fault", _REFUSAL_S, _REFUSAL_S)
            refusals.append(tasks.start(again, awaited=True))
            await probes.expect_service(service, to_serve, created_at)
            await asyncio.gather(*refusals)
            self.judged = [probe for probe in (*at_once, *held, *service, *later) if probe.attempt is not None]
            # Only now, because the many requests above would be most of what a put waits for.
            self.waits_s = await probes.time_puts(served)

            if trial.has_quorum:
                await in_flight.wait()  # the majority must finish the writes in flight without the failed nodes
            await self._restore(probes)
            await in_flight.wait()
            had_leader_in_time = await election

        await wait_healthy(cluster)
        self.wrong += await verify_in_flight(cluster, in_flight)
        self.in_flight = in_flight.count()
        if self.in_flight.failed and had_leader_in_time:
            self.wrong.append(f"a majority had a leader in the usual time, but of {describe(self.in_flight)}")

    async def _send_first_requests(
        self, probes: Probes, at_once: Sequence[Probe], tasks: Tasks
    ) -> list[asyncio.Task[None]]:
        """Send `at_once`, and wait until a live leader has them. Return the tasks that await the responses."""
        # On a busy machine, hundreds of new connections would delay the plain requests, which matter most.
        plain = [probe for probe in at_once if probe.kind in PLAIN]
        others = [probe for probe in at_once if probe.kind not in PLAIN]

        refusals = []
        for wave in filter(None, (plain, others)):
            sending = probes.expect_refusals(wave, "right after the fault", self._settle_s, self._settle_s + _REFUSAL_S)
            refusals.append(tasks.start(sending, awaited=True))
            if not self._trial.leader_failed:
                await asyncio.sleep(POLL_S / 4)  # so that the leader gets the wave before this read
                await probes.ping(self.leader)
        return refusals

    async def _have_leader_in_time(self, alive: Sequence[str]) -> bool:
        """Whether a majority has a leader in the usual time. If so, no write in flight may fail."""
        if not self._trial.fails_minority:
            return False
        await asyncio.sleep(_USUAL_ELECTIONS * self._election_s)
        return self._cluster.have_leader(alive)

    async def _restore(self, probes: Probes) -> None:
        """Restore the nodes. Their first reads at QUORUM ask for the last write, before they have caught up with it."""
        missed = probes.plan([PUT], ["quorum"], probes.alive[:1]) if self._trial.fails_minority else []
        await probes.expect_service(missed, (), "quorum")

        reads = (probes.expect_kept(missed, name, "quorum", f" while {name} was down") for name in self._trial.failed)
        async with Tasks("first reads") as tasks:
            reading = [tasks.start(read, awaited=True) for read in reads] if missed else []
            await self._cluster.restore(self._trial.failed, self._fault)
            await asyncio.gather(*reading)

    async def _crash_all(self, probes: Probes, kinds: Sequence[Kind], *, thorough: bool) -> None:
        """Kill all nodes amid writes at ALL. Restart one alone, kill it amid writes at ONE, and restart it again.

        If `thorough`, it then stays down while its client goes on at the others. In the end the leader restarts alone.
        """
        cluster = self._cluster
        followers = [name for name in cluster.names if name != self.leader] or [self.leader]
        alone = followers[-1]
        writes = [kind for kind in kinds if isinstance(kind, Write) and not kind.first]
        served, refused = _split_levels(len(cluster.names), alive=1)
        at_all = probes.plan(writes, ["all"], [self.leader])
        refusals = probes.plan(kinds, refused, [alone])
        service = probes.plan(kinds, served, [alone])
        at_one = probes.plan(writes, ["one"], [alone])
        await probes.create_keys(self.leader, "all")

        # The leader dies last, so that it responds to the writes that the others could not confirm.
        await probes.write_until(at_all, partial(cluster.fail, followers, "kill"), _STAGGER_S, _REFUSAL_S)
        await cluster.fail([self.leader], "kill")
        probes.alive = [alone]
        await cluster.restart(alone)
        await probes.expect_kept(at_all, alone, "one", _BEFORE_CRASH)
        await asyncio.gather(
            probes.expect_refusals(refusals, "after its restart", _REFUSAL_S, _REFUSAL_S),
            probes.expect_service(service, kinds, "all"),
        )

        if thorough:  # so that its pending writes are from several starts
            await cluster.fail([alone], "kill")
            await cluster.restart(alone)
            await probes.expect_kept([probe for probe in service if probe.kind is PUT], alone, "one", _BEFORE_KILL)

        # A write that is acknowledged before its sync is the first to return. After this restart the node gets no
        # further write, which could be what makes it hand off the earlier ones.
        await probes.write_until(at_one, partial(cluster.fail, [alone], "kill"), 0.0, _REFUSAL_S)
        await cluster.restart(alone)
        pending = [probe for probe in service if probe.kind is PUT] + at_one
        await probes.expect_kept(pending, alone, "one", _BEFORE_KILL)

        others = [name for name in cluster.names if name != alone]
        if thorough and is_available("quorum", len(cluster.names), failures=1) and not probes.wrong:
            await cluster.fail([alone], "kill")
            await cluster.restore(others, "kill")
            probes.alive = others
            await probes.supersede(pending[0])

        await cluster.restore(cluster.names, "kill")
        leader = await wait_healthy(cluster)
        if thorough and others and not probes.wrong:
            await self._restart_leader_alone(probes, leader)

    async def _restart_leader_alone(self, probes: Probes, leader: str) -> None:
        """Kill all nodes after one write at ALL. No later write may be what stores its commit on the leader's disk."""
        cluster = self._cluster
        probes.alive = cluster.names
        last = probes.plan([PUT], ["all"], [leader])
        await probes.expect_service(last, (), "all")
        await cluster.fail(cluster.names, "kill")

        probes.alive = [leader]
        await cluster.restart(leader)
        await probes.expect_kept(last, leader, "one", _BEFORE_CRASH)
        await cluster.restore(cluster.names, "kill")
        await wait_healthy(cluster)


def _split_levels(n: int, alive: int) -> tuple[list[str], list[str]]:
    """The levels that `alive` of `n` nodes must serve, and those that they must not."""
    served = [level for level in LEVELS if is_available(level, n, n - alive)]
    return served, [level for level in LEVELS if level not in served]


def _head_start_s(trial: Trial, new_cluster: bool) -> float:
    """How long the writes run before the fault. It varies, so that the fault meets them at every stage."""
    if new_cluster and not trial.leader_failed:
        return 0.0  # a cluster's first put must not need the failed nodes either
    return random.Random(trial.id).uniform(0.0, _HEAD_START_S_MAX)


def settle_s(election_ms_max: int) -> float:
    """Return the seconds to wait after a fault, until the nodes have noticed it."""
    return SETTLE_ELECTIONS * election_ms_max / 1_000


async def wait_healthy(cluster: TrialCluster) -> str:
    """Wait until all nodes agree on a leader, reach each other, and have applied everything. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        leader, reason = await cluster.health()
        if leader is not None:
            return leader
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"the cluster is not healthy after {HEALTHY_S_MAX:g} s: {reason}")
        await asyncio.sleep(POLL_S)


async def _place_leader(cluster: TrialCluster, trial: Trial) -> str:
    """Move leadership into or out of the nodes that will fail, as the trial says. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    if len(trial.failed) in (0, trial.n):
        wanted = list(cluster.names[:1])  # any would do. This one has the fastest simulated disk, so others lag
    elif trial.leader_failed:
        wanted = [name for name in cluster.names if name in trial.failed]
    else:
        wanted = [name for name in cluster.names if name not in trial.failed]

    while (leader := await wait_healthy(cluster)) not in wanted:
        if asyncio.get_running_loop().time() >= until:
            raise SetupFailed(
                f"could not set up the trial: leadership did not pass from {leader} to {' or '.join(wanted)}"
            )
        await cluster.transfer(leader, wanted[0])
    return leader


async def verify_writes(cluster: TrialCluster, written: dict[str, WriteOutcome]) -> list[str]:
    """Check that acknowledged writes are present, rejected ones absent, and receipts committed. Return violations."""
    violations: list[str] = []
    for level, write in written.items():
        if write.outcome == "unknown":
            continue

        value = await _read_with_retries(cluster, write.key, partial(cluster.read, key=write.key))
        if write.outcome == "acknowledged" and value != write.value:
            violations.append(f"{level}: {write.key} was acknowledged and is {'gone' if value is None else 'altered'}")
        if write.outcome == "refused" and value is not None:
            violations.append(f"{level}: {write.key} was refused as not applied, and is there")
        if write.receipt is not None:
            state = await _wait_for_receipt(cluster, write.receipt)
            if state != "committed":
                violations.append(f"{level}: {write.key} has a receipt that says {state}")
    return violations


async def verify_in_flight(cluster: TrialCluster, writes: InFlightWrites) -> list[str]:
    """Check that no write was applied twice, and that each outcome is true. Return violations."""
    versions = await _read_with_retries(cluster, writes.prefix, partial(cluster.versions, prefix=writes.prefix))
    return list(writes.violations(versions))


async def _read_with_retries(cluster: TrialCluster, key: str, read: Callable[[str], Awaitable[_T]]) -> _T:
    """Call `read` with the name of one node after another, until one responds. `key` is for the error message."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        for name in cluster.names:
            try:
                return await read(name)
            except NoResponse as error:
                last_error = error
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"{key} cannot be read after {HEALTHY_S_MAX:g} s: {last_error}")
        await asyncio.sleep(POLL_S)


async def _wait_for_receipt(cluster: TrialCluster, receipt: str) -> str:
    """Return the receipt's state once it is no longer pending, or its last state after HEALTHY_S_MAX."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    state = "nothing"  # the result if no node ever responds
    while True:
        for name in cluster.names:
            try:
                state = await cluster.receipt(name, receipt)
            except NoResponse:
                continue
            if state != "pending":
                return state
        if asyncio.get_running_loop().time() >= until:
            return state
        await asyncio.sleep(POLL_S)
