"""The lag of the event loop is published as a histogram, and as the maximum of the last minutes."""

import pytest

from kvstore.runtime.loop_lag import LOOP_LAG_RECENT_S, LoopLag
from kvstore.telemetry.metrics import Metrics
from kvstore.testing.loop import SimLoop, VirtualTime

INTERVAL_S = 0.05


def test_long_loop_iteration_is_counted_and_stays_the_maximum_for_five_minutes():
    time = VirtualTime()
    metrics = Metrics()
    loop = SimLoop(time)
    value = metrics.registry.get_sample_value
    ticks = []
    LoopLag(loop, metrics, INTERVAL_S, lambda: ticks.append(time.now)).start()

    def run_until(second):
        time.run(lambda: time.now >= second, second + 1)

    loop.call_later(1.0, loop.block, 0.4)
    loop.call_later(100.0, loop.block, 0.2)
    run_until(LOOP_LAG_RECENT_S)
    assert value("kv_event_loop_lag_recent_max_seconds") == pytest.approx(0.4, abs=1.01 * INTERVAL_S)

    run_until(LOOP_LAG_RECENT_S + 10)
    assert value("kv_event_loop_lag_recent_max_seconds") == pytest.approx(0.2, abs=1.01 * INTERVAL_S)

    samples = value("kv_event_loop_lag_seconds_count")
    assert len(ticks) == samples
    assert [samples - value("kv_event_loop_lag_seconds_bucket", {"le": le}) for le in ("0.001", "0.25")] == [2, 1]
