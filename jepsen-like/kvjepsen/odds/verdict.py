"""Derives the verdict on the availability formulas from the trials: confirmed, refuted or incomplete.

Each trial has an exact expected result, so a single request that ends otherwise refutes the run. So does a lost write,
a cluster that does not recover, or an exact figure that differs from the weighted trials (`cells`). How the random
numbers fell refutes nothing. Nor does a cluster that could not be set up, which leaves the run incomplete.

A trial is either random, with a failure probability `p`, or of a chosen subset; then its `p` is None.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

from kvjepsen.odds.cells import differs
from kvjepsen.odds.plan import Layout, exhaustive_trials
from kvjepsen.odds.results import Observation
from kvstore.util.plurals import plural

Verdict = Literal["confirmed", "refuted", "incomplete"]


class Judgement(NamedTuple):
    """A verdict with its reasons: `findings` say what refutes the run, and `caveats` what it has not shown."""

    verdict: Verdict
    findings: list[str]
    caveats: list[str]
    failed_trials: int


def judge(
    observations: Sequence[Observation],
    cells: Sequence[dict[str, Any]],
    over_time: Sequence[dict[str, Any]],
    problems: Sequence[str],
    *,
    lacks_trials: bool,
) -> Judgement:
    """Judge a run by its trials, their `cells`, its runs `over_time`, and the `problems` of clusters that broke.

    `lacks_trials` says that planned trials did not run, or that a cluster could not be set up.
    """
    # Each trial lists its most telling finding first, so the first findings of all trials come before any second one.
    by_trial = [found for observation in observations if (found := _trial_findings(observation))]
    findings = [*problems, *(finding for rank in zip_longest(*by_trial) for finding in rank if finding is not None)]
    findings += [f"Over time, with {plural(run['n'], 'node')}: {line}" for run in over_time for line in run["wrong"]]
    if not by_trial:  # otherwise the figures differ because of the store
        findings += map(_formula_finding, (cell for cell in cells if differs(cell, "exact")))

    has_gaps = any(row["verdict"] == "incomplete" for row in (*cells, *over_time))
    nothing_has_run = not observations and not over_time
    verdict: Verdict
    if findings:
        verdict = "refuted"
    elif lacks_trials or has_gaps or nothing_has_run:
        verdict = "incomplete"
    else:
        verdict = "confirmed"

    return Judgement(verdict, findings, list(_caveats(observations, cells, over_time)), failed_trials=len(by_trial))


def _trial_findings(observation: Observation) -> list[str]:
    """What the trial found, each with the nodes that were down."""
    trial = observation.trial
    down = [f"{name} (the leader)" if name == observation.leader else name for name in trial.failed]
    situation = f"With {listed(down) or 'none'} of {plural(trial.n, 'node')} down"
    return [f"{situation}: {problem}" for problem in observation.wrong]


def _formula_finding(cell: dict[str, Any]) -> str:
    return (
        f"For {Layout.from_json(cell).name} nodes and p = {cell['p']:g}: the exact formula gives {cell['exact']:.12g} "
        f"at {cell['level'].upper()}, but the weighted trials give {cell['weighted']:.12g}"
    )


def _caveats(
    observations: Sequence[Observation], cells: Sequence[dict[str, Any]], over_time: Sequence[dict[str, Any]]
) -> Iterator[str]:
    """Yield sentences on what the trials have not shown."""
    for n in sorted({cell["n"] for cell in cells if cell["observed"] is None and cell["trials"]}):
        tried = sum(observation.trial.n == n and observation.trial.p is None for observation in observations)
        yield f"Only {tried} of the {len(exhaustive_trials(n))} trials of all subsets of {plural(n, 'node')} have run."
    if late := sum(observation.late for observation in observations):
        yield (
            f"In {plural(late, 'trial')} the first requests came too late to catch a leader that serves before it "
            "notices its lost majority. To check that too, start a new run on a less busy machine."
        )

    for run in over_time:
        where = f"Over time, with {plural(run['n'], 'node')}"
        if run["untried"]:
            yield f"{where}, too few were ever alive for {listed(level.upper() for level in run['untried'])}."
        if not run["failures"]:
            yield f"{where}, none failed. Raise --over-time, or lower --mttf."


def listed(words: Iterable[str]) -> str:
    """Such as: n1, n2 and n3."""
    *others, last = [*words] or [""]
    return f"{', '.join(others)} and {last}" if others else last
