"""What the size of a cluster means, in words."""

from typing import Final

from kvstore.util.durations import duration as duration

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
