"""The stall benchmark runs, and measures a log entry that takes long to apply."""

import pytest

from kvjepsen.overload import OPERATIONS
from tests.bench import stalls


@pytest.mark.long
def test_meter_reports_a_longer_apply_time_for_a_larger_write():
    small, large = stalls.measure(OPERATIONS["redis-set-store"], [100, 30_000])
    assert 0 < small.entry_ms < large.entry_ms
    assert large.turn_ms > 0
