"""Probabilities as every command prints them."""

from decimal import ROUND_DOWN, Decimal
from typing import Final

_DECIMALS_MAX: Final = 5


def significant(probability: float) -> float:
    """The twelve digits that are exact. The others differ between processors, and must not decide a comparison."""
    return float(f"{probability:.12g}")


def percent(chance: float, loss: float) -> str:
    """A probability, with as many decimals as show its distance from 0% or 100%. `loss` is its complement.

    It is rounded down, so that it never shows a target that it misses.
    """
    distance = significant(100 * min(chance, loss))
    if not distance:
        return f"{chance:.0%}"
    if distance < 10**-_DECIMALS_MAX:
        return f"<{10**-_DECIMALS_MAX:.{_DECIMALS_MAX}f}%" if chance < loss else f">99.{'9' * _DECIMALS_MAX}%"

    decimals = next(places for places in range(2, _DECIMALS_MAX + 1) if distance >= 10**-places)
    # Computed from `distance`, so that it is rounded like the figure that is compared with a target.
    percentage = Decimal(str(distance)) if chance < loss else 100 - Decimal(str(distance))
    return f"{percentage.quantize(Decimal(10) ** -decimals, ROUND_DOWN)}%"


def exact_percent(share: Decimal) -> str:
    """A share as a percentage, with all its digits."""
    return f"{(share * 100).normalize():f}%"


def given_percent(p: float) -> str:
    """An assumed probability, with all its digits. One that was computed, as from MTTF and MTTR, gets three."""
    is_computed = p != significant(p)
    return exact_percent(Decimal(f"{p:.3g}" if is_computed else repr(p)))
