"""Derives the verdict from the trials, and builds the contents of odds.json.

Each trial has an exact expected result, so one mismatch refutes the exact formula, whether in a plain put or in another
kind of request. So does a lost write, a cluster that does not recover, or a figure that disagrees (cells.py). A cluster
that could not be set up refutes nothing, and leaves the run incomplete.

The documented formula counts a tie (exactly half of the nodes failed) as available. Trials that contradict it are
counted.

A trial is either random, with a failure probability `p`, or one of the exhaustive trials of all subsets; then its `p`
is None.
"""

import platform
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from importlib.metadata import version
from typing import Any, Final, Literal, NamedTuple

from kvjepsen.odds.cells import evaluate_cells
from kvjepsen.odds.counts import contradicts, count_by_failures, count_by_zone
from kvjepsen.odds.in_flight import total
from kvjepsen.odds.plan import LEVELS, Layout, NodeFailure, Trial, exhaustive_trials, is_available
from kvjepsen.odds.results import Observation
from kvstore.util.plurals import plural

_PACKAGES: Final = ("kvstore", "pysyncobj", "aiohttp")

Verdict = Literal["confirmed", "refuted", "incomplete"]


class Evaluation(NamedTuple):
    """The comparison of all trials with the availability formulas.

    `cells` has one result per layout, failure probability and level, and `subsets` one per set of failed nodes
    and level. `notes` are lines for the user. `documented_refuted` lists the cluster sizes at which trials contradict
    the documented formula. `kinds` has one result per protocol and kind of request. `in_flight` sums up the
    writes that met the failure of a minority.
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
    in_flight: dict[str, Any] | None = None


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
    kinds = _kind_rows(observations, unreached)
    in_flight = [observation.in_flight for observation in observations if observation.in_flight is not None]

    mismatches = list(_mismatch_notes(observations))
    violations = [f"{observation.trial.id}: {line}" for observation in observations for line in observation.wrong]
    violations += [f"over time, n={run['n']}: {line}" for run in over_time for line in run["wrong"]]
    verdicts = {row["verdict"] for row in (*cells, *kinds, *over_time)}
    nothing_has_run = not observations and not over_time
    verdict: Verdict
    if mismatches or violations or problems or "refuted" in verdicts:
        verdict = "refuted"
    elif unreached or setup_failures or "incomplete" in verdicts or nothing_has_run:
        verdict = "incomplete"
    else:
        verdict = "confirmed"

    notes = [
        *problems,
        *mismatches,
        *violations,
        *_gap_notes(observations, cells, over_time),
        *_tie_notes(counts),
    ]
    return Evaluation(
        verdict=verdict,
        cells=cells,
        subsets=_subset_rows(observations),
        notes=notes,
        documented_refuted=sorted({row["n"] for row in counts if contradicts(row, "documented")}),
        kinds=kinds,
        counts=counts,
        zone_counts=count_by_zone(observations, layouts),
        setup_failures=list(dict.fromkeys(setup_failures)),
        in_flight=asdict(total(in_flight)) if in_flight else None,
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


def _mismatch_notes(observations: Sequence[Observation]) -> Iterator[str]:
    for observation in observations:
        trial = observation.trial
        when = f"when {len(trial.failed)} of {trial.n} fail"
        for level in filter(observation.mismatch, LEVELS):
            must = "must not" if observation.served(level) else "must"  # the opposite of what happened
            yield (
                f"MISMATCH {trial.id}: {level} {must} be served {when}, "
                f"and was {observation.outcomes[level]} (leader {observation.leader})"
            )

        by_result: dict[str, list[str]] = {}
        for kind in observation.mismatched_kinds():
            error = f" with {observation.errors[kind]}" if kind in observation.errors else ""
            by_result.setdefault(f"{observation.kinds[kind]}{error}", []).append(kind)

        where = " on a new cluster" if observation.new_cluster else ""
        must = "must" if trial.has_quorum else "must not"
        for result, kinds in by_result.items():
            were = "was" if len(kinds) == 1 else "were"
            yield f"MISMATCH {trial.id}{where}: {', '.join(kinds)} {must} be served {when}, and {were} {result}"


def _gap_notes(
    observations: Sequence[Observation], cells: Sequence[dict[str, Any]], over_time: Sequence[dict[str, Any]]
) -> Iterator[str]:
    """Yield notes on what the trials have not shown."""
    partly_tried_sizes = {cell["n"] for cell in cells if cell["observed"] is None and cell["trials"]}
    for n in sorted(partly_tried_sizes):
        tried = sum(observation.trial.n == n and observation.trial.p is None for observation in observations)
        yield f"n={n}: only {tried} of the {len(exhaustive_trials(n))} trials of all subsets have run"
    for n in sorted({cell["n"] for cell in cells if cell["verdict"] == "inconclusive"}):
        yield f"the trials of {plural(n, 'node')} have not tested every level's limit; run it again with --nodes {n}"
    if earlier := sum(not observation.kinds for observation in observations):
        yield f"{plural(earlier, 'trial')} of an earlier version sent only plain puts; a new --out sends every kind"

    for run in over_time:
        if run["untried"]:
            yield f"over time, n={run['n']}: never enough nodes for {', '.join(run['untried'])}"
        if not run["failures"]:
            yield f"over time, n={run['n']}: no node failed; raise --over-time, or lower --mttf"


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
        "trials": trials,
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
