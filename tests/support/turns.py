"""Counts the sliced work in each turn of the event loop, so that tests need no clock to show that turns are short."""

from unittest import mock

from kvstore import limits
from kvstore.util.slices import Budget


class TurnMeter:
    """Measures sliced work inside `with`: `total` is all charged items, and `longest` the most in one turn."""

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
        """Whether no turn exceeded its budget by more than its last slice."""
        return self.longest <= limits.TURN_ITEMS_MAX + 2 * limits.SLICE_ITEMS_MAX
