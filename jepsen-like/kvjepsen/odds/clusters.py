"""Availability trials on real clusters: failing subsets of nodes, and random failures over time."""

import asyncio
import base64
import json
import random
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from kvcluster import lifecycle
from kvcluster.supervisor import NO_ENV, PROGRAM, Cluster
from kvjepsen.failover import Failover
from kvjepsen.nemesis.fault import Field, Struck, Toggle
from kvjepsen.nemesis.network import Isolate
from kvjepsen.nemesis.processes import Kill, Pause
from kvjepsen.odds.plan import LEVELS, Change, Down, Fault, Lives, Trial, draw, outages
from kvjepsen.odds.trials import (
    HEALTHY_S_MAX,
    NOBODY_LISTENS,
    Attempt,
    Ground,
    Health,
    NoAnswer,
    Observation,
    Results,
    Written,
    carry_out,
    health,
    healthy,
    verify,
    write,
)
from kvjepsen.run.observer import Answer, Connection, in_thread
from kvstore import availability
from kvstore.availability import nearest_rank_percentile
from kvstore.client.results import parse_cluster
from kvstore.config import SETTINGS
from kvstore.errors import LocalError
from kvstore.model.results import ClusterView

# Trials on a real cluster: its processes are killed, paused or isolated, and queried over plain HTTP.

_REQUEST_S: Final = 1.0
_READ_S: Final = 5.0
_JSON: Final = {"Accept": "application/json"}


def election_settings() -> dict[str, str]:
    """Return environment variables that pin the nodes' election timeouts to their defaults."""
    return {each.env: str(each.default) for each in SETTINGS if each.name.startswith("election_ms_")}


_TOGGLES: Final[dict[Fault, Toggle]] = {"kill": Kill(), "pause": Pause(), "isolate": Isolate()}


class Live:
    """A real cluster for trials. Isolating nodes needs link proxies, unless the cluster has only one node."""

    def __init__(self, cluster: Cluster, fault: Fault, election_ms_max: int) -> None:
        self.cluster = cluster
        self.fault = fault
        self.election_ms_max = election_ms_max
        self._field = Field(cluster, random.Random(0))

    async def carry_out(self, trial: Trial) -> Observation:
        """Run one trial. Raises LocalError if the cluster is unhealthy before or after it."""
        return await carry_out(self, trial, self.fault, self.election_ms_max)

    @property
    def names(self) -> Sequence[str]:
        return self.cluster.topology.names

    async def health(self) -> Health:
        return health(await asyncio.gather(*(self._view(name) for name in self.names)))

    async def _view(self, name: str) -> ClusterView | None:
        try:
            answer = await self._request(name, "GET", "/v1/cluster", _REQUEST_S)
        except NoAnswer:
            return None
        return parse_cluster(answer.json()) if answer.status == 200 else None

    async def transfer(self, leader: str, to: str) -> None:
        try:
            await self._request(leader, "POST", "/v1/cluster/leader", _REQUEST_S, json.dumps({"name": to}).encode())
        except NoAnswer:
            return  # the leader is queried next anyway

    async def fail(self, failed: Sequence[str], fault: Fault) -> None:
        if self._concerns(failed, fault):
            await _TOGGLES[fault].start(self._field, Struck(list(failed)))

    async def restore(self, failed: Sequence[str], fault: Fault) -> None:
        if self._concerns(failed, fault):
            await _TOGGLES[fault].stop(self._field, Struck(list(failed)))
            await in_thread(self.cluster.wait_ready, failed, HEALTHY_S_MAX)

    def _concerns(self, failed: Sequence[str], fault: Fault) -> bool:
        """Whether there is anything to inject. The only node of a cluster cannot be isolated."""
        return bool(failed) and (fault != "isolate" or len(self.names) > 1)

    async def revive(self, name: str) -> None:
        """Start `name` again, without waiting until it serves."""
        await in_thread(self.cluster.start, name)

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        target = f"/v1/kv/{key}?level={level}&timeout_ms={max(int(left_s * 1000), 1)}"
        connection: Connection | None = None
        try:
            async with asyncio.timeout(left_s):
                connection = await Connection.open(self.cluster.topology.node(name).http_port)
                return _judged(await connection.request("PUT", target, value, {"Idempotency-Key": key}))
        except (OSError, EOFError, TimeoutError):
            # Without a connection nothing was sent; with one, the outcome is unknown.
            return Attempt("refused", NOBODY_LISTENS) if connection is None else Attempt("unknown", "silent")
        finally:
            if connection is not None:
                connection.close()

    async def read(self, name: str, key: str) -> bytes | None:
        answer = await self._request(name, "GET", f"/v1/kv/{key}?level=quorum", _READ_S)
        if answer.status == 404:
            return None
        return base64.b64decode(_wanted(answer).json()["value_base64"])

    async def receipt(self, name: str, receipt: str) -> str:
        return str(_wanted(await self._request(name, "GET", f"/v1/receipts/{receipt}", _READ_S)).json()["state"])

    async def _request(self, name: str, method: str, target: str, timeout_s: float, body: bytes = b"") -> Answer:
        try:
            async with asyncio.timeout(timeout_s):
                connection = await Connection.open(self.cluster.topology.node(name).http_port)
                try:
                    return await connection.request(method, target, body, _JSON)
                finally:
                    connection.close()
        except (OSError, EOFError, TimeoutError) as error:
            raise NoAnswer(f"{name} does not answer {method} {target}: {error!r}") from error


def _wanted(answer: Answer) -> Answer:
    if answer.status != 200:
        raise NoAnswer(f"status {answer.status}: {answer.body[:200]!r}")
    return answer


def _judged(answer: Answer) -> Attempt:
    if answer.status in (200, 202):
        return Attempt("acknowledged", receipt=answer.json()["receipt"])
    try:
        problem = answer.json()
        refused = problem["outcome"] == "not_applied"
        return Attempt("refused" if refused else "unknown", str(problem["code"]))
    except (ValueError, KeyError, TypeError):
        return Attempt("unknown", f"status {answer.status}")


# Nodes fail and recover over time in one cluster, while clients write continuously at every level.
#
# A level is available at a given time if a write that starts then, and tries one node after another, is acknowledged
# before its deadline. These writes, the probes, start at fixed times, regardless of earlier ones. A probe is one of:
#
#     down     too few nodes were alive for its whole duration: it must not be acknowledged
#     up       enough nodes were alive throughout: if it is not acknowledged, that is failover loss, caused by an
#              election, a booting node or reconnection
#     between  the number of live nodes crossed the level's threshold during the probe: it proves nothing
#
# A node counts as down from when it is known to be dead until it is started. At the end, all nodes are started, and
# reads verify that acknowledged writes are present and rejected writes are absent.

FAULT: Final[Fault] = "kill"
LOSS_S_MAX: Final = 10.0
_VERIFIED_AT_A_TIME: Final = 8


class Probing(NamedTuple):
    """The interval between probes at each level, their deadline, and the wait before the next node is tried too."""

    every_s: float
    deadline_s: float
    patience_s: float


# A late response counts as lost, so delays on a busy machine count as failover loss, even at level ONE, which has no
# failover. Virtual time has no such delays.
REAL: Final = Probing(0.2, 0.25, 0.05)
SIMULATED: Final = Probing(1.0, 0.1, 0.02)


class Mortal(Ground, Protocol):
    """A cluster whose nodes can be restarted individually."""

    async def revive(self, name: str) -> None:
        """Start `name`, without waiting until it serves."""
        ...


class Probe(NamedTuple):
    """One write, with its start and end in seconds since the start of the run."""

    since_s: float
    until_s: float
    written: Written

    @property
    def served(self) -> bool:
        """Whether it was acknowledged."""
        return self.written.outcome == "acknowledged"


class Lived(NamedTuple):
    """The record of a run with failures over time. `wrong` has one line per violation."""

    lives: Lives
    probing: Probing
    changes: list[Change]
    probes: dict[str, list[Probe]]
    wrong: list[str]


async def live_through(ground: Mortal, lives: Lives, probing: Probing) -> Lived:
    """Fail and repair nodes as `lives` specifies while probing every level, then verify the writes.

    Raises LocalError if the cluster is unhealthy at the start or does not recover at the end.
    """
    await healthy(ground)
    loop = asyncio.get_running_loop()
    begun = loop.time()
    changes: list[Change] = []
    probes: dict[str, list[Probe]] = {level: [] for level in LEVELS}
    tasks = [loop.create_task(_change(ground, draw(lives), changes, begun))]
    for place, level in enumerate(LEVELS):
        # Stagger the levels within the interval, so that their probes do not queue behind each other.
        first = place / len(LEVELS)
        ats = [probing.every_s * (number + first) for number in range(int(lives.seconds / probing.every_s))]
        tasks.append(loop.create_task(_probe(ground, level, ats, probing, probes[level], begun)))
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for name in sorted({change.node for change in changes if _is_down(change.node, changes)}):
        await ground.revive(name)
    await healthy(ground)
    return Lived(lives, probing, changes, probes, await _verify(ground, probes))


async def _change(ground: Mortal, schedule: Sequence[Change], done: list[Change], begun: float) -> None:
    loop = asyncio.get_running_loop()
    for change in schedule:
        await asyncio.sleep(begun + change.at_s - loop.time())
        if change.up:
            done.append(change._replace(at_s=loop.time() - begun))
            await ground.revive(change.node)
        else:
            await ground.fail([change.node], FAULT)
            done.append(change._replace(at_s=loop.time() - begun))


def _is_down(name: str, changes: Sequence[Change]) -> bool:
    return not [change.up for change in changes if change.node == name][-1]


async def _probe(
    ground: Mortal, level: str, ats: Sequence[float], probing: Probing, probes: list[Probe], begun: float
) -> None:
    loop = asyncio.get_running_loop()
    every, n = list(ground.names), len(ground.names)

    async def one(number: int) -> None:
        order = every[number % n :] + every[: number % n]
        since = loop.time()
        written = await write(ground.attempt, order, level, f"lives/{number}", probing.deadline_s, probing.patience_s)
        probes.append(Probe(since - begun, loop.time() - begun, written))

    async with asyncio.TaskGroup() as tasks:
        for number, at_s in enumerate(ats):
            await asyncio.sleep(begun + at_s - loop.time())
            tasks.create_task(one(number))
    probes.sort()


async def _verify(ground: Mortal, probes: dict[str, list[Probe]]) -> list[str]:
    # Receipts are not queried: they are kept for a bounded number of writes only.
    waiting = [{level: each.written._replace(receipt=None)} for level in LEVELS for each in probes[level]]
    violations: list[str] = []

    async def some() -> None:
        while waiting:
            violations.extend(await verify(ground, waiting.pop()))

    await asyncio.gather(*(some() for _ in range(_VERIFIED_AT_A_TIME)))
    return sorted(violations)


# --- Results ---


def judged(lived: Lived) -> dict[str, Any]:
    """Return one element of `over_time` in odds.json. Shares are shares of time, as sampled by the probes.

    A level that never had enough nodes is `untried`: the run was too short to test it.
    """
    lives = lived.lives
    levels = {level: _level(lived, level) for level in LEVELS}
    untried = [level for level, found in levels.items() if not found["up"]]
    violations = [*lived.wrong, *(line for level, found in levels.items() for line in _wrong(level, found))]
    return {
        "n": lives.n,
        "mttf_s": lives.mttf_s,
        "mttr_s": lives.mttr_s,
        "p": lives.p,
        "seconds": lives.seconds,
        "seed": lives.seed,
        "probe_s": lived.probing.every_s,
        "deadline_s": lived.probing.deadline_s,
        "failures": sum(not change.up for change in lived.changes),
        "levels": levels,
        "wrong": violations,
        "untried": untried,
        "verdict": "refuted" if violations else "incomplete" if untried else "confirmed",
    }


def _level(lived: Lived, level: str) -> dict[str, Any]:
    lives, probes = lived.lives, lived.probes[level]
    expected = availability.outages(level, lives.n, lives.mttf_s, lives.mttr_s)
    down = outages(lived.changes, level, lives.n, lives.seconds)
    down_s = sum(each.until_s - each.since_s for each in down)
    began = sum(each.since_s > 0 for each in down)
    up = [probe for probe in probes if not any(_meet(probe, each) for each in down)]
    inside = [probe for probe in probes if any(_within(probe, each) for each in down)]
    return {
        "formula": {
            "unavailability": expected.unavailability,
            "outages": expected.per_second * lives.seconds,
            "mean_s": expected.mean_s,
        },
        "structural": {
            "unavailability": down_s / lives.seconds,
            "outages": began,
            # Downtime per outage that began during the run, so that frequency times duration is the downtime.
            "mean_s": down_s / began if began else None,
        },
        "probes": len(probes),
        "not_served": sum(not probe.served for probe in probes) / max(len(probes), 1),
        "up": len(up),
        "down": len(inside),
        "between": len(probes) - len(up) - len(inside),
        "served_while_down": sum(probe.served for probe in inside),
        "failover_loss": sum(not probe.served for probe in up) / max(len(probes), 1),
        "longest_loss_s": _longest_s(up, probes, lived.probing.every_s),
    }  # fmt: skip


def _wrong(level: str, found: dict[str, Any]) -> list[str]:
    lines = []
    if found["served_while_down"]:
        lines.append(f"{level}: {found['served_while_down']} writes were acknowledged while too few nodes were alive")
    if found["longest_loss_s"] > LOSS_S_MAX:
        lines.append(f"{level}: not served for {found['longest_loss_s']:.1f} s on end, though enough nodes were alive")
    return lines


def _meet(probe: Probe, down: Down) -> bool:
    return probe.since_s < down.until_s and down.since_s < probe.until_s


def _within(probe: Probe, down: Down) -> bool:
    return down.since_s <= probe.since_s and probe.until_s <= down.until_s


def _longest_s(up: Sequence[Probe], probes: Sequence[Probe], probe_s: float) -> float:
    """Return the duration of the longest streak of probes that failed although enough nodes were alive."""
    lost = {probe.since_s for probe in up if not probe.served}
    longest = run = 0
    for probe in probes:
        run = run + 1 if probe.since_s in lost else 0
        longest = max(longest, run)
    return longest * probe_s


# Real clusters in temporary directories. Each is stopped and deleted afterwards, or kept with its logs if it failed.

LiveBenches = Callable[[int], AbstractAsyncContextManager[Live]]


def live_benches(
    fault: Fault, progress: Callable[[str], None], program: str = PROGRAM, more_env: Mapping[str, str] = NO_ENV
) -> LiveBenches:
    """Return a factory of n-node clusters.

    For `program`, see kvcluster.supervisor.Cluster; `more_env` goes to the nodes.
    """
    env = {**election_settings(), **more_env}

    @asynccontextmanager
    async def bench(n: int) -> AsyncIterator[Live]:
        directory = Path(tempfile.mkdtemp(prefix=f"kv-odds-{n}-"))
        keep_logs = False
        try:
            cluster = await in_thread(
                lifecycle.bring_up, directory, n, env=env, proxy=fault == "isolate" and n > 1, program=program
            )
            yield Live(cluster, fault, int(env["KV_ELECTION_MS_MAX"]))
        except LocalError:
            keep_logs = True
            progress(f"data and logs of the cluster that broke are kept in {directory}")
            raise
        finally:
            await in_thread(lifecycle.end, directory, keep=keep_logs)

    return bench


async def live_over_time(lives: Lives, progress: Callable[[str], None], probing: Probing = REAL) -> Lived | str:
    """Run failures over time on a real cluster. Return the record, or an error line if the cluster did not recover."""
    try:
        async with live_benches("kill", progress)(lives.n) as ground:
            return await live_through(ground, lives, probing)
    except LocalError as error:
        return f"over time, n{lives.n}: {error}"


# Failover time: how long writes are unavailable after the leader is killed; see kvjepsen/failover.py.
#
# It is measured separately, because trials wait out the longest election before they write.

WRITERS: Final = 2
ATTEMPT_S: Final = 0.1


async def measure(
    results: Results, benches: LiveBenches, n: int, rounds: int, budget_s: float, progress: Callable[[str], None]
) -> None:
    """Kill the leader of a cluster of n until `results` has `rounds` gaps, or the budget is used up."""
    until = time.monotonic() + budget_s
    if len(results.failovers_s) >= rounds or budget_s <= 0:
        return
    try:
        async with benches(n) as bench:
            measured = Failover(bench.cluster, WRITERS, ATTEMPT_S, progress)
            # One round at a time, so that the budget never interrupts a restart.
            while len(results.failovers_s) < rounds and time.monotonic() < until:
                await measured.run(1, 0)
                results.add_failover(n, measured.gaps_s["kill"][-1])
    except LocalError as error:
        results.add_problem(f"failover of {n} nodes: {error}")


def summary(gaps_s: Sequence[float]) -> dict[str, Any] | None:
    """`failover_s` of odds.json: seconds from SIGKILL to the next acknowledged write; None if nothing was measured."""
    if not gaps_s:
        return None
    return {
        "rounds": len(gaps_s),
        "median": round(statistics.median(gaps_s), 3),
        "p99": round(nearest_rank_percentile(gaps_s, 99), 3),
        "worst": round(max(gaps_s), 3),
    }
