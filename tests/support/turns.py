"""Counts the work that is done in each iteration of the event loop.

Tests can thus show that iterations are short without measuring time.
"""

from unittest import mock

from kvstore import limits
from kvstore.util.slices import Budget


class TurnMeter:
    """Counts the items of sliced work during a `with` block.

    `total` is the sum, and `longest` is the most in one iteration of the event loop.
    """

    def __init__(self):
        self.longest = 0
        self.total = 0

    def __enter__(self):
        spend = Budget.spend

        def counted(budget, items):
            spend(budget, items)
            self.total += items
            self.longest = max(self.longest, budget.spent)

        self._patch = mock.patch.object(Budget, "spend", counted)
        self._patch.start()
        return self

    def __exit__(self, *error):
        self._patch.stop()

    @property
    def within_budget(self):
        """Whether no iteration of the event loop exceeded its budget of work by more than one slice."""
        return self.longest <= limits.TURN_ITEMS_MAX + 2 * limits.SLICE_ITEMS_MAX
