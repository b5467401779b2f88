"""Nodes fail and recover over time in one cluster, while clients write continuously at every level.

A level is available at a given time if a write that starts then, and tries one node after another, is acknowledged
before its deadline. These writes, the probes, start at fixed times, regardless of earlier ones. A probe is one of:

    down     too few nodes were alive for its whole duration: it must not be acknowledged
    up       enough nodes were alive throughout: if it is not acknowledged, that is failover loss, caused by an
             election, a booting node or reconnection
    between  the number of live nodes crossed the level's threshold during the probe: it proves nothing

A node counts as down from when it is known to be dead until it is started. At the end, all nodes are started, and
reads verify that acknowledged writes are present and rejected writes are absent.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

from kvjepsen.odds.plan import LEVELS, FailureModel, NodeChange, NodeFailure, Outage, draw_schedule, find_outages
from kvjepsen.odds.trials.interface import TrialCluster
from kvjepsen.odds.trials.verification import verify_writes
from kvjepsen.odds.trials.waits import wait_healthy
from kvjepsen.odds.write import WriteOutcome, write_with_retries
from kvstore import availability
from kvstore.util.plurals import plural
from kvstore.util.tasks import Tasks

FAULT: Final[NodeFailure] = "kill"
FAILOVER_LOSS_S_MAX: Final = 10.0
_VERIFIED_AT_A_TIME: Final = 8


class ProbeSettings(NamedTuple):
    """The timing of probes, the writes that test availability.

    `interval_s` is the time between probes of one level, and `deadline_s` the timeout of each. After
    `next_node_after_s` without a response, a probe also tries the next node.
    """

    interval_s: float
    deadline_s: float
    next_node_after_s: float


# A late response counts as lost, so delays on a busy machine count as failover loss, even at level ONE, which has no
# failover. Virtual time has no such delays.
REAL_PROBES: Final = ProbeSettings(interval_s=0.2, deadline_s=0.25, next_node_after_s=0.05)
SIMULATED_PROBES: Final = ProbeSettings(interval_s=1.0, deadline_s=0.1, next_node_after_s=0.02)


class RestartableCluster(TrialCluster, Protocol):
    """A cluster whose nodes can be restarted individually."""

    async def restart(self, name: str) -> None:
        """Start `name`, without waiting until it serves."""
        ...


class Probe(NamedTuple):
    """One write that tests availability, with its start and end in seconds since the start of the run."""

    since_s: float
    until_s: float
    written: WriteOutcome

    @property
    def served(self) -> bool:
        """Whether the probe's write was acknowledged."""
        return self.written.outcome == "acknowledged"


class OverTimeRecord(NamedTuple):
    """The record of a run in which nodes failed and recovered at random. `violations` describes each wrong result."""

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

    # The jobs append to `changes` and `probes`.
    jobs = [_apply_changes(cluster, draw_schedule(failure_model), changes, begun)]
    for position, level in enumerate(LEVELS):
        # Stagger the levels within the interval, so that their probes do not queue behind each other.
        phase = position / len(LEVELS)
        start_times = [
            probe_settings.interval_s * (number + phase)
            for number in range(int(failure_model.seconds / probe_settings.interval_s))
        ]
        jobs.append(_probe_level(cluster, level, start_times, probe_settings, probes[level], begun))

    async with Tasks("trial") as tasks:
        await asyncio.gather(*(tasks.start(job, awaited=True) for job in jobs))

    for name in _nodes_left_down(changes):
        await cluster.restart(name)
    await wait_healthy(cluster)
    return OverTimeRecord(failure_model, probe_settings, changes, probes, await _verify_probes(cluster, probes))


async def _apply_changes(
    cluster: RestartableCluster, planned: Sequence[NodeChange], applied: list[NodeChange], begun: float
) -> None:
    loop = asyncio.get_running_loop()
    for change in planned:
        await asyncio.sleep(begun + change.at_s - loop.time())
        # The recorded downtime lies within the real one: it ends before the restart, and begins after the kill.
        if change.up:
            applied.append(change._replace(at_s=loop.time() - begun))
            await cluster.restart(change.node)
        else:
            await cluster.fail([change.node], FAULT)
            applied.append(change._replace(at_s=loop.time() - begun))


def _nodes_left_down(changes: Sequence[NodeChange]) -> list[str]:
    last_changes = {change.node: change for change in changes}
    return sorted(name for name, change in last_changes.items() if not change.up)


async def _probe_level(
    cluster: RestartableCluster,
    level: str,
    start_times: Sequence[float],
    probe_settings: ProbeSettings,
    probes: list[Probe],
    begun: float,
) -> None:
    loop = asyncio.get_running_loop()
    names = list(cluster.names)

    async def send_probe(number: int) -> None:
        first = number % len(names)  # each probe begins at the next node
        order = names[first:] + names[:first]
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

    async with Tasks("probes") as tasks:
        sent = []
        for number, at_s in enumerate(start_times):
            await asyncio.sleep(begun + at_s - loop.time())
            sent.append(tasks.start(send_probe(number), awaited=True))
        await asyncio.gather(*sent)
    probes.sort()


async def _verify_probes(cluster: RestartableCluster, probes: dict[str, list[Probe]]) -> list[str]:
    # Receipts are not queried: they are kept for a bounded number of writes only.
    waiting = [{level: probe.written._replace(receipt=None)} for level in LEVELS for probe in probes[level]]
    violations: list[str] = []

    async def verify_next() -> None:
        while waiting:
            violations.extend(await verify_writes(cluster, waiting.pop()))

    await asyncio.gather(*(verify_next() for _ in range(_VERIFIED_AT_A_TIME)))
    return sorted(violations)


# --- Results ---


def evaluate_over_time(record: OverTimeRecord) -> dict[str, Any]:
    """Compare a run with the formulas, and return its entry for the list `over_time` in odds.json.

    All fractions in that entry are fractions of time. A level that never had enough live nodes is listed as `untried`.
    That, or a run in which no node failed, makes the verdict incomplete.
    """
    failure_model = record.failure_model
    levels = {level: _evaluate_level(record, level) for level in LEVELS}
    untried = [level for level, result in levels.items() if not result["up"]]
    failures = sum(not change.up for change in record.changes)
    violations = list(record.violations)
    for level, result in levels.items():
        violations += _level_violations(level, result)

    if violations:
        verdict = "refuted"
    elif untried or not failures:
        verdict = "incomplete"
    else:
        verdict = "confirmed"
    return {
        "n": failure_model.n,
        "mttf_s": failure_model.mttf_s,
        "mttr_s": failure_model.mttr_s,
        "p": failure_model.p,
        "seconds": failure_model.seconds,
        "seed": failure_model.seed,
        "probe_s": record.probe_settings.interval_s,
        "deadline_s": record.probe_settings.deadline_s,
        "failures": failures,
        "levels": levels,
        "wrong": violations,
        "untried": untried,
        "verdict": verdict,
    }


def _evaluate_level(record: OverTimeRecord, level: str) -> dict[str, Any]:
    failure_model = record.failure_model
    probes = record.probes[level]
    expected = availability.outages(level, failure_model.n, failure_model.mttf_s, failure_model.mttr_s)
    outages = find_outages(record.changes, level, failure_model.n, failure_model.seconds)
    down_s = sum(outage.until_s - outage.since_s for outage in outages)
    outages_begun = sum(outage.since_s > 0 for outage in outages)

    while_up = [probe for probe in probes if not any(_overlaps(probe, outage) for outage in outages)]
    while_down = [probe for probe in probes if any(_is_within(probe, outage) for outage in outages)]
    return {
        "formula": {
            "unavailability": expected.unavailability,
            "outages": expected.per_second * failure_model.seconds,
            "mean_s": expected.mean_s,
        },
        "structural": {  # what follows from the recorded failures alone, whatever the probes saw
            "unavailability": down_s / failure_model.seconds,
            "outages": outages_begun,
            # Downtime per outage that began during the run, so that frequency times duration is the downtime.
            "mean_s": down_s / outages_begun if outages_begun else None,
        },
        "probes": len(probes),
        "not_served": sum(not probe.served for probe in probes) / max(len(probes), 1),
        "up": len(while_up),
        "down": len(while_down),
        "between": len(probes) - len(while_up) - len(while_down),
        "served_while_down": sum(probe.served for probe in while_down),
        "failover_loss": sum(not probe.served for probe in while_up) / max(len(probes), 1),
        "longest_loss_s": _longest_loss_s(while_up, probes, record.probe_settings.interval_s),
    }  # fmt: skip


def _level_violations(level: str, result: dict[str, Any]) -> list[str]:
    lines = []
    if result["served_while_down"]:
        writes = plural(result["served_while_down"], "write was", "writes were")
        lines.append(f"{level}: {writes} acknowledged while too few nodes were alive")
    if result["longest_loss_s"] > FAILOVER_LOSS_S_MAX:
        lines.append(
            f"{level}: not served for {result['longest_loss_s']:.1f} s in a row, although enough nodes were alive"
        )
    return lines


def _overlaps(probe: Probe, outage: Outage) -> bool:
    return probe.since_s < outage.until_s and outage.since_s < probe.until_s


def _is_within(probe: Probe, outage: Outage) -> bool:
    return outage.since_s <= probe.since_s and probe.until_s <= outage.until_s


def _longest_loss_s(while_up: Sequence[Probe], probes: Sequence[Probe], interval_s: float) -> float:
    """Return the duration of the longest streak of probes that failed although enough nodes were alive."""
    lost_start_times = {probe.since_s for probe in while_up if not probe.served}
    longest = 0
    streak = 0
    for probe in probes:
        streak = streak + 1 if probe.since_s in lost_start_times else 0
        longest = max(longest, streak)
    return longest * interval_s
