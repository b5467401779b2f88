"""The availability and the outages of n nodes that fail independently, each with probability p.

Every chance comes with its complement (`..._failure`, `..._unavailability`), and each is a sum of positive terms: a
loss of 1e-30 is as exact as one of 0.3, while 1 - 1e-30 is 1.

A parameter of the type `P` is one probability or an array of them, and the result has the same shape.
"""

import math
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from kvstore.limits import ODDS_NODES_MAX

YEAR_S: Final = 31_557_600.0  # a Julian year, 365.25 days
LEVELS: Final = ("one", "quorum", "all")


# --- The chance that a cluster serves ---------------------------------------------------------------------------------


class Client(StrEnum):
    """Where a client sends its request: to one node after the other until one serves it, or to one node only."""

    EVERY = "every"
    PINNED = "pinned"


def majority(n: int) -> int:
    """Nodes of n that are more than half: n // 2 + 1."""
    if not 1 <= n <= ODDS_NODES_MAX:
        raise ValueError(f"{n} nodes: the number must be from 1 to {ODDS_NODES_MAX}")
    return n // 2 + 1


def documented_survival[P: (float, NDArray[np.float64])](n: int, p: P) -> P:
    """1 - sum C(n,k) p^k (1-p)^(n-k), k = majority..n: the chance that fewer than a majority *fail*.

    From section 2.1 of "Cloud Infrastructure Industry Architecture Analysis".
    Right for odd n; for even n see `overstatement`.
    """
    return _chance(n, range(majority(n)), p)


def documented_failure[P: (float, NDArray[np.float64])](n: int, p: P) -> P:
    """1 - `documented_survival`, without cancellation: the chance that a majority fails."""
    return _chance(n, range(majority(n), n + 1), p)


def raft_survival[P: (float, NDArray[np.float64])](n: int, p: P) -> P:
    """sum C(n,k) p^k (1-p)^(n-k), k = 0..(n-1)//2: the chance that a majority is *alive*, which is what Raft needs.

    Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014), section 5.1.
    """
    return level_availability("quorum", n, p)


def raft_failure[P: (float, NDArray[np.float64])](n: int, p: P) -> P:
    """1 - `raft_survival`, without cancellation: the chance that half of the nodes or more fail."""
    return level_unavailability("quorum", n, p)


def overstatement[P: (float, NDArray[np.float64])](n: int, p: P) -> P:
    """`documented_survival` - `raft_survival`: C(n,n/2) (p(1-p))^(n/2) for even n, 0 for odd n.

    It is the chance that exactly half of the nodes fail: no majority has failed, and none is alive.
    """
    half = majority(n) - 1
    exactly_half = range(half, half + 1) if n % 2 == 0 else range(0)
    return _chance(n, exactly_half, p)


def level_availability[P: (float, NDArray[np.float64])](level: str, n: int, p: P, client: Client = Client.EVERY) -> P:
    """The chance that a request at `level` ("one", "quorum", "all") is served while each node is down with chance p.

    A client that tries every node needs 1, a majority, or n nodes alive: 1 - p^n, `raft_survival`, (1-p)^n.
    A pinned one needs its own node, and the rest of them among the other n-1: 1-p,
    (1-p) sum C(n-1,k) p^k (1-p)^(n-1-k) with k = 0..(n-1)//2, and (1-p)^n.
    """
    spare = n - nodes_needed(level, n)
    if client is Client.EVERY:
        return _chance(n, range(spare + 1), p)
    return (1 - p) * _chance(n - 1, range(spare + 1), p)


def level_unavailability[P: (float, NDArray[np.float64])](level: str, n: int, p: P, client: Client = Client.EVERY) -> P:
    """1 - `level_availability`, without cancellation."""
    spare = n - nodes_needed(level, n)
    if client is Client.EVERY:
        return _chance(n, range(spare + 1, n + 1), p)
    return p + (1 - p) * _chance(n - 1, range(spare + 1, n), p)


def nines(unavailability: float) -> float:
    """-log10 of the unavailability: 3.0 is 99.9 %. Infinite for 0, which may also be a chance below 1e-307."""
    return math.inf if unavailability == 0 else abs(math.log10(unavailability))


def losses(n: int, p: float) -> dict[str, float]:
    """The complements: documented, raft, one, quorum, all. Near 1, only these distinguish two chances."""
    return {
        "documented": documented_failure(n, p),
        "raft": raft_failure(n, p),
        **{level: level_unavailability(level, n, p) for level in LEVELS},
    }


def odds_row(n: int, p: float) -> dict[str, Any]:
    """All figures for n nodes, each down with chance p, as `kv odds` and `GET /v1/odds` report them in JSON."""
    lost = losses(n, p)
    return {
        "n": n,
        "majority": majority(n),
        "documented": documented_survival(n, p),
        "raft": raft_survival(n, p),
        **{level: level_availability(level, n, p) for level in LEVELS},
        **downtime_fields(lost),
        "even_warning": n % 2 == 0,
    }


def downtime_fields(lost: dict[str, float]) -> dict[str, Any]:
    """The JSON fields that express each unavailability in `lost` as nines, and as seconds in a year."""
    return {
        # JSON knows no infinity: null where nothing is lost.
        "nines": {name: nines(loss) if loss else None for name, loss in lost.items()},
        "downtime_s_per_year": {name: loss * YEAR_S for name, loss in lost.items()},
    }


def failure_distribution(n: int, p: float) -> NDArray[np.float64]:
    """The probabilities that exactly 0, 1, ..., n nodes are down."""
    return np.array([_chance(n, range(k, k + 1), p) for k in range(n + 1)])


def nodes_needed(level: str, n: int) -> int:
    """How many nodes a level needs alive."""
    needed = {"one": 1, "quorum": majority(n), "all": n}.get(level.lower())
    if needed is None:
        raise ValueError(f"{level!r} is not one, quorum or all")
    return needed


def _chance[P: (float, NDArray[np.float64])](n: int, failures: range, p: P) -> P:
    """sum C(n,k) p^k (1-p)^(n-k) over k in `failures`, for each p; relative error below 1e-12.

    The smaller of the two tails is the one that is summed. Powers are taken of the mantissas only and the exponents
    added, so that nothing underflows on the way to a result that does not.
    """
    chances = np.asarray(p, dtype=np.float64)
    if not np.all((chances >= 0) & (chances <= 1)):
        raise ValueError("a probability must be from 0 to 1")

    others = [k for k in range(n + 1) if k not in failures]
    total = _terms(n, list(failures), chances)
    rest = _terms(n, others, chances)
    total = np.where(rest < total, 1 - rest, total)
    return cast(P, float(total) if total.ndim == 0 else total)


def _terms(n: int, ks: list[int], p: NDArray[np.float64]) -> NDArray[np.float64]:
    """sum C(n,k) p^k (1-p)^(n-k) over k in `ks`, for each p."""
    k = np.array(ks, dtype=np.int64).reshape(-1, *[1] * p.ndim)  # an axis of its own, in front of those of p
    choices = _choices(n)[k]
    fail, fail_exponent = np.frexp(p)
    live, live_exponent = np.frexp(1 - p)

    mantissas = choices * fail**k * live ** (n - k)
    terms = np.ldexp(mantissas, fail_exponent * k + live_exponent * (n - k))
    return cast(NDArray[np.float64], terms.sum(axis=0))


@lru_cache(maxsize=16)
def _choices(n: int) -> NDArray[np.float64]:
    """C(n,k) for k = 0..n, each from the one before in whole numbers."""
    row = [1]
    for k in range(n):
        row.append(row[k] * (n - k) // (k + 1))
    return np.array(row, dtype=np.float64)


# --- Uptime and outages -----------------------------------------------------------------------------------------------


class Outages(NamedTuple):
    """How a level is interrupted: fraction of time, how often (1/s), and for how long on average (s)."""

    unavailability: float
    per_second: float
    mean_s: float


def uptime_ratio(uptime_s: float, total_s: float) -> float:
    """uptime / total, both in seconds."""
    if not (0 <= uptime_s <= total_s < math.inf and total_s > 0):
        raise ValueError(f"uptime {uptime_s} s of {total_s} s: it must be from 0 to the total, and the total above 0")
    return uptime_s / total_s


def steady_state_availability(mttf_s: float, mttr_s: float) -> float:
    """MTTF / (MTTF + MTTR), in any one unit: the long-run fraction of time for which one node is up.

    MTTF: mean time from repair to failure, MTTR: from failure to repair. True for any distributions with these means.
    Source: Barlow and Proschan, "Mathematical Theory of Reliability" (1965).
    """
    return mttf_s / (_seconds("MTTF", mttf_s) + _seconds("MTTR", mttr_s))


def down_probability(mttf_s: float, mttr_s: float) -> float:
    """1 - `steady_state_availability`, without cancellation: the p of the formulas."""
    return mttr_s / (_seconds("MTTF", mttf_s) + _seconds("MTTR", mttr_s))


def outages(level: str, n: int, mttf_s: float, mttr_s: float, client: Client = Client.EVERY) -> Outages:
    """Outages of a level when n nodes fail and are repaired independently, with means MTTF and MTTR in seconds.

    An outage begins when a node fails that was needed. A client that tries every node with m nodes needed:
    frequency = P(exactly m alive) m / MTTF. A pinned one: its own node fails while the level is served, or one of the
    last m-1 others does. Mean duration = unavailability / frequency. Failover is not in it.
    Source: Billinton and Allan, "Reliability Evaluation of Engineering Systems" (1992), frequency and duration.
    """
    p = down_probability(mttf_s, mttr_s)
    needed = nodes_needed(level, n)
    no_spare_left = range(n - needed, n - needed + 1)
    if client is Client.EVERY:
        failing = needed * _chance(n, no_spare_left, p)
    else:
        own_node_failing = level_availability(level, n, p, client)
        failing = own_node_failing + (needed - 1) * (1 - p) * _chance(n - 1, no_spare_left, p)
    if failing == 0:
        raise ValueError(f"level {level} of {n} nodes with MTTF {mttf_s} s, MTTR {mttr_s} s: too rare to be computed")

    unavailability = level_unavailability(level, n, p, client)
    return Outages(unavailability, failing / mttf_s, unavailability / failing * mttf_s)


def failovers_per_second(n: int, mttf_s: float, mttr_s: float) -> float:
    """How often the leader fails and leaves a majority to replace it: P(more than a majority is alive) / MTTF.

    If the leader's failure leaves no majority, it begins an outage, which `outages` counts.
    """
    return _chance(n, range(n - majority(n)), down_probability(mttf_s, mttr_s)) / mttf_s


def outages_row(n: int, mttf_s: float, mttr_s: float, failover_s: float | None = None) -> dict[str, Any]:
    """`odds_row` with the outages of each level, and with the failovers if their duration is given."""
    row = odds_row(n, down_probability(mttf_s, mttr_s))
    row["outages"] = {}
    for level in LEVELS:
        try:
            level_outages = outages(level, n, mttf_s, mttr_s)
        except ValueError:  # `odds_row` accepted the arguments, so outages are too rare for a double
            row["outages"][level] = {"per_year": 0.0, "mean_s": None}
        else:
            mean_s = level_outages.mean_s if math.isfinite(level_outages.mean_s) else None
            row["outages"][level] = {"per_year": level_outages.per_second * YEAR_S, "mean_s": mean_s}

    if failover_s is not None:
        per_year = failovers_per_second(n, mttf_s, mttr_s) * YEAR_S
        row["failovers"] = {
            "per_year": per_year,
            "paused_s_per_year": per_year * failover_s,
            "total_downtime_s_per_year": row["downtime_s_per_year"]["quorum"] + per_year * failover_s,
        }
    return row


def _seconds(name: str, value: float) -> float:
    if not 0 < value < math.inf:
        raise ValueError(f"{name} {value} s: it must be above 0 and finite")
    return value
