"""One timer for all deadlines, in virtual time."""

from kvstore.node.base.request_timeouts import Expired, RequestTimeouts
from kvstore.testing.loop import SimLoop, VirtualTime


def failure_times(*deadlines_s: float) -> list[float]:
    """The times at which waiters with these deadlines fail. All begin to wait at 10 s."""
    time = VirtualTime()
    loop = SimLoop(time, offset_s=10.0)
    deadlines = RequestTimeouts(loop)
    failed_s = {}

    def on_done(future) -> None:
        assert isinstance(future.exception(), Expired)
        failed_s[future] = loop.time()

    futures = [loop.create_future() for _ in deadlines_s]
    for future, at in zip(futures, deadlines_s, strict=True):
        future.add_done_callback(on_done)
        deadlines.add_waiter(future, at)

    time.run(lambda: len(failed_s) == len(futures), until=100.0)
    return [failed_s[future] for future in futures]


def test_each_waiter_fails_within_one_timer_interval_of_its_deadline() -> None:
    deadlines_s = (70.0, 10.52, 12.3, 10.11, 10.52)
    for at, failed_s in zip(deadlines_s, failure_times(*deadlines_s), strict=True):
        assert at <= failed_s < at + 0.06


def test_already_overdue_waiter_fails_after_one_timer_interval() -> None:
    (failed_s,) = failure_times(9.0)
    assert 10.05 <= failed_s < 10.06


def test_a_distant_deadline_wakes_the_loop_once_a_second(monkeypatch) -> None:
    sweeps = []
    sweep = RequestTimeouts._sweep
    monkeypatch.setattr(RequestTimeouts, "_sweep", lambda deadlines: sweeps.append(sweep(deadlines)))
    failure_times(70.0)
    assert len(sweeps) <= 61
