"""Availability in exact fractions, from first principles: by enumerating subsets of nodes, or adding one node at a
time.

It is independent of kvstore.availability, and uses no binomial coefficient. A double is an exact fraction, so the
results are exact for the p that the code under test receives.
"""

from collections.abc import Callable
from fractions import Fraction
from itertools import product

NodesUp = tuple[bool, ...]


def subsets(n: int, p: Fraction) -> list[tuple[NodesUp, Fraction]]:
    """Every combination of nodes up and down, with its probability."""
    found = []
    for up in product((True, False), repeat=n):
        probability = Fraction(1)
        for alive in up:
            probability *= 1 - p if alive else p
        found.append((up, probability))
    return found


def probability_of(served: Callable[[NodesUp], bool], n: int, p: Fraction) -> Fraction:
    """The total probability of the combinations for which `served` holds."""
    return sum((probability for up, probability in subsets(n, p) if served(up)), Fraction(0))


def zone_states(zones: list[int], p: Fraction, zone_p: Fraction) -> list[tuple[NodesUp, Fraction]]:
    """For every state of all nodes and zones: which nodes work, and the probability of that state."""
    zone_of = [zone for zone, size in enumerate(zones) for _ in range(size)]
    return [
        (tuple(up and zones_up[zone] for up, zone in zip(nodes_up, zone_of, strict=True)), of_nodes * of_zones)
        for (nodes_up, of_nodes), (zones_up, of_zones) in product(subsets(sum(zones), p), subsets(len(zones), zone_p))
    ]


def failure_count_distribution(n: int, p: Fraction) -> list[Fraction]:
    """The probabilities of 0 to n failures, computed by adding one node at a time, in integers over one denominator."""
    fail = p.numerator
    live = p.denominator - p.numerator
    weights = [1]
    for _ in range(n):
        weights = [live * stays + fail * grows for stays, grows in zip([*weights, 0], [0, *weights], strict=True)]
    return [Fraction(weight, p.denominator**n) for weight in weights]


def is_served(level: str, pinned: bool) -> Callable[[NodesUp], bool]:
    """A predicate that says whether `level` can be served: one node, a majority or all nodes are up.

    For a pinned client, the first node must be up too.
    """

    def served(up: NodesUp) -> bool:
        if pinned and not up[0]:
            return False
        if level == "one":
            return any(up)
        if level == "quorum":
            return 2 * sum(up) > len(up)
        return all(up)

    return served
