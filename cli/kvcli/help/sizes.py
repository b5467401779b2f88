"""What the size of a cluster means, in words."""

from typing import Final

_UNITS_S: Final = {"d": 86_400.0, "h": 3_600.0, "min": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
_DAYS_MAX: Final = 999

# The probability that a node is down, for the example in the advice.
_DOWN: Final = 0.01


def even_size(voters: int) -> str | None:
    """Advice against an even number of voters; None for an odd number or zero."""
    if voters < 2 or voters % 2:
        return None

    from kvstore.availability import YEAR_S, raft_failure

    downtime, odd_downtime = (duration(raft_failure(n, _DOWN) * YEAR_S) for n in (voters, voters - 1))
    failures = voters // 2 - 1
    return (
        f"{voters} voters survive {failures or 'no'} failure{'s' * (failures != 1)}, like {voters - 1}, and lack a "
        f"majority more often ({downtime} a year, not {odd_downtime}, if each is down {_DOWN:.0%} of the time): "
        "use an odd number"
    )


def duration(seconds: float, *, narrow: bool = True) -> str:
    """A duration in its largest unit. If `narrow`, it has at most five characters, so 6.3min becomes 6min."""
    if seconds > _DAYS_MAX * _UNITS_S["d"]:
        return f">{_DAYS_MAX}d"
    for unit, length_s in _UNITS_S.items():
        if (count := seconds / length_s) >= 0.995:
            has_decimal = count < 9.95 and not (narrow and unit == "min")
            return f"{count:.1f}{unit}" if has_decimal else f"{count:.0f}{unit}"
    return "0" if seconds == 0 else "<1us"
