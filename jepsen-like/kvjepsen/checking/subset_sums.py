"""The totals that additions with an unknown outcome can have: the sums of all their subsets."""

from collections.abc import Sequence
from dataclasses import dataclass

from kvjepsen import limits


@dataclass(frozen=True, slots=True)
class SubsetSums:
    """A set of sums. Bit n of `bits` is set if some subset adds up to `lowest` + n."""

    lowest: int
    bits: int

    def __contains__(self, total: int) -> bool:
        return total >= self.lowest and bool(self.bits >> (total - self.lowest) & 1)


def subset_sums(amounts: Sequence[int]) -> SubsetSums | None:
    """Return the sums of all subsets of `amounts`, or None if their range exceeds CHECK_SUBSET_SUMS_MAX."""
    if sum(map(abs, amounts)) > limits.CHECK_SUBSET_SUMS_MAX:
        return None

    # The lowest sum has just the negative amounts. Leaving one of those out raises it, like adding a positive one.
    bits = 1
    for amount in amounts:
        bits |= bits << abs(amount)
    return SubsetSums(sum(amount for amount in amounts if amount < 0), bits)
