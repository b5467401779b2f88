"""The odds: how likely it is that a cluster serves, and what trials allow one to say about that.

    nodes       availability and outages if nodes fail independently
    zones       availability if whole zones fail too
    estimates   statistics of measurements
    percentages how probabilities are printed

All functions are pure, and raise ValueError for an argument outside its range. docs/concepts/availability.md derives
the formulas. This package imports only `kvstore.limits`.
"""

from kvstore.availability.estimates import (
    Interval,
    PostStratified,
    binomial_p_value,
    clopper_pearson,
    documented_percentile,
    familywise_confidence,
    nearest_rank_percentile,
    post_stratified,
    trials_for_width,
    wilson,
)
from kvstore.availability.nodes import (
    YEAR_S,
    Client,
    Outages,
    documented_failure,
    documented_survival,
    level_availability,
    level_unavailability,
    losses,
    majority,
    nines,
    odds_row,
    outages,
    overstatement,
    raft_failure,
    raft_survival,
    steady_state_availability,
    uptime_ratio,
)

__all__ = [
    "YEAR_S",
    "Client",
    "Interval",
    "Outages",
    "PostStratified",
    "binomial_p_value",
    "clopper_pearson",
    "documented_failure",
    "documented_percentile",
    "documented_survival",
    "familywise_confidence",
    "level_availability",
    "level_unavailability",
    "losses",
    "majority",
    "nearest_rank_percentile",
    "nines",
    "odds_row",
    "outages",
    "overstatement",
    "post_stratified",
    "raft_failure",
    "raft_survival",
    "steady_state_availability",
    "trials_for_width",
    "uptime_ratio",
    "wilson",
]
