"""`ReliableHuey`: a `RedisHuey` that keeps each job until a worker has finished it (docs/guides/jobs.md).

A job is always in at least one of four keys: huey's queue, huey's schedule, the list of running jobs, or the list of
due jobs that a scheduler is about to enqueue. A job in one of the two lists gets a deadline, which its worker extends.
The schedulers return it to the queue when the deadline has passed.

This module runs in the application, not in a node. It needs huey and redis-py, and works with Redis 6.2 or later, too.
"""

import hashlib
import logging
import math
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final, cast

from huey.api import RedisHuey, Task
from huey.exceptions import ConfigurationError
from huey.storage import RedisStorage
from redis import exceptions

from kvstore import limits

__all__ = ["ReliableHuey", "ReliableStorage"]

_logger: Final = logging.getLogger("huey.kvstore")

# How often, within one visibility timeout, deadlines are extended and checked.
_CHECKS_PER_TIMEOUT: Final = 4
# Moves jobs from the schedule KEYS[1] to the list KEYS[2]. ARGV: the time, and the most jobs and bytes to move.
_RESERVE_DUE: Final = """
local jobs, bytes = {}, 0
for _, job in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])) do
    bytes = bytes + #job
    if #jobs > 0 and bytes > tonumber(ARGV[3]) then break end
    jobs[#jobs + 1] = job
end
if #jobs > 0 then
    redis.call('ZREM', KEYS[1], unpack(jobs))
    redis.call('RPUSH', KEYS[2], unpack(jobs))
end
return jobs
"""


class ReliableStorage(RedisStorage):
    """huey's Redis storage with acknowledgements. The receipt of a job is the job's own data."""

    def __init__(self, name: str = "huey", *, visibility_timeout: float = 60, **options: Any) -> None:
        if not hasattr(RedisStorage, "task_leases"):  # came with the third value of `reserve`
            raise ConfigurationError("this version of huey is too old: install 'huey>=3.6.3'")
        if not isinstance(visibility_timeout, int | float) or not 1 <= visibility_timeout < math.inf:
            raise ConfigurationError(f"'visibility_timeout' is {visibility_timeout!r}: give 1 or more seconds")

        super().__init__(name, **options)
        self.visibility_timeout = visibility_timeout
        self.check_interval = visibility_timeout / _CHECKS_PER_TIMEOUT
        self.running_key = f"huey.running.{self.name}"
        self.due_key = f"huey.due.{self.name}"
        self.deadlines_key = f"huey.deadlines.{self.name}"
        self.checked_key = f"huey.checked.{self.name}"
        self._reserve_due = self.conn.register_script(_RESERVE_DUE)

    def reserve(self) -> tuple[bytes | None, bytes | None, None]:
        """Move the next job to the running jobs. If the reply is lost, the job is found there by its deadline.

        Returns the job, its receipt, and None, so that the job keeps its own number of retries.
        """
        if not self.blocking:
            job = self.conn.lmove(self.queue_key, self.running_key, "RIGHT", "RIGHT")
            return job, job, None
        try:
            job = self.conn.blmove(self.queue_key, self.running_key, self.read_timeout, "RIGHT", "RIGHT")
        except exceptions.TimeoutError:
            job = None
        return job, job, None

    def reserve_due(self, timestamp: datetime) -> list[bytes]:
        """Move a batch of jobs from the schedule to the due jobs."""
        arguments = [self.convert_ts(timestamp), limits.HUEY_BATCH_JOBS_MAX, limits.HUEY_DUE_BYTES_MAX]
        return cast("list[bytes]", self._reserve_due([self.schedule_key, self.due_key], arguments))

    def ack(self, receipt: bytes) -> None:
        self._removal(self.running_key, receipt).execute()

    def ack_due(self, job: bytes) -> None:
        self._removal(self.due_key, job).execute()

    def touch(self, receipt: bytes, timeout: float | None = None) -> None:
        self.conn.zadd(self.deadlines_key, {_digest(receipt): time.time() + (timeout or self.visibility_timeout)})

    def requeue_abandoned(self) -> None:
        """Return overdue jobs to the head of the queue. Of all schedulers, one does so in each interval."""
        if not self.conn.exists(self.running_key, self.due_key, self.deadlines_key):
            return
        has_turn = self.conn.set(self.checked_key, 1, nx=True, px=int(self.check_interval * 1000))
        if not has_turn:
            return

        now = time.time()
        deadlines = dict(self.conn.zrange(self.deadlines_key, 0, -1, withscores=True))
        lists = (self.running_key, self.due_key)
        reserved = {_digest(job): (key, job) for key in lists for job in self._newest_first(key)}

        if without_deadline := reserved.keys() - deadlines.keys():
            self.conn.zadd(
                self.deadlines_key, dict.fromkeys(without_deadline, time.time() + self.visibility_timeout), nx=True
            )
        if finished := deadlines.keys() - reserved.keys():
            self.conn.zrem(self.deadlines_key, *finished)

        for digest, (key, job) in reserved.items():
            if deadlines.get(digest, math.inf) <= now:
                self._removal(key, job).rpush(self.queue_key, job).execute()
                _logger.warning("Returned an abandoned job to the queue '%s'.", self.name)

    def flush_queue(self) -> None:
        self.conn.delete(self.queue_key, self.running_key, self.due_key, self.deadlines_key)

    def _newest_first(self, key: str) -> Iterator[bytes]:
        """Read from the tail: concurrent removals shift jobs towards the head, so none is skipped."""
        for start in reversed(range(0, self.conn.llen(key), limits.HUEY_BATCH_JOBS_MAX)):
            yield from reversed(self.conn.lrange(key, start, start + limits.HUEY_BATCH_JOBS_MAX - 1))

    def _removal(self, key: str, job: bytes) -> Any:
        """A transaction that removes one copy only: an equal job can be this job's retry, with another worker."""
        return self.conn.pipeline().lrem(key, 1, job).zrem(self.deadlines_key, _digest(job))


class ReliableHuey(RedisHuey):
    """Takes the arguments of `RedisHuey`, and `visibility_timeout`: the seconds until an abandoned job runs again."""

    storage_class = ReliableStorage

    def execute(self, task: Task, timestamp: datetime | None = None) -> Any:
        """Extend the job's deadline while it runs. huey's worker acknowledges the job if this returns."""
        if task.receipt is None:
            return super().execute(task, timestamp)

        finished = threading.Event()
        threading.Thread(target=self._extend_deadline, args=(task, finished), daemon=True).start()
        try:
            return super().execute(task, timestamp)
        except Exception as error:
            if not _is_transient(error):  # such as a result that cannot be stored: each repetition would fail too
                self.ack(task)
            raise
        finally:
            finished.set()

    def read_schedule(self, timestamp: datetime | None = None) -> list[Task]:
        """Enqueue the due jobs here, and return none: huey's scheduler drops a job that it fails to enqueue."""
        storage = self.storage
        if not isinstance(storage, ReliableStorage):  # immediate mode
            return super().read_schedule(timestamp)

        storage.requeue_abandoned()
        timestamp = timestamp or datetime.now(UTC if self.utc else None).replace(tzinfo=None)
        while jobs := storage.reserve_due(timestamp):
            for job in jobs:
                try:
                    self.enqueue(self.deserialize_task(job))
                except Exception as error:
                    if _is_transient(error):
                        raise
                    _logger.exception("A scheduled job could not be enqueued. It is kept for another attempt.")
                else:
                    storage.ack_due(job)
        return []

    def _extend_deadline(self, task: Task, finished: threading.Event) -> None:
        while not finished.wait(self.storage.check_interval):
            try:
                self.touch(task)
            except exceptions.RedisError as error:
                _logger.warning("The deadline of job %s could not be extended: %s", task.id, error)


def _digest(job: bytes) -> bytes:
    return hashlib.sha256(job).hexdigest().encode()


def _is_transient(error: Exception) -> bool:
    return isinstance(error, exceptions.RedisError | OSError) and not str(error).startswith("TOOLARGE")
