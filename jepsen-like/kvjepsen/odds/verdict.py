"""Compares measured availability with two predictions: the exact formula and the commonly documented one.

Builds the verdict, the contents of odds.json and the printed table. Does no I/O.
"""

import math
import platform
from collections import Counter
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from typing import Any, Final, Literal, NamedTuple

from kvjepsen.odds.plan import LEVELS, Fault, Trial, exhaustive_trials, is_available_as_documented
from kvjepsen.odds.results import Observation
from kvstore.availability import (
    Interval,
    binomial_p_value,
    clopper_pearson,
    documented_survival,
    familywise_confidence,
    level_availability,
    post_stratified,
)
from kvstore.util.plurals import plural

# Compares each cell (n, p, level) with both formulas, and derives the verdict. Pure.
#
# There are two kinds of evidence. Random trials with failure probability p estimate availability with a Clopper-Pearson
# interval. Exhaustive trials, one per subset, give a post-stratified estimate for any p: the subsets with k of n nodes
# failed have the total weight C(n,k) p^k (1-p)^(n-k). This estimate is exact if availability depends only on k.
#
# The verdict rests on single trials first: each has an exact expected result, and one mismatch refutes the formula.
# Also, every cell's interval, corrected so that all hold together with FAMILY_CONFIDENCE, must contain the exact value.
# The documented formula counts a tie (exactly half of the nodes failed) as consistent. Trials that contradict it are
# counted, and for random trials its p-value is reported.
#
# A cell counts plain puts. It is `incomplete` while trials of it are missing, and `inconclusive` if its random trials
# are too few to say anything about its figure. The other kinds of request have rows of their own, and one mismatch
# among them refutes the formula too.

FAMILY_CONFIDENCE: Final = 0.99
P_VALUE_MAX: Final = 0.001
CONCLUSIVE_INTERVAL_WIDTH_MAX: Final = 0.5
_TOLERANCE: Final = 1e-9

Verdict = Literal["confirmed", "refuted", "incomplete"]


class Evaluation(NamedTuple):
    """The comparison of all trials with the availability formulas.

    `cells` has one result per cluster size, failure probability and level, and `subsets` one per set of failed nodes
    and level. `notes` are lines for the user. `documented_refuted` lists the cluster sizes at which trials contradict
    the commonly documented formula. `kinds` has one result per protocol and kind of request.
    """

    verdict: Verdict
    cells: list[dict[str, Any]]
    subsets: list[dict[str, Any]]
    notes: list[str]
    documented_refuted: list[int]
    kinds: list[dict[str, Any]]


def evaluate(
    observations: Sequence[Observation],
    ps: Sequence[float],
    unreached: Sequence[Trial],
    problems: Sequence[str],
    over_time: Sequence[dict[str, Any]] = (),
) -> Evaluation:
    """Compare `observations` with the formulas, for the failure probabilities in `ps` and those of all random trials.

    `unreached` lists planned trials that did not run, and `problems` the errors of all runs. `over_time` has the
    results of `evaluate_over_time`.
    """
    nodes = sorted({each.trial.n for each in observations})
    ps = sorted({*ps, *(each.trial.p for each in observations if each.trial.p is not None)})
    count = max(1, len(nodes) * len(ps) * len(LEVELS))
    cells = [_evaluate_cell(observations, unreached, n, p, level, count) for n in nodes for p in ps for level in LEVELS]
    kinds = _kind_rows(observations, unreached)
    mismatches = list(_mismatch_notes(observations))
    violations = [f"{each.trial.id}: {line}" for each in observations for line in each.wrong]
    violations += [f"over time, n={each['n']}: {line}" for each in over_time for line in each["wrong"]]
    verdicts = {row["verdict"] for row in (*cells, *kinds, *over_time)}
    refuted = bool(mismatches or violations or problems) or "refuted" in verdicts
    incomplete = bool(unreached) or "incomplete" in verdicts or not (observations or over_time)
    verdict: Verdict = "refuted" if refuted else "incomplete" if incomplete else "confirmed"
    notes = [
        *mismatches,
        *violations,
        *(each.splitlines()[0] for each in problems),
        *_gap_notes(observations, cells, over_time),
        *_tie_notes(observations, nodes, cells),
    ]
    contradicting = (
        each
        for each in observations
        if is_available_as_documented(each.trial.n, len(each.trial.failed)) != each.served("quorum")
    )
    return Evaluation(
        verdict, cells, _subset_rows(observations), notes, sorted({each.trial.n for each in contradicting}), kinds
    )


def conclusion(verdict: Verdict, documented_refuted: Sequence[int]) -> str:
    """Return text that says which availability formula the observations confirm, and which they refute."""
    if verdict == "incomplete":
        return "incomplete, so neither formula is confirmed"
    exact = f"the exact formula (a majority is alive) is {verdict}"
    if not documented_refuted:
        return f"{exact}; no trial contradicts the documented one (no majority has failed)"
    sizes = ", ".join(map(str, documented_refuted))
    return f"{exact}; the documented one (no majority has failed) is refuted for n={sizes}"


def _evaluate_cell(
    observations: Sequence[Observation], unreached: Sequence[Trial], n: int, p: float, level: str, cells: int
) -> dict[str, Any]:
    drawn = [each for each in observations if (each.trial.n, each.trial.p) == (n, p)]
    exhaustive = [each for each in observations if each.trial.n == n and each.trial.p is None]
    used = drawn or exhaustive
    all_subsets = {each.trial for each in exhaustive} == set(exhaustive_trials(n))
    exact = level_availability(level, n, p)
    documented_value = documented_survival(n, p) if level == "quorum" else None
    successes = sum(each.served(level) for each in used)
    mismatches = sum(each.mismatch(level) for each in [*drawn, *exhaustive])
    cell: dict[str, Any] = {
        "n": n, "p": p, "level": level, "documented": documented_value, "exact": exact,
        "from": "drawn" if drawn else "subsets",
        "trials": len(used), "successes": successes, "unknown": sum(each.outcomes[level] == "unknown" for each in used),
        "observed": None, "ci95": None, "ci_family": None, "p_value_documented": None, "p_value_exact": None,
    }  # fmt: skip
    if drawn:
        family = clopper_pearson(successes, len(drawn), familywise_confidence(FAMILY_CONFIDENCE, cells))
        cell |= {
            "observed": successes / len(drawn),
            "ci95": list(clopper_pearson(successes, len(drawn))),
            "ci_family": list(family),
            "p_value_documented": None
            if documented_value is None
            else binomial_p_value(successes, len(drawn), documented_value),
            "p_value_exact": binomial_p_value(successes, len(drawn), exact),
        }
        complete = not any(trial.n == n and trial.p in (p, None) for trial in unreached)
        conclusive = all_subsets or cell["ci95"][1] - cell["ci95"][0] <= CONCLUSIVE_INTERVAL_WIDTH_MAX
        verdict = "incomplete" if not complete else "confirmed" if conclusive else "inconclusive"
        agrees = _contains(family, exact)
    elif all_subsets:
        found, interval, _ = stratified_estimate(exhaustive, n, p, level)
        cell |= {"observed": found, "ci95": list(interval)}
        verdict = "incomplete" if any((trial.n, trial.p) == (n, p) for trial in unreached) else "confirmed"
        agrees = found is not None and math.isclose(found, exact, abs_tol=_TOLERANCE)
    else:
        # A sum over some of the subsets estimates nothing: they are tried in order, those with few failures first.
        verdict, agrees = "incomplete" if exhaustive else "untested", True
    return cell | {"mismatches": mismatches, "verdict": "refuted" if mismatches or not agrees else verdict}


def stratified_estimate(
    exhaustive: Sequence[Observation], n: int, p: float, level: str
) -> tuple[float | None, Interval, bool]:
    """Estimate availability by grouping the trials by their number of failed nodes, and weighting each group.

    Return the estimate, a conservative confidence interval, and whether every group had trials.
    """
    by_count = [[each.served(level) for each in exhaustive if len(each.trial.failed) == k] for k in range(n + 1)]
    weights = [math.comb(n, k) * p**k * (1 - p) ** (n - k) for k in range(n + 1)]
    served, trials = [sum(each) for each in by_count], [len(each) for each in by_count]
    if not sum(weight for weight, count in zip(weights, trials, strict=True) if count):
        return None, Interval(0.0, 1.0), False
    found = post_stratified(weights, served, trials)
    return found.estimate, found.interval, all(trials)


def _contains(interval: Interval, value: float) -> bool:
    return interval.low - _TOLERANCE <= value <= interval.high + _TOLERANCE


def _subset_rows(observations: Sequence[Observation]) -> list[dict[str, Any]]:
    return [
        {
            "n": each.trial.n,
            "failed": list(each.trial.failed),
            "leader_failed": each.trial.leader_failed,
            "level": level,
            "predicted": each.served(level) != each.mismatch(level),
            "observed": each.served(level),
        }
        for each in observations
        if each.trial.p is None
        for level in LEVELS
    ]


def _kind_rows(observations: Sequence[Observation], unreached: Sequence[Trial]) -> list[dict[str, Any]]:
    """Return one row per protocol and kind. `first_uses` counts its trials on new clusters with a minority failed."""
    rows = []
    mismatches = Counter(name for each in observations for name in each.mismatched_kinds())
    for name in dict.fromkeys(name for each in observations for name in each.kinds):
        tried = [each for each in observations if name in each.kinds]
        first_uses = sum(each.new_cluster and each.trial.fails_minority for each in tried)
        verdict = "incomplete" if unreached else "confirmed" if first_uses else "inconclusive"
        protocol, _, kind = name.partition("/")
        rows.append({
            "protocol": protocol, "kind": kind, "trials": len(tried),
            "successes": sum(each.kinds[name] == "acknowledged" for each in tried), "first_uses": first_uses,
            "mismatches": mismatches[name], "verdict": "refuted" if mismatches[name] else verdict,
        })  # fmt: skip
    return rows


def _mismatch_notes(observations: Sequence[Observation]) -> Iterator[str]:
    for each in observations:
        trial = each.trial
        when = f"when {len(trial.failed)} of {trial.n} fail"
        for level in filter(each.mismatch, LEVELS):
            yield (
                f"MISMATCH {trial.id}: {level} must {'not ' * each.served(level)}be served {when}, "
                f"and was {each.outcomes[level]} (leader {each.leader})"
            )
        by_result: dict[str, list[str]] = {}
        for kind in each.mismatched_kinds():
            error = f" with {each.errors[kind]}" if kind in each.errors else ""
            by_result.setdefault(f"{each.kinds[kind]}{error}", []).append(kind)
        for result, kinds in by_result.items():
            were = "was" if len(kinds) == 1 else "were"
            yield (
                f"MISMATCH {trial.id}{' on a new cluster' * each.new_cluster}: {', '.join(kinds)} must "
                f"{'not ' * (not trial.has_quorum)}be served {when}, and {were} {result}"
            )


def _gap_notes(
    observations: Sequence[Observation], cells: Sequence[dict[str, Any]], over_time: Sequence[dict[str, Any]]
) -> Iterator[str]:
    """Yield notes on what the trials have not shown."""
    for n in sorted({cell["n"] for cell in cells if cell["observed"] is None and cell["trials"]}):
        tried = sum(each.trial.n == n and each.trial.p is None for each in observations)
        yield f"n={n}: only {tried} of the {len(exhaustive_trials(n))} trials of all subsets have run"
    if inconclusive := sum(cell["verdict"] == "inconclusive" for cell in cells):
        yield f"{plural(inconclusive, 'row has', 'rows have')} too few trials to confirm a figure; raise --trials"
    if earlier := sum(not each.kinds for each in observations):
        yield f"{plural(earlier, 'trial')} of an earlier version sent only plain puts; a new --out sends every kind"
    for each in over_time:
        if each["untried"]:
            yield f"over time, n={each['n']}: never enough nodes for {', '.join(each['untried'])}"
        if not each["failures"]:
            yield f"over time, n={each['n']}: no node failed; raise --over-time, or lower --mttf"


def _tie_notes(observations: Sequence[Observation], nodes: Sequence[int], cells: list[dict[str, Any]]) -> list[str]:
    """Return notes on where the trials contradict the documented formula."""
    notes = []
    for n in nodes:
        ties = [each for each in observations if each.trial.n == n and 2 * len(each.trial.failed) == n]
        against = sum(is_available_as_documented(n, len(each.trial.failed)) != each.served("quorum") for each in ties)
        if ties:
            notes.append(f"n={n}: the documented formula counts {n // 2} failed of {n} as available; "
                         f"QUORUM was not served in {against} of {len(ties)} such trials")  # fmt: skip
        for cell in cells:
            p_value = cell["p_value_documented"]
            if cell["n"] == n and p_value is not None and p_value < P_VALUE_MAX:
                notes.append(f"n={n} p={cell['p']:g}: observed {cell['observed']:.4f}, documented "
                             f"{cell['documented']:.4f} is rejected (p-value {p_value:.1g}), exact {cell['exact']:.4f} "
                             f"has p-value {cell['p_value_exact']:.2g}")  # fmt: skip
    return notes


# odds.json and the printed table. Pure, except for looking up package versions.

COLUMNS: Final = ("n", "p", "level", "documented", "exact", "observed", "95 %", "trials", "wrong", "exact is")
OVER_TIME_COLUMNS: Final = (
    "n", "level", "down (formula)", "outages (formula)", "mean s (formula)", "not served", "failover loss", "verdict",
)  # fmt: skip
KIND_COLUMNS: Final = ("protocol", "kind", "trials", "served", "first uses", "wrong", "exact is")
LISTED_TRIALS_MAX: Final = 20
_PACKAGES: Final = ("kvstore", "pysyncobj", "aiohttp")


def build_document(
    evaluation: Evaluation,
    *,
    command: str,
    seed: int,
    fault: Fault,
    simulated: bool,
    trials: int,
    unreached: Sequence[Trial],
    seconds: float,
    failover_s: dict[str, Any] | None,
    over_time: Sequence[dict[str, Any]] = (),
) -> dict[str, Any]:
    """Build odds.json. `trials` and `seconds` are totals over all runs; `unreached` were planned but never run."""
    return {
        "version": 1,
        "command": command,
        "seed": seed,
        "versions": {"python": platform.python_version(), **{name: version(name) for name in _PACKAGES}},
        "fault": fault,
        "simulated": simulated,
        "verdict": evaluation.verdict,
        "documented_refuted": evaluation.documented_refuted,
        "trials": trials,
        "cells": evaluation.cells,
        "subsets": evaluation.subsets,
        "kinds": evaluation.kinds,
        "failover_s": failover_s,
        "over_time": list(over_time),
        "notes": evaluation.notes,
        "unreached": [trial.id for trial in unreached],
        "seconds": round(seconds, 1),
    }


def table_rows(cells: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return the rows of the result table, one per cluster size, failure probability and level. See COLUMNS."""
    return [
        [
            str(cell["n"]),
            f"{cell['p']:g}",
            cell["level"],
            _format_share(cell["documented"]),
            _format_share(cell["exact"]),
            _format_share(cell["observed"]),
            f"{cell['ci95'][0]:.3f}-{cell['ci95'][1]:.3f}" if cell["from"] == "drawn" else "-",
            str(cell["trials"]),
            str(cell["mismatches"]),
            cell["verdict"],
        ]
        for cell in cells
    ]


def kind_table_rows(kinds: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return one row per protocol and kind of request, matching KIND_COLUMNS."""
    fields = ("protocol", "kind", "trials", "successes", "first_uses", "mismatches", "verdict")
    return [[str(row[name]) for name in fields] for row in kinds]


def _kind_lines(kinds: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield one line for each protocol and verdict, which names the kinds of request that have it."""
    groups: dict[tuple[str, str], list[str]] = {}
    for row in kinds:
        groups.setdefault((row["protocol"], row["verdict"]), []).append(row["kind"])
    for (protocol, verdict), names in groups.items():
        why = ", since no minority of a new cluster failed" * (verdict == "inconclusive")
        yield f"{protocol} at quorum ({', '.join(names)}): {verdict}{why}"


def over_time_rows(over_time: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return one row per run and level, matching OVER_TIME_COLUMNS: observed values next to expected ones."""
    return [
        [
            str(each["n"]),
            level,
            *(_observed_and_expected(found["structural"][name], found["formula"][name], digits)
              for name, digits in (("unavailability", 4), ("outages", 1), ("mean_s", 1))),
            _format_share(found["not_served"]),
            _format_share(found["failover_loss"]),
            each["verdict"],
        ]
        for each in over_time
        for level, found in each["levels"].items()
    ]  # fmt: skip


def _observed_and_expected(value: float | None, expected: float, digits: int) -> str:
    return f"{'-' if value is None else f'{value:.{digits}f}'} ({expected:.{digits}f})"


def over_time_line(each: dict[str, Any]) -> str:
    """Return a one-line summary of a run in which nodes failed and recovered at random times."""
    return (
        f"over time, n={each['n']}: {each['failures']} failures in {each['seconds']:g} s, MTTF {each['mttf_s']:g} s, "
        f"MTTR {each['mttr_s']:g} s, {sum(found['probes'] for found in each['levels'].values()):,} writes"
    )


def summary_lines(
    evaluation: Evaluation,
    trials: int,
    unreached: Sequence[Trial],
    seconds: float,
    failover_s: dict[str, Any] | None = None,
) -> list[str]:
    """Return the lines to print below the table. The last is the verdict."""
    lines = [*evaluation.notes, *_kind_lines(evaluation.kinds)]
    if failover_s is not None:
        median, p99, worst = (f"{failover_s[name]:.2f} s" for name in ("median", "p99", "worst"))
        rounds = failover_s["rounds"]
        lines.append(f"failover, measured apart: no write for {median} (median of {rounds}), p99 {p99}, worst {worst}")
    if unreached:
        named = ", ".join(trial.id for trial in unreached[:LISTED_TRIALS_MAX])
        more = f" and {len(unreached) - LISTED_TRIALS_MAX:,} more" if len(unreached) > LISTED_TRIALS_MAX else ""
        lines.append(f"not reached, not counted: {named}{more}; run it again with the same --out to go on")
    unknown = any(cell["unknown"] for cell in evaluation.cells)
    if unknown:
        lines.append("writes that ended unknown count as not served; the cells of odds.json say how many there were")
    effort = f"{f'{trials:,} trials, ' * bool(trials)}{seconds:.0f} s"
    lines.append(f"{effort}: {conclusion(evaluation.verdict, evaluation.documented_refuted)}")
    return lines


def _format_share(value: float | None) -> str:
    return "-" if value is None else f"{value:.4f}"
