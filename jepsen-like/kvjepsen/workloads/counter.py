"""Counters, with separate keys for each protocol.

Over HTTP, an increment is a put that is retried until its deadline, and the count is the key's version. Over Redis, it
is an INCR, INCRBY or INCRBYFLOAT that is sent once, and the count is the value.
"""

from collections.abc import Iterable
from typing import Any, Final

from kvjepsen.checking import counter
from kvjepsen.records import History
from kvjepsen.workloads import redis
from kvjepsen.workloads.workload import (
    FINAL_S_MAX,
    HTTP,
    READ_S_MAX,
    REDIS,
    WRITE_S_MAX,
    Check,
    Worker,
    Workload,
    WorkloadContext,
    make_check,
)
from kvstore.client import LevelName
from kvstore.model.results import Record

_ACTIVE_KEYS: Final = 2
_OPS_PER_COUNTER: Final = 1_000
_AMOUNT_MAX: Final = 3


class Counters(Workload):
    """A workload in which six clients increment and read counters, using two counters at a time per protocol."""

    name = "counter"
    title = "retried increments count once; over Redis, INCR without retries"
    workers = 6
    supported_protocols = (HTTP, REDIS)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        prefixes = {HTTP: self.name, REDIS: f"{self.name}/{REDIS}"}
        self._key_pool = {
            protocol: self._new_pool(prefixes[protocol], _ACTIVE_KEYS, _OPS_PER_COUNTER) for protocol in self.protocols
        }

    def redis_keys(self) -> Iterable[str]:
        return self._key_pool[REDIS].keys

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        is_read = worker.rng.random() < 0.25
        if worker.redis is not None:
            key = self._key_pool[REDIS].pick(rng)
            if is_read:
                await redis.read_counter(worker, key, "quorum")
            else:
                amount = rng.choice((1, 1, rng.randint(2, _AMOUNT_MAX)))
                await redis.increment(worker, key, amount, guarded=rng.random() < 0.5)
            return

        key = self._key_pool[HTTP].pick(rng)
        raw_key = key.encode()
        if is_read:
            await worker.query(key, lambda: worker.client.get(raw_key, timeout_s=READ_S_MAX), _version, level="quorum")
            return
        await worker.write("increment", key, 1, lambda: worker.client.put(raw_key, b"1", timeout_s=WRITE_S_MAX))

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        raw_key = key.encode()
        await worker.query(
            key,
            lambda: worker.client.get(raw_key, level=level, min_revision=min_revision),
            _value if key.startswith(f"{self.name}/{REDIS}/") else _version,
            level=level,
            revision=min_revision,
        )

    async def final_read_over_redis(self, worker: Worker, key: str, level: LevelName) -> None:
        await redis.read_counter(worker, key, level, FINAL_S_MAX)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every increment that was acknowledged counts once, however often it was sent"
        return [make_check("counter", promise, counter.check(history), history)]


def _version(record: Record | None) -> Any:
    return 0 if record is None else record.version


def _value(record: Record | None) -> Any:
    return 0 if record is None else int(record.value)
