"""Estimates availability from the trials, and compares it with both formulas. Does no I/O.

A cell is one layout, failure probability p and level. It counts plain puts, and has one of two kinds of evidence:

- Random trials give the share that was served, with a Clopper-Pearson interval. The intervals are widened so that all
  hold together with FAMILY_CONFIDENCE, and each must contain the exact figure.
- Exhaustive trials, one for each subset of nodes, are weighted by the probability of their subset. The weights are
  computed here, independently of the formulas that they test. The sum must equal the exact figure.

A cell is `incomplete` while trials of it are missing, and `inconclusive` if it has too few random trials.
"""

import math
from collections.abc import Sequence
from itertools import product
from typing import Any, Final

from kvjepsen.odds.plan import LEVELS, Layout, Trial, exhaustive_trials
from kvjepsen.odds.results import Observation
from kvstore.availability import (
    PostStratified,
    binomial_p_value,
    clopper_pearson,
    familywise_confidence,
    post_stratified,
)
from kvstore.availability.nodes import odds_row
from kvstore.availability.zones import layout_row

FAMILY_CONFIDENCE: Final = 0.99
CONCLUSIVE_INTERVAL_WIDTH_MAX: Final = 0.5
_TOLERANCE: Final = 1e-12


def formulas(layout: Layout, p: float) -> dict[str, Any]:
    """The row that `kv odds` prints for this layout."""
    return layout_row(layout.zones, p, layout.zone_p) if layout.zones else odds_row(layout.n, p)


def evaluate_cells(
    observations: Sequence[Observation], unreached: Sequence[Trial], layouts: Sequence[Layout], ps: Sequence[float]
) -> list[dict[str, Any]]:
    """Return the list `cells` of odds.json."""
    cells = list(product(layouts, ps, LEVELS))
    confidence = familywise_confidence(FAMILY_CONFIDENCE, max(1, len(cells)))
    return [_evaluate_cell(observations, unreached, layout, p, level, confidence) for layout, p, level in cells]


def _evaluate_cell(
    observations: Sequence[Observation],
    unreached: Sequence[Trial],
    layout: Layout,
    p: float,
    level: str,
    confidence: float,
) -> dict[str, Any]:
    def belongs(trial: Trial) -> bool:
        # A trial of a chosen subset (`p` is None) counts for every cell of its cluster size.
        return trial.n == layout.n if trial.p is None else (trial.p, trial.layout) == (p, layout)

    in_cell = [observation for observation in observations if belongs(observation.trial)]
    drawn = [observation for observation in in_cell if observation.trial.p is not None]
    exhaustive = [observation for observation in in_cell if observation.trial.p is None]
    has_all_subsets = {observation.trial for observation in exhaustive} == set(exhaustive_trials(layout.n))
    evidence = drawn or exhaustive

    predicted = formulas(layout, p)
    cell: dict[str, Any] = {
        "n": layout.n,
        "zones": list(layout.zones),
        "zone_p": layout.zone_p,
        "p": p,
        "level": level,
        "documented": predicted["documented"] if level == "quorum" else None,
        "exact": predicted[level],
        "from": "drawn" if drawn else "subsets",
        "trials": len(evidence),
        "successes": sum(observation.served(level) for observation in evidence),
        "unknown": sum(observation.outcomes[level] == "unknown" for observation in evidence),
        **dict.fromkeys(("observed", "ci95", "ci_family", "p_value_documented", "p_value_exact")),
        "mismatches": sum(observation.mismatch(level) for observation in in_cell),
    }

    if drawn:
        cell |= _sample_statistics(cell, confidence)
    elif has_all_subsets:
        # A sum over only some subsets would estimate nothing: they are tried in order, those with few failures first.
        weighted = weighted_estimate(exhaustive, layout, p, level)
        cell |= {"observed": weighted.estimate, "ci95": list(weighted.interval)}
    cell["verdict"] = _verdict(cell, has_all_subsets=has_all_subsets, has_unreached=any(map(belongs, unreached)))
    return cell


def _sample_statistics(cell: dict[str, Any], confidence: float) -> dict[str, Any]:
    successes = cell["successes"]
    trials = cell["trials"]
    documented = cell["documented"]
    return {
        "observed": successes / trials,
        "ci95": list(clopper_pearson(successes, trials)),
        "ci_family": list(clopper_pearson(successes, trials, confidence)),
        "p_value_documented": None if documented is None else binomial_p_value(successes, trials, documented),
        "p_value_exact": binomial_p_value(successes, trials, cell["exact"]),
    }


def _verdict(cell: dict[str, Any], *, has_all_subsets: bool, has_unreached: bool) -> str:
    if cell["mismatches"]:
        return "refuted"
    if cell["observed"] is None:
        return "incomplete" if cell["trials"] or has_unreached else "untested"

    low, high = cell["ci_family"] or (cell["observed"], cell["observed"])
    if not low - _TOLERANCE <= cell["exact"] <= high + _TOLERANCE:
        return "refuted"
    if has_unreached:
        return "incomplete"
    if has_all_subsets or cell["ci95"][1] - cell["ci95"][0] <= CONCLUSIVE_INTERVAL_WIDTH_MAX:
        return "confirmed"
    return "inconclusive"


def weighted_estimate(exhaustive: Sequence[Observation], layout: Layout, p: float, level: str) -> PostStratified:
    """Estimate availability from trials of all subsets, grouped by the number of failed nodes in each zone."""
    zones = [set(zone) for zone in layout.nodes_by_zone()]
    groups: dict[tuple[int, ...], list[bool]] = {}
    for observation in exhaustive:
        failures = tuple(len(zone.intersection(observation.trial.failed)) for zone in zones)
        groups.setdefault(failures, []).append(observation.served(level))

    in_order = sorted(groups)  # so that rounding does not depend on the order in which the trials ended
    return post_stratified(
        weights=[_probability(failures, layout, p) for failures in in_order],
        successes=[sum(groups[failures]) for failures in in_order],
        trials=[len(groups[failures]) for failures in in_order],
    )


def _probability(failures: tuple[int, ...], layout: Layout, p: float) -> float:
    """The probability that each zone has exactly its given number of failed nodes."""
    probability = 1.0
    for size, failed in zip(layout.sizes, failures, strict=True):
        one_by_one = (1 - layout.zone_p) * math.comb(size, failed) * p**failed * (1 - p) ** (size - failed)
        as_a_whole = layout.zone_p if failed == size else 0.0
        probability *= one_by_one + as_a_whole
    return probability
