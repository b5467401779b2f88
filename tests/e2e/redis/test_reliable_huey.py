"""`ReliableHuey` on a real node. The tests run huey's worker and scheduler step by step, and control the clock."""

import threading
from datetime import datetime
from types import SimpleNamespace

import pytest
from huey.consumer import Worker
from huey.exceptions import ConfigurationError, HueyException, RetryTask
from redis import exceptions

from kvcluster.lifecycle import bring_up
from kvstore import limits
from kvstore.huey import ReliableHuey

pytestmark = pytest.mark.long

PATIENCE_S = 120
TIMEOUT_S = 3_600
FAR_FUTURE = datetime(2999, 1, 1)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    pytest.importorskip("lupa")
    cluster = bring_up(tmp_path_factory.mktemp("huey") / "cluster", nodes=1, redis=True, timeout_s=PATIENCE_S)
    yield f"redis://{cluster.topology.node('n1').redis}/1?socket_timeout={PATIENCE_S}"
    cluster.kill("n1")


class App:
    def __init__(self, url):
        self.huey = ReliableHuey("jobs", url=url, visibility_timeout=TIMEOUT_S, blocking=False)
        self.storage = self.huey.storage
        self.now = 0
        self.runs = []
        self.record = self.huey.task(name="record")(lambda value: self.runs.append(value))

    def run_worker_once(self, timestamp=None):
        Worker(self.huey, threading.Event(), default_delay=0, max_delay=0, backoff=1).loop(timestamp)

    def run_scheduler(self, after_s=0):
        """Advance the clock by `after_s`, run the scheduler once, and return the number of waiting jobs."""
        self.now += after_s
        self.storage.conn.delete(self.storage.checked_key)
        assert self.huey.read_schedule() == []
        return self.huey.pending_count()

    def holds_no_job(self):
        return set(self.storage.conn.keys()) <= {b"huey.results.jobs", b"huey.checked.jobs"}


@pytest.fixture
def app(url, monkeypatch):
    app = App(url)
    monkeypatch.setattr("kvstore.huey.time", SimpleNamespace(time=lambda: app.now))
    yield app
    app.storage.conn.flushdb()
    app.storage.pool.disconnect()


def raise_connection_error(*_):
    raise exceptions.ConnectionError


@pytest.mark.parametrize("blocking", [False, True])
def test_abandoned_jobs_return_to_the_head_of_the_queue_after_the_timeout(app, blocking):
    app.storage.blocking = blocking
    for number in range(3):
        app.record(number)
    assert [app.huey.dequeue().args for _ in range(2)] == [(0,), (1,)]

    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S - 1), app.run_scheduler(1)] == [1, 1, 3]

    for _ in range(3):
        app.run_worker_once()
    assert app.runs == [0, 1, 2]
    assert app.holds_no_job()


def test_only_one_scheduler_checks_for_abandoned_jobs_per_interval(app):
    app.record(1)
    app.huey.dequeue()
    app.run_scheduler()

    app.now += TIMEOUT_S
    app.huey.read_schedule()
    assert (app.huey.pending_count(), app.run_scheduler()) == (0, 1)


def test_more_abandoned_and_due_jobs_than_fit_into_one_reply_are_enqueued(app):
    for _ in range(18):
        app.record.schedule((bytes(limits.VALUE_BYTES_MAX - 1_000),), eta=FAR_FUTURE)
        app.run_worker_once()

    app.huey.read_schedule(FAR_FUTURE)
    assert all(app.huey.dequeue() for _ in range(18))
    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S)] == [0, 18]


def test_a_job_that_runs_longer_than_the_timeout_is_not_repeated(app, monkeypatch):
    app.storage.check_interval = 0.01
    extensions = threading.Semaphore(0)
    touch = app.storage.touch

    def observed(*arguments):
        started = app.now
        touch(*arguments)
        if started:
            extensions.release()

    @app.huey.task()
    def slow():
        app.run_scheduler()
        app.now += 10 * TIMEOUT_S
        return extensions.acquire(timeout=PATIENCE_S), app.run_scheduler()

    monkeypatch.setattr(app.storage, "touch", observed)
    result = slow()
    threads = set(threading.enumerate())

    app.run_worker_once()
    assert result() == (True, 0)

    for thread in set(threading.enumerate()) - threads:
        thread.join(PATIENCE_S)
        assert not thread.is_alive()
    app.run_scheduler()
    assert app.holds_no_job()


@pytest.mark.parametrize("step", ["peek_many", "delete_data", "ack"])
def test_a_job_runs_again_if_the_connection_is_lost_before_its_acknowledgement(app, monkeypatch, step):
    app.record(1)
    with monkeypatch.context() as patch:
        patch.setattr(app.storage, step, raise_connection_error)
        app.run_worker_once()
    app.runs.clear()

    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S)] == [0, 1]
    app.run_worker_once()
    assert app.runs == [1]
    assert app.holds_no_job()


def test_a_due_job_survives_a_scheduler_that_fails_to_enqueue_it(app, monkeypatch):
    app.record.schedule((1,), eta=FAR_FUTURE)
    app.run_worker_once()
    assert (app.run_scheduler(), app.huey.scheduled_count()) == (0, 1)

    with monkeypatch.context() as patch:
        patch.setattr(app.storage, "enqueue", raise_connection_error)
        with pytest.raises(exceptions.ConnectionError):
            app.huey.read_schedule(FAR_FUTURE)

    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S)] == [0, 1]
    app.run_worker_once(FAR_FUTURE)
    assert app.runs == [1]
    assert app.holds_no_job()


def test_acknowledging_a_job_does_not_remove_its_identical_retry(app):
    @app.huey.task()
    def again():
        raise RetryTask

    again()
    first = app.huey.dequeue()
    app.huey.execute(first)
    assert app.huey.dequeue().receipt == first.receipt

    app.huey.ack(first)
    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S)] == [0, 1]


def test_revoked_expired_and_failed_jobs_are_finished(app):
    app.record(1).revoke()
    app.record(2, expires=datetime(2000, 1, 1))
    app.huey.task(name="fails", retries=1)(lambda: 1 / 0)()
    app.huey.task(name="unpicklable")(lambda: threading.Lock())()
    app.huey.task(name="too large")(lambda: bytes(2 * limits.VALUE_BYTES_MAX))()

    for _ in range(6):
        app.run_worker_once()

    assert app.runs == []
    assert app.holds_no_job()


def test_a_job_of_an_unknown_task_is_kept_for_another_worker(app, url):
    app.record.schedule((1,), eta=FAR_FUTURE)
    app.run_worker_once()
    app.record(2)

    older = ReliableHuey("jobs", url=url)
    with pytest.raises(HueyException, match="not found"):
        older.dequeue()
    app.run_scheduler()
    older.read_schedule(FAR_FUTURE)
    older.storage.pool.disconnect()

    assert [app.run_scheduler(), app.run_scheduler(TIMEOUT_S)] == [0, 2]


def test_flush_removes_running_jobs(app):
    app.record(1)
    app.huey.dequeue()
    app.run_scheduler()

    app.huey.flush()
    assert app.holds_no_job()


def test_immediate_mode_uses_no_server(app):
    app.huey.immediate = True
    app.record(1)
    app.record.schedule((2,), eta=FAR_FUTURE)
    assert (app.runs, [task.args for task in app.huey.read_schedule(FAR_FUTURE)]) == ([1], [(2,)])
    assert app.holds_no_job()


@pytest.mark.parametrize("timeout", [0, -1, "60", None, float("inf"), float("nan")])
def test_a_bad_timeout_is_refused(url, timeout):
    with pytest.raises(ConfigurationError, match="'visibility_timeout'"):
        ReliableHuey(url=url, visibility_timeout=timeout)
