"""Registers: read, write, compare-and-set, delete and recreate, over any protocol. Every written value is unique."""

import json
from typing import Final

from kvjepsen.checking import written
from kvjepsen.records import FINAL, History
from kvjepsen.workloads.etcd import EtcdRegister
from kvjepsen.workloads.redis import RedisRegister
from kvjepsen.workloads.workload import (
    FINAL_S_MAX,
    PROTOCOLS,
    READ_S_MAX,
    WRITE_S_MAX,
    Check,
    Operation,
    ReadResult,
    RegisterClient,
    Worker,
    Workload,
    WorkloadContext,
    check_linearizability,
    make_check,
)
from kvstore.client import LevelName

_ACTIVE_KEYS: Final = 3
_OPS_PER_KEY: Final = 200
_READ_TIMEOUT_S_MIN: Final = 0.25
_AT_ONE_SHARE: Final = 0.2


class Register(Workload):
    """A workload in which eight clients read, write, compare-and-set and delete three keys at a time.

    One more client on each node only reads. A key is retired after 200 operations. All protocols use the same keys.
    """

    name = "register"
    title = "read, write, compare and set, delete, create"
    workers = 8
    single_key_operations = True
    supported_protocols = PROTOCOLS

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._key_pool = self._new_pool(self.name, _ACTIVE_KEYS, _OPS_PER_KEY)

    def worker_operations(self) -> list[Operation]:
        # The other clients of an isolated leader soon wait for a write, and so would miss its stale reads.
        return super().worker_operations() + [self._read] * len(self.context.nodes)

    async def _read(self, worker: Worker) -> None:
        await _register_for(worker).read(self._key_pool.pick(worker.rng), "quorum", _READ_TIMEOUT_S_MIN)

    async def run_operation(self, worker: Worker) -> None:
        key = self._key_pool.pick(worker.rng)
        rng = worker.rng
        register = _register_for(worker)
        draw = rng.random()
        level: LevelName = "all" if rng.random() < 0.1 else "quorum"

        if draw < 0.4:
            if (worker.redis or worker.etcd) is not None and rng.random() < _AT_ONE_SHARE:
                level = "one"
            await register.read(key, level, _random_read_timeout_s(worker))
        elif draw < 0.65:
            await register.write(key, next(self._values), level)
        elif draw < 0.92:
            seen = await register.read(key, "quorum", _random_read_timeout_s(worker))
            if seen is not None:
                await register.cas(key, seen, next(self._values), level)
        else:
            await register.delete(key, level)

    async def final_read_over_redis(self, worker: Worker, key: str, level: LevelName) -> None:
        await RedisRegister(worker).read(key, level, FINAL_S_MAX)

    @staticmethod
    def checks(history: History) -> list[Check]:
        checks = [check_linearizability(history)]
        if any(op.level == "one" and op.client != FINAL for op in history.operations):
            checks.append(make_check("at one", written.GUARANTEE, written.check(history), history))
        return checks


def _register_for(worker: Worker) -> RegisterClient:
    if worker.etcd is not None:
        return EtcdRegister(worker)
    return HttpRegister(worker) if worker.redis is None else RedisRegister(worker)


class HttpRegister:
    """A register client for the HTTP API. Its compare-and-set compares revisions."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    async def read(self, key: str, level: LevelName, timeout_s: float) -> ReadResult | None:
        record = await self._worker.get(key, level, timeout_s)
        return ReadResult.of(record) if self._worker.succeeded else None

    async def write(self, key: str, value: int, level: LevelName) -> None:
        client = self._worker.client
        raw_key = key.encode()
        data = json.dumps(value).encode()
        await self._worker.write(
            "write", key, value, lambda: client.put(raw_key, data, level=level, timeout_s=WRITE_S_MAX), level=level
        )

    async def delete(self, key: str, level: LevelName) -> None:
        client = self._worker.client
        raw_key = key.encode()
        await self._worker.write(
            "delete", key, None, lambda: client.delete(raw_key, level=level, timeout_s=WRITE_S_MAX), level=level
        )

    async def cas(self, key: str, seen: ReadResult, new: int, level: LevelName) -> None:
        """Write `new` if the key's revision is still that of `seen`, or if the key is still absent."""
        client = self._worker.client
        raw_key = key.encode()
        data = json.dumps(new).encode()
        condition = {"if_revision": seen.revision} if seen.revision else {"if_absent": True}
        await self._worker.write(
            "cas",
            key,
            [seen.value, new],
            lambda: client.put(raw_key, data, level=level, timeout_s=WRITE_S_MAX, **condition),
            level=level,
            revision=seen.revision,
        )


def _random_read_timeout_s(worker: Worker) -> float:
    # With varied timeouts, some clients retry at a paused leader after others have written through a new one.
    return worker.rng.uniform(_READ_TIMEOUT_S_MIN, READ_S_MAX)
