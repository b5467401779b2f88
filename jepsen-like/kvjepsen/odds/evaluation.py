"""Sums up all trials in rows of figures, adds the verdict (`verdict`), and builds the contents of odds.json.

The documented formula, that of the design from which this project started, counts a tie (exactly half of the nodes
failed) as available. Trials that contradict it are counted, and do not change the verdict.
"""

import platform
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from importlib.metadata import version
from typing import Any, Final, NamedTuple

from kvjepsen.odds.cells import evaluate_cells
from kvjepsen.odds.counts import contradicts, count_by_failures, count_by_level, count_by_zone
from kvjepsen.odds.in_flight import total
from kvjepsen.odds.plan import LEVELS, Layout, NodeFailure, Trial, is_available
from kvjepsen.odds.results import Observation
from kvjepsen.odds.verdict import Verdict, judge

_PACKAGES: Final = ("kvstore", "pysyncobj", "aiohttp")


class Evaluation(NamedTuple):
    """The comparison of all trials with the availability formulas.

    `cells` has one result per layout, failure probability and level, and `subsets` one per set of failed nodes
    and level. `findings` say what refutes the run, and `caveats` what it has not shown. `notes` has both, and the ties.
    `documented_refuted` lists the cluster sizes at which trials contradict the documented formula. `kinds` has one
    result per protocol and kind of request. `in_flight` sums up the writes that met the failure of a minority.
    """

    verdict: Verdict
    cells: list[dict[str, Any]]
    subsets: list[dict[str, Any]]
    notes: list[str]
    documented_refuted: list[int]
    kinds: list[dict[str, Any]]
    counts: list[dict[str, Any]]
    zone_counts: list[dict[str, Any]]
    setup_failures: list[str]
    in_flight: dict[str, Any] | None
    findings: list[str]
    caveats: list[str]
    failed_trials: int
    requests: int
    levels: list[dict[str, Any]]


def evaluate(
    observations: Sequence[Observation],
    ps: Sequence[float],
    unreached: Sequence[Trial],
    problems: Sequence[str],
    over_time: Sequence[dict[str, Any]] = (),
    *,
    layouts: Sequence[Layout] = (),
    setup_failures: Sequence[str] = (),
) -> Evaluation:
    """Compare `observations` with the formulas, for the failure probabilities in `ps` and those of all random trials.

    `unreached` lists planned trials that did not run, and `problems` the clusters that broke in any run.
    `over_time` has the results of `evaluate_over_time`. Exhaustive trials are weighted for each of `layouts`.
    """
    tried_ps = {observation.trial.p for observation in observations if observation.trial.p is not None}
    ps = sorted({*ps, *tried_ps})
    layouts = _tried_layouts(observations, layouts)
    cells = evaluate_cells(observations, unreached, layouts, ps)
    counts = count_by_failures(observations)
    in_flight = [observation.in_flight for observation in observations if observation.in_flight is not None]

    judgement = judge(observations, cells, over_time, problems, lacks_trials=bool(unreached or setup_failures))
    return Evaluation(
        verdict=judgement.verdict,
        cells=cells,
        subsets=_subset_rows(observations),
        notes=[*judgement.findings, *judgement.caveats, *_tie_notes(counts)],
        documented_refuted=sorted({row["n"] for row in counts if contradicts(row, "documented")}),
        kinds=_kind_rows(observations, unreached),
        counts=counts,
        zone_counts=count_by_zone(observations, layouts),
        setup_failures=list(dict.fromkeys(setup_failures)),
        in_flight=asdict(total(in_flight)) if in_flight else None,
        findings=judgement.findings,
        caveats=judgement.caveats,
        failed_trials=judgement.failed_trials,
        requests=sum(observation.requests for observation in observations),
        levels=count_by_level(observations),
    )


def _tried_layouts(observations: Sequence[Observation], requested: Sequence[Layout]) -> list[Layout]:
    """The layouts to report: those requested whose size has trials, and those of earlier runs in the same folder."""
    sizes = {observation.trial.n for observation in observations}
    layouts = {layout for layout in requested if layout.n in sizes}
    layouts |= {observation.trial.layout for observation in observations if observation.trial.p is not None}
    sizes_without_layout = sizes - {layout.n for layout in layouts}
    layouts |= {Layout(n) for n in sizes_without_layout}
    return sorted(layouts, key=lambda layout: (layout.n, len(layout.zones), layout))


def _subset_rows(observations: Sequence[Observation]) -> list[dict[str, Any]]:
    return [
        {
            "n": observation.trial.n,
            "failed": list(observation.trial.failed),
            "leader_failed": observation.trial.leader_failed,
            "level": level,
            "predicted": is_available(level, observation.trial.n, len(observation.trial.failed)),
            "observed": observation.served(level),
        }
        for observation in observations
        if observation.trial.p is None
        for level in LEVELS
    ]


def _kind_rows(observations: Sequence[Observation], unreached: Sequence[Trial]) -> list[dict[str, Any]]:
    """Return one row per protocol and kind. `first_uses` counts its trials on new clusters with a minority failed."""
    rows = []
    mismatches = Counter(name for observation in observations for name in observation.mismatched_kinds())
    distinct_names = dict.fromkeys(name for observation in observations for name in observation.kinds)
    for name in distinct_names:
        tried = [observation for observation in observations if name in observation.kinds]
        first_uses = sum(observation.new_cluster and observation.trial.fails_minority for observation in tried)
        if mismatches[name]:
            verdict = "refuted"
        elif unreached:
            verdict = "incomplete"
        else:
            verdict = "confirmed" if first_uses else "inconclusive"

        protocol, _, kind = name.partition("/")
        rows.append(
            {
                "protocol": protocol,
                "kind": kind,
                "trials": len(tried),
                "successes": sum(observation.kinds[name] == "acknowledged" for observation in tried),
                "first_uses": first_uses,
                "mismatches": mismatches[name],
                "verdict": verdict,
            }
        )
    return rows


def _tie_notes(counts: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield notes on where the trials contradict the documented formula."""
    for row in counts:
        n = row["n"]
        failed = row["failed"]
        trials = row["trials"]
        is_tie = 2 * failed == n
        if is_tie:
            yield (
                f"n={n}: the documented formula counts {failed} failed of {n} as available; "
                f"QUORUM was not served in {trials - row['served']['quorum']} of {trials} such trials"
            )


def build_document(
    evaluation: Evaluation,
    *,
    command: str,
    seed: int,
    fault: NodeFailure,
    simulated: bool,
    trials: int,
    unreached: Sequence[Trial],
    seconds: float,
    failover_s: dict[str, Any] | None,
    over_time: Sequence[dict[str, Any]] = (),
    mutant: str | None = None,
) -> dict[str, Any]:
    """Build odds.json. `trials` and `seconds` are totals over all runs; `unreached` were planned but never run."""
    return {
        "version": 1,
        "command": command,
        "seed": seed,
        "versions": {"python": platform.python_version(), **{name: version(name) for name in _PACKAGES}},
        "fault": fault,
        "simulated": simulated,
        "mutant": mutant,
        "verdict": evaluation.verdict,
        "setup_failures": evaluation.setup_failures,
        "documented_refuted": evaluation.documented_refuted,
        "findings": evaluation.findings,
        "caveats": evaluation.caveats,
        "trials": trials,
        "failed_trials": evaluation.failed_trials,
        "requests": evaluation.requests,
        "levels": evaluation.levels,
        "counts": evaluation.counts,
        "zone_counts": evaluation.zone_counts,
        "cells": evaluation.cells,
        "subsets": evaluation.subsets,
        "kinds": evaluation.kinds,
        "in_flight": evaluation.in_flight,
        "failover_s": failover_s,
        "over_time": list(over_time),
        "notes": evaluation.notes,
        "unreached": [trial.id for trial in unreached],
        "seconds": round(seconds, 1),
    }
