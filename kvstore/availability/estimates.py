"""Statistics of measurements: percentiles, confidence intervals and p-values, and estimates from strata."""

import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

# --- Percentiles ------------------------------------------------------------------------------------------------------


def documented_percentile(sample: Sequence[float] | NDArray[np.float64], q: float) -> float:
    """The element at index round(q/100 (N-1)) of the sorted sample, half away from zero; unit as in the sample.

    The index is computed with fractions: in doubles, 29/100 * 50 is 14.499999999999998, which would be rounded down.
    The result differs from the nearest rank by one element at most.
    """
    return _ranked(sample, q, lambda share, count: math.floor(share * (count - 1) + Fraction(1, 2)))


def nearest_rank_percentile(sample: Sequence[float] | NDArray[np.float64], q: float) -> float:
    """The element at rank ceil(q/100 N), at least 1: the smallest that q percent of the sample do not exceed.

    Source: Hyndman and Fan, "Sample Quantiles in Statistical Packages" (1996), definition 1.
    """
    return _ranked(sample, q, lambda share, count: max(math.ceil(share * count), 1) - 1)


def _ranked(sample: Sequence[float] | NDArray[np.float64], q: float, index_of: Callable[[Fraction, int], int]) -> float:
    values = np.asarray(sample, dtype=np.float64)
    if values.ndim != 1 or not values.size or np.isnan(values).any():
        raise ValueError("a percentile needs a list of numbers, at least one")
    if not 0 <= q <= 100:
        raise ValueError(f"percentile {q} is not from 0 to 100")

    share = Fraction(repr(float(q))) / 100  # through its text, so that 99.9 is exactly 999/10
    index = index_of(share, values.size)
    return float(np.partition(values, index)[index])


# --- Intervals and p-values of a proportion ---------------------------------------------------------------------------


class Interval(NamedTuple):
    """A confidence interval of a proportion."""

    low: float
    high: float


def clopper_pearson(successes: int, trials: int, confidence: float = 0.95) -> Interval:
    """The exact interval: it covers the truth with at least `confidence`, whatever the truth is.

    low: P(X >= successes) = (1-confidence)/2; high: P(X <= successes) = the same. No trials: all of [0, 1].
    Source: Clopper and Pearson, "The Use of Confidence or Fiducial Limits" (1934).
    """
    _check_counts(successes, trials)
    tail = _tail_of(confidence)
    failures = trials - successes
    # The upper bound for successes mirrors the lower bound for failures.
    return Interval(_lower(successes, trials, tail), 1 - _lower(failures, trials, tail))


def wilson(successes: int, trials: int, confidence: float = 0.95) -> Interval:
    """The score interval: narrower; it covers the truth with `confidence` on average, not always.

    (x + z^2/2 ± z sqrt(x (n-x)/n + z^2/4)) / (n + z^2). Source: Wilson, "Probable Inference" (1927).
    """
    _check_counts(successes, trials)
    z = -NormalDist().inv_cdf(_tail_of(confidence))
    spread = z * math.sqrt(successes * (trials - successes) / max(trials, 1) + z * z / 4)
    centre = successes + z * z / 2
    denominator = trials + z * z
    low = 0.0 if successes == 0 else (centre - spread) / denominator
    high = 1.0 if successes == trials else (centre + spread) / denominator
    return Interval(low, high)


def familywise_confidence(confidence: float, cells: int) -> float:
    """The confidence for each of several intervals so that all hold together with `confidence`: 1 - (1-c)/cells.

    Bonferroni's bound; it needs no independence, and cells that share their trials are not independent.
    """
    if cells < 1:
        raise ValueError(f"{cells} cells: there must be at least one")
    return 1 - 2 * _tail_of(confidence) / cells


def binomial_p_value(successes: int, trials: int, p: float) -> float:
    """Two-sided exact p-value of the hypothesis that each trial succeeds with chance p.

    Twice the smaller of P(X <= successes) and P(X >= successes), at most 1: below 1-c exactly when p lies outside of
    `clopper_pearson` at confidence c. Relative error below 1e-8 up to a million trials.
    """
    _check_counts(successes, trials)
    if not 0 <= p <= 1:
        raise ValueError("a probability must be from 0 to 1")
    at_least = _tail(successes, trials, p, 1 - p)
    at_most = _tail(trials - successes, trials, 1 - p, p)
    return min(1.0, 2 * min(at_least, at_most))


def trials_for_width(width: float, confidence: float = 0.95, p: float = 0.5) -> int:
    """The smallest number of trials for which Wilson's interval is not wider than `width` when a share p succeeds.

    p = 0.5 is the worst case. Clopper-Pearson's interval needs more trials, by up to about 2/width.
    """
    if not 0 < width < 1 or not 0 <= p <= 1:
        raise ValueError(f"width {width}, p {p}: the width must be between 0 and 1, p from 0 to 1")

    z2 = NormalDist().inv_cdf(_tail_of(confidence)) ** 2
    variance = p * (1 - p)
    # width^2 (n + z^2)^2 = 4 z^2 (n p (1-p) + z^2/4), a quadratic in n with one positive root.
    middle = z2 * (2 * variance / width**2 - 1)
    n = max(1, math.floor(middle + math.sqrt(middle**2 + (z2 / width) ** 2 * (1 - width**2))))
    # The root was rounded down, so add trials while the interval is still too wide.
    while 2 * math.sqrt(z2 * (n * variance + z2 / 4)) > width * (n + z2):
        n += 1
    return n


def _lower(successes: int, trials: int, tail: float) -> float:
    """The p at which P(X >= successes) = tail, by bisection down to neighbouring doubles; 0 for no successes."""
    low = 0.0
    high = 1.0 if successes else 0.0
    while low < (middle := (low + high) / 2) < high:
        if _tail(successes, trials, middle, 1 - middle) > tail:
            high = middle
        else:
            low = middle
    return low


def _tail(k: int, n: int, p: float, q: float) -> float:
    """P(X >= k) for X binomial with n trials of chance p = 1 - q.

    The first term is computed with logarithms, because n is large here. Each further term follows from the one before.
    """
    if k <= 0 or p == 1:
        return 1.0
    if p == 0:
        return 0.0
    if k < n * p:  # the terms from k on would grow at first, so sum the other tail
        return 1 - _tail(n - k + 1, n, q, p)

    log_choices = math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
    term = math.exp(min(0.0, log_choices + k * math.log(p) + (n - k) * math.log(q)))
    total = 0.0
    for j in range(k, n + 1):
        total += term
        if term < total * 1e-17:
            break  # it is below the precision of a double
        term *= (n - j) / (j + 1) * (p / q)
    return min(1.0, total)


def _check_counts(successes: int, trials: int) -> None:
    if not 0 <= successes <= trials:
        raise ValueError(f"{successes} successes of {trials} trials")


def _tail_of(confidence: float) -> float:
    """The probability that an interval with this confidence leaves out on each side."""
    if not 0 < confidence < 1:
        raise ValueError(f"confidence {confidence} is not between 0 and 1")
    return (1 - confidence) / 2


# --- Strata -----------------------------------------------------------------------------------------------------------


class PostStratified(NamedTuple):
    """An estimate from strata: point, standard error, a conservative interval, and the weight that no trial reached."""

    estimate: float
    standard_error: float
    interval: Interval
    unreached: float


def post_stratified(
    weights: Sequence[float], successes: Sequence[int], trials: Sequence[int], confidence: float = 0.95
) -> PostStratified:
    """The overall success rate from strata of known weight W (summing to 1), each with its successes and trials.

    Estimate: sum W r over the strata with trials, divided by their weight, with r = successes / trials. Standard
    error: sqrt(sum W^2 r (1-r) / t) by the same weight. So the strata may be tried equally often, as when every subset
    of nodes is failed once, and the result holds for any p. The interval weighs Clopper-Pearson's of each stratum,
    corrected for their number; what no trial reached counts as anything from 0 to 1.
    Source: Cochran, "Sampling Techniques" (1977), chapter 5A.
    """
    share = np.asarray(weights, dtype=np.float64)
    if not len(weights) == len(successes) == len(trials) > 0:
        raise ValueError("weights, successes and trials must be of one length, at least 1")
    if not (np.all(share >= 0) and math.isclose(share.sum(), 1, rel_tol=1e-9)):
        raise ValueError("weights must not be negative and must sum to 1")

    stratum_confidence = familywise_confidence(confidence, len(share))
    bounds = np.array([clopper_pearson(x, t, stratum_confidence) for x, t in zip(successes, trials, strict=True)])
    low, high = np.clip(share @ bounds, 0, 1)  # the weighted sums of the strata's lower and upper bounds

    reached = np.asarray(trials) > 0
    reached_weight = float(share[reached].sum())
    if reached_weight == 0:
        raise ValueError("no stratum with a weight has trials")

    count = np.asarray(trials)[reached]
    rate = np.asarray(successes)[reached] / count
    weight = share[reached] / reached_weight
    error = math.sqrt(float((weight**2 * rate * (1 - rate) / count).sum()))
    unreached = float(share[~reached].sum())
    return PostStratified(float(weight @ rate), error, Interval(float(low), float(high)), unreached)
