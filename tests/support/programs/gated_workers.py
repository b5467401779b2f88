"""Two workers of a job library, whose jobs wait at a gate until the test opens it."""

import copy
import shutil
import signal
import subprocess
import time
from contextlib import suppress

from tests.support.programs.job_libraries import APPS, Application
from tests.support.programs.sentinel_fleet import PATIENCE_S

_STOP_S = 5
_BULLMQ = "/usr/bin/env node bullmq_ledger.cjs"
_WORKERS = {
    "bullmq": f"{_BULLMQ} worker",
    "celery": "celery -A celery_app worker --concurrency 1 --without-mingle --loglevel info",  # the default pool
}


class GatedWorkers:
    """The workers of `app`. While this waits, it restarts those that exit, as a supervisor would."""

    def __init__(self, app):
        self.app = app
        self._library = app.library
        self._workers = [app, copy.copy(app)]  # they share the folder, and so the gate and the ledger
        self._gate = app.folder / "gate"

        app.environment |= {"JOBS_SECONDS": "0", "JOBS_RQ_TIMEOUT": str(2 * PATIENCE_S)}
        if self._library == "bullmq":
            shutil.copy(APPS / "bullmq_ledger.cjs", app.folder)
            app.environment.setdefault("NODE_PATH", str(app.programs.parent / "node_modules"))

    def hold_jobs(self):
        """Enqueue jobs until both workers hold one. That can take more than two, because workers prefetch."""
        self._gate.touch()
        self._produce("1000", "0.5")
        self.wait_until(lambda: len({event.pid for event in self.app.events("held")}) >= 2)
        self.app.producer.kill()
        self.app.producer.wait()

    def open_gate(self):
        self._gate.unlink()

    def enqueue_broken_job(self):
        self._produce("broken")
        assert self.app.producer.wait(PATIENCE_S) == 0, self.app.log("producer")

    def failed_jobs(self):
        """The error of each job that the library has recorded as failed."""
        app = self.app
        (app.folder / "producer.log").unlink()
        if self._library in ("bullmq", "sidekiq"):
            self._produce("failed")
        else:
            app.producer = app.spawn(["python", "-m", "failed_jobs", self._library], "producer.log")

        assert app.producer.wait(PATIENCE_S) == 0, app.log("producer")
        return [line for line in app.log("producer").splitlines() if line.startswith("failed: ")]

    def wait_until(self, condition):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, self.app.log("worker")
            for worker in self._workers:
                self._supervise(worker)
            time.sleep(0.2)

    def stop(self):
        """Let both workers record their current jobs, and exit."""
        for worker in self._workers:
            worker.worker.send_signal(signal.SIGINT)
        for worker in self._workers:
            with suppress(subprocess.TimeoutExpired):  # an idle worker of taskiq may not exit
                worker.worker.wait(_STOP_S)

    def close(self):
        for worker in self._workers:
            worker.close()

    def _supervise(self, worker):
        if self._library in _WORKERS:
            Application.supervise(worker, _WORKERS[self._library])  # a subclass would run its own command
        else:
            worker.supervise()

    def _produce(self, *arguments):
        if self._library == "bullmq":
            self.app.producer = self.app.spawn([*_BULLMQ.split(), *arguments], "producer.log")
        else:
            self.app.produce(*arguments)
