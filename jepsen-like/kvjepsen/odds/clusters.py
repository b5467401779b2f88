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
from kvjepsen.nemesis.fault import FaultContext, Injection, ToggleFault
from kvjepsen.nemesis.network import Isolate
from kvjepsen.nemesis.processes import Kill, Pause
from kvjepsen.odds.plan import LEVELS, FailureModel, Fault, NodeChange, Outage, Trial, draw_schedule, find_outages
from kvjepsen.odds.trials import (
    CONNECTION_REFUSED,
    HEALTHY_S_MAX,
    Attempt,
    Health,
    NoResponse,
    Observation,
    Results,
    TrialCluster,
    WriteOutcome,
    assess_health,
    run_trial,
    verify_writes,
    wait_healthy,
    write_with_retries,
)
from kvjepsen.run.observer import Connection, HttpResponse, in_thread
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


_FAULTS_BY_NAME: Final[dict[Fault, ToggleFault]] = {"kill": Kill(), "pause": Pause(), "isolate": Isolate()}


class RealCluster:
    """A real cluster for trials. Isolating nodes needs link proxies, unless the cluster has only one node."""

    def __init__(self, cluster: Cluster, fault: Fault, election_ms_max: int) -> None:
        self.cluster = cluster
        self.fault = fault
        self.election_ms_max = election_ms_max
        self._context = FaultContext(cluster, random.Random(0))

    async def run_trial(self, trial: Trial) -> Observation:
        """Run one trial. Raises LocalError if the cluster is unhealthy before or after it."""
        return await run_trial(self, trial, self.fault, self.election_ms_max)

    @property
    def names(self) -> Sequence[str]:
        return self.cluster.topology.names

    async def health(self) -> Health:
        return assess_health(await asyncio.gather(*(self._view(name) for name in self.names)))

    async def _view(self, name: str) -> ClusterView | None:
        try:
            response = await self._request(name, "GET", "/v1/cluster", _REQUEST_S)
        except NoResponse:
            return None
        return parse_cluster(response.json()) if response.status == 200 else None

    async def transfer(self, leader: str, to: str) -> None:
        try:
            await self._request(leader, "POST", "/v1/cluster/leader", _REQUEST_S, json.dumps({"name": to}).encode())
        except NoResponse:
            return  # the leader is queried next anyway

    async def fail(self, failed: Sequence[str], fault: Fault) -> None:
        if self._has_effect(failed, fault):
            await _FAULTS_BY_NAME[fault].start(self._context, Injection(list(failed)))

    async def restore(self, failed: Sequence[str], fault: Fault) -> None:
        if self._has_effect(failed, fault):
            await _FAULTS_BY_NAME[fault].stop(self._context, Injection(list(failed)))
            await in_thread(self.cluster.wait_ready, failed, HEALTHY_S_MAX)

    def _has_effect(self, failed: Sequence[str], fault: Fault) -> bool:
        """Whether there is anything to inject. The only node of a cluster cannot be isolated."""
        return bool(failed) and (fault != "isolate" or len(self.names) > 1)

    async def restart(self, name: str) -> None:
        """Start `name` again, without waiting until it serves."""
        await in_thread(self.cluster.start, name)

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        target = f"/v1/kv/{key}?level={level}&timeout_ms={max(int(left_s * 1000), 1)}"
        connection: Connection | None = None
        try:
            async with asyncio.timeout(left_s):
                connection = await Connection.open(self.cluster.topology.node(name).http_port)
                return _to_attempt(await connection.request("PUT", target, value, {"Idempotency-Key": key}))
        except (OSError, EOFError, TimeoutError):
            # Without a connection nothing was sent; with one, the outcome is unknown.
            return Attempt("refused", CONNECTION_REFUSED) if connection is None else Attempt("unknown", "silent")
        finally:
            if connection is not None:
                connection.close()

    async def read(self, name: str, key: str) -> bytes | None:
        response = await self._request(name, "GET", f"/v1/kv/{key}?level=quorum", _READ_S)
        if response.status == 404:
            return None
        return base64.b64decode(_require_ok(response).json()["value_base64"])

    async def receipt(self, name: str, receipt: str) -> str:
        return str(_require_ok(await self._request(name, "GET", f"/v1/receipts/{receipt}", _READ_S)).json()["state"])

    async def _request(self, name: str, method: str, target: str, timeout_s: float, body: bytes = b"") -> HttpResponse:
        try:
            async with asyncio.timeout(timeout_s):
                connection = await Connection.open(self.cluster.topology.node(name).http_port)
                try:
                    return await connection.request(method, target, body, _JSON)
                finally:
                    connection.close()
        except (OSError, EOFError, TimeoutError) as error:
            raise NoResponse(f"{name} does not answer {method} {target}: {error!r}") from error


def _require_ok(response: HttpResponse) -> HttpResponse:
    if response.status != 200:
        raise NoResponse(f"status {response.status}: {response.body[:200]!r}")
    return response


def _to_attempt(response: HttpResponse) -> Attempt:
    if response.status in (200, 202):
        return Attempt("acknowledged", receipt=response.json()["receipt"])
    try:
        problem = response.json()
        refused = problem["outcome"] == "not_applied"
        return Attempt("refused" if refused else "unknown", str(problem["code"]))
    except (ValueError, KeyError, TypeError):
        return Attempt("unknown", f"status {response.status}")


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
FAILOVER_LOSS_S_MAX: Final = 10.0
_VERIFIED_AT_A_TIME: Final = 8


class ProbeSettings(NamedTuple):
    """The interval between probes at each level, their deadline, and the wait before the next node is tried too."""

    every_s: float
    deadline_s: float
    next_node_after_s: float


# A late response counts as lost, so delays on a busy machine count as failover loss, even at level ONE, which has no
# failover. Virtual time has no such delays.
REAL_PROBES: Final = ProbeSettings(0.2, 0.25, 0.05)
SIMULATED_PROBES: Final = ProbeSettings(1.0, 0.1, 0.02)


class RestartableCluster(TrialCluster, Protocol):
    """A cluster whose nodes can be restarted individually."""

    async def restart(self, name: str) -> None:
        """Start `name`, without waiting until it serves."""
        ...


class Probe(NamedTuple):
    """One write, with its start and end in seconds since the start of the run."""

    since_s: float
    until_s: float
    written: WriteOutcome

    @property
    def served(self) -> bool:
        """Whether it was acknowledged."""
        return self.written.outcome == "acknowledged"


class OverTimeRecord(NamedTuple):
    """The record of a run with failures over time. `violations` has one line each."""

    failure_model: FailureModel
    probe_settings: ProbeSettings
    changes: list[NodeChange]
    probes: dict[str, list[Probe]]
    violations: list[str]


async def run_over_time(
    cluster: RestartableCluster, failure_model: FailureModel, probe_settings: ProbeSettings
) -> OverTimeRecord:
    """Fail and repair nodes as `failure_model` specifies while probing every level, then verify the writes.

    Raises LocalError if the cluster is unhealthy at the start or does not recover at the end.
    """
    await wait_healthy(cluster)
    loop = asyncio.get_running_loop()
    begun = loop.time()
    changes: list[NodeChange] = []
    probes: dict[str, list[Probe]] = {level: [] for level in LEVELS}
    tasks = [loop.create_task(_apply_changes(cluster, draw_schedule(failure_model), changes, begun))]
    for position, level in enumerate(LEVELS):
        # Stagger the levels within the interval, so that their probes do not queue behind each other.
        first = position / len(LEVELS)
        start_times = [
            probe_settings.every_s * (number + first)
            for number in range(int(failure_model.seconds / probe_settings.every_s))
        ]
        tasks.append(loop.create_task(_probe_level(cluster, level, start_times, probe_settings, probes[level], begun)))
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for name in sorted({change.node for change in changes if _is_down(change.node, changes)}):
        await cluster.restart(name)
    await wait_healthy(cluster)
    return OverTimeRecord(failure_model, probe_settings, changes, probes, await _verify_probes(cluster, probes))


async def _apply_changes(
    cluster: RestartableCluster, schedule: Sequence[NodeChange], done: list[NodeChange], begun: float
) -> None:
    loop = asyncio.get_running_loop()
    for change in schedule:
        await asyncio.sleep(begun + change.at_s - loop.time())
        if change.up:
            done.append(change._replace(at_s=loop.time() - begun))
            await cluster.restart(change.node)
        else:
            await cluster.fail([change.node], FAULT)
            done.append(change._replace(at_s=loop.time() - begun))


def _is_down(name: str, changes: Sequence[NodeChange]) -> bool:
    return not [change.up for change in changes if change.node == name][-1]


async def _probe_level(
    cluster: RestartableCluster,
    level: str,
    start_times: Sequence[float],
    probe_settings: ProbeSettings,
    probes: list[Probe],
    begun: float,
) -> None:
    loop = asyncio.get_running_loop()
    every, n = list(cluster.names), len(cluster.names)

    async def send_probe(number: int) -> None:
        order = every[number % n :] + every[: number % n]
        since = loop.time()
        written = await write_with_retries(
            cluster.attempt,
            order,
            level,
            f"lives/{number}",
            probe_settings.deadline_s,
            probe_settings.next_node_after_s,
        )
        probes.append(Probe(since - begun, loop.time() - begun, written))

    async with asyncio.TaskGroup() as tasks:
        for number, at_s in enumerate(start_times):
            await asyncio.sleep(begun + at_s - loop.time())
            tasks.create_task(send_probe(number))
    probes.sort()


async def _verify_probes(cluster: RestartableCluster, probes: dict[str, list[Probe]]) -> list[str]:
    # Receipts are not queried: they are kept for a bounded number of writes only.
    waiting = [{level: each.written._replace(receipt=None)} for level in LEVELS for each in probes[level]]
    violations: list[str] = []

    async def verify_next() -> None:
        while waiting:
            violations.extend(await verify_writes(cluster, waiting.pop()))

    await asyncio.gather(*(verify_next() for _ in range(_VERIFIED_AT_A_TIME)))
    return sorted(violations)


# --- Results ---


def evaluate_over_time(record: OverTimeRecord) -> dict[str, Any]:
    """Return one element of `over_time` in odds.json. Shares are shares of time, as sampled by the probes.

    A level that never had enough nodes is `untried`: the run was too short to test it.
    """
    failure_model = record.failure_model
    levels = {level: _evaluate_level(record, level) for level in LEVELS}
    untried = [level for level, result in levels.items() if not result["up"]]
    violations = [
        *record.violations,
        *(line for level, result in levels.items() for line in _level_violations(level, result)),
    ]
    return {
        "n": failure_model.n,
        "mttf_s": failure_model.mttf_s,
        "mttr_s": failure_model.mttr_s,
        "p": failure_model.p,
        "seconds": failure_model.seconds,
        "seed": failure_model.seed,
        "probe_s": record.probe_settings.every_s,
        "deadline_s": record.probe_settings.deadline_s,
        "failures": sum(not change.up for change in record.changes),
        "levels": levels,
        "wrong": violations,
        "untried": untried,
        "verdict": "refuted" if violations else "incomplete" if untried else "confirmed",
    }


def _evaluate_level(record: OverTimeRecord, level: str) -> dict[str, Any]:
    failure_model, probes = record.failure_model, record.probes[level]
    expected = availability.outages(level, failure_model.n, failure_model.mttf_s, failure_model.mttr_s)
    down = find_outages(record.changes, level, failure_model.n, failure_model.seconds)
    down_s = sum(each.until_s - each.since_s for each in down)
    began = sum(each.since_s > 0 for each in down)
    up = [probe for probe in probes if not any(_overlaps(probe, each) for each in down)]
    inside = [probe for probe in probes if any(_is_within(probe, each) for each in down)]
    return {
        "formula": {
            "unavailability": expected.unavailability,
            "outages": expected.per_second * failure_model.seconds,
            "mean_s": expected.mean_s,
        },
        "structural": {
            "unavailability": down_s / failure_model.seconds,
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
        "longest_loss_s": _longest_loss_s(up, probes, record.probe_settings.every_s),
    }  # fmt: skip


def _level_violations(level: str, result: dict[str, Any]) -> list[str]:
    lines = []
    if result["served_while_down"]:
        lines.append(f"{level}: {result['served_while_down']} writes were acknowledged while too few nodes were alive")
    if result["longest_loss_s"] > FAILOVER_LOSS_S_MAX:
        lines.append(
            f"{level}: not served for {result['longest_loss_s']:.1f} s in a row, although enough nodes were alive"
        )
    return lines


def _overlaps(probe: Probe, down: Outage) -> bool:
    return probe.since_s < down.until_s and down.since_s < probe.until_s


def _is_within(probe: Probe, down: Outage) -> bool:
    return down.since_s <= probe.since_s and probe.until_s <= down.until_s


def _longest_loss_s(up: Sequence[Probe], probes: Sequence[Probe], probe_s: float) -> float:
    """Return the duration of the longest streak of probes that failed although enough nodes were alive."""
    lost = {probe.since_s for probe in up if not probe.served}
    longest = run = 0
    for probe in probes:
        run = run + 1 if probe.since_s in lost else 0
        longest = max(longest, run)
    return longest * probe_s


# Real clusters in temporary directories. Each is stopped and deleted afterwards, or kept with its logs if it failed.

RealClusterFactory = Callable[[int], AbstractAsyncContextManager[RealCluster]]


def real_cluster_factory(
    fault: Fault, progress: Callable[[str], None], program: str = PROGRAM, more_env: Mapping[str, str] = NO_ENV
) -> RealClusterFactory:
    """Return a factory of n-node clusters.

    For `program`, see kvcluster.supervisor.Cluster; `more_env` goes to the nodes.
    """
    env = {**election_settings(), **more_env}

    @asynccontextmanager
    async def real_cluster(n: int) -> AsyncIterator[RealCluster]:
        directory = Path(tempfile.mkdtemp(prefix=f"kv-odds-{n}-"))
        keep_logs = False
        try:
            cluster = await in_thread(
                lifecycle.bring_up, directory, n, env=env, proxy=fault == "isolate" and n > 1, program=program
            )
            yield RealCluster(cluster, fault, int(env["KV_ELECTION_MS_MAX"]))
        except LocalError:
            keep_logs = True
            progress(f"data and logs of the cluster that broke are kept in {directory}")
            raise
        finally:
            await in_thread(lifecycle.destroy, directory, keep=keep_logs)

    return real_cluster


async def run_over_time_on_real_cluster(
    failure_model: FailureModel, progress: Callable[[str], None], probe_settings: ProbeSettings = REAL_PROBES
) -> OverTimeRecord | str:
    """Run failures over time on a real cluster. Return the record, or an error line if the cluster did not recover."""
    try:
        async with real_cluster_factory("kill", progress)(failure_model.n) as cluster:
            return await run_over_time(cluster, failure_model, probe_settings)
    except LocalError as error:
        return f"over time, n{failure_model.n}: {error}"


# Failover time: how long writes are unavailable after the leader is killed; see kvjepsen/failover.py.
#
# It is measured separately, because trials wait out the longest election before they write.

WRITERS: Final = 2
ATTEMPT_S: Final = 0.1


async def measure_failover(
    results: Results,
    open_cluster: RealClusterFactory,
    n: int,
    rounds: int,
    budget_s: float,
    progress: Callable[[str], None],
) -> None:
    """Kill the leader of a cluster of n until `results` has `rounds` gaps, or the budget is used up."""
    until = time.monotonic() + budget_s
    if len(results.failovers_s) >= rounds or budget_s <= 0:
        return
    try:
        async with open_cluster(n) as real_cluster:
            measured = Failover(real_cluster.cluster, WRITERS, ATTEMPT_S, progress)
            # One round at a time, so that the budget never interrupts a restart.
            while len(results.failovers_s) < rounds and time.monotonic() < until:
                await measured.run(1, 0)
                results.add_failover(n, measured.gaps_s["kill"][-1])
    except LocalError as error:
        results.add_problem(f"failover of {n} nodes: {error}")


def summarize_failover(gaps_s: Sequence[float]) -> dict[str, Any] | None:
    """`failover_s` of odds.json: seconds from SIGKILL to the next acknowledged write; None if nothing was measured."""
    if not gaps_s:
        return None
    return {
        "rounds": len(gaps_s),
        "median": round(statistics.median(gaps_s), 3),
        "p99": round(nearest_rank_percentile(gaps_s, 99), 3),
        "worst": round(max(gaps_s), 3),
    }
