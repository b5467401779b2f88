"""The availability of nodes that are placed in zones.

A layout lists the number of nodes in each zone, such as (2, 1). A zone is down as a whole with probability `zone_p`,
and a node by itself with probability `p`. All these failures are independent. Clients try every node.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.availability.nodes import LEVELS, downtime_fields, failure_distribution, majority, nodes_needed


def layout_name(zones: Sequence[int]) -> str:
    """A layout as users write it: 2+1."""
    return "+".join(map(str, zones))


def layout_row(zones: Sequence[int], p: float, zone_p: float) -> dict[str, Any]:
    """All figures for a layout, as `kv odds --zones` reports them in JSON. They include the fields of `odds_row`."""
    n = sum(zones)
    tolerated = {
        "documented": majority(n) - 1,
        "raft": n - majority(n),
        **{level: n - nodes_needed(level, n) for level in LEVELS},
    }

    distribution = _layout_failure_distribution(zones, p, zone_p)
    served = {}
    lost = {}
    for name, failures in tolerated.items():
        served[name], lost[name] = _split(distribution, failures)

    return {
        "n": n,
        "majority": majority(n),
        **served,
        **downtime_fields(lost),
        "even_warning": n % 2 == 0,
        "zones": list(zones),
        "survives_zone_failure": max(zones) <= tolerated["quorum"],
    }


def _layout_failure_distribution(zones: Sequence[int], p: float, zone_p: float) -> NDArray[np.float64]:
    """The probabilities that exactly 0, 1, ..., n nodes are down: the convolution of the zones' distributions."""
    if min(zones) < 1:
        raise ValueError(f"layout {layout_name(zones)}: each zone must have a node")
    if not 0 <= zone_p <= 1:
        raise ValueError("a probability must be from 0 to 1")

    total = np.ones(1)
    for size in zones:
        in_zone = (1 - zone_p) * failure_distribution(size, p)
        in_zone[size] += zone_p
        total = np.convolve(total, in_zone)
    return total


def _split(distribution: NDArray[np.float64], failures: int) -> tuple[float, float]:
    """The probabilities that at most `failures` nodes are down, and that more are."""
    at_most = float(distribution[: failures + 1].sum())
    beyond = float(distribution[failures + 1 :].sum())
    # Only the smaller sum is used, because rounding can take the larger one above 1.
    if beyond < at_most:
        return 1 - beyond, beyond
    return at_most, 1 - at_most
