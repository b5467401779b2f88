"""Deadlines: clients set keys with a time to live over the Redis protocol, and read each until it is gone.

The keys `deadline/one/N` are set at level ONE. Such a write counts as acknowledged once its receipt says that it is
committed: only from then on must every read at QUORUM show it.
"""

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import Final

from kvjepsen.checking import leases
from kvjepsen.records import History
from kvjepsen.workloads.redis import RedisRegister
from kvjepsen.workloads.workload import (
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
from kvstore.errors import DeadlineExceeded, KvError, LocalError
from kvstore.redis.client import Answer, Command, RedisClient

_TTLS_MS: Final = (200, 1_000, 3_000, 6_000)
_WRITES_SHARE: Final = 0.2
_LEVEL_ONE_SHARE: Final = 0.4  # of the writes
_RECEIPT_POLL_S: Final = 0.01


class ExpiringKeys(Workload):
    """A workload in which eight clients set keys with a time to live, and read them until they expire."""

    name = "deadline"
    title = "keys live for their time to live, and no longer"
    supported_protocols = (REDIS,)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._unexpired: list[str] = []

    async def run_operation(self, worker: Worker) -> None:
        if not self._unexpired or worker.rng.random() < _WRITES_SHARE:
            await self._set(worker)
            return

        key = worker.rng.choice(self._unexpired)
        result = await RedisRegister(worker).read(key, "quorum", READ_S_MAX)
        if result is not None and result.value is None and key in self._unexpired:
            self._unexpired.remove(key)

    async def _set(self, worker: Worker) -> None:
        at_one = worker.rng.random() < _LEVEL_ONE_SHARE
        key = f"{self.name}/{'one/' if at_one else ''}{len(self._keys)}"
        ttl_ms = worker.rng.choice(_TTLS_MS)
        self._keys.append(key)

        assert worker.redis is not None
        command = (b"SET", key.encode(), b"1", b"PX", b"%d" % ttl_ms)
        if at_one:
            send = partial(_commit_at_one, worker.redis, command)
        else:
            send = partial(worker.redis.one, *command, timeout_s=WRITE_S_MAX)
        await worker.mutate("attach", key, time.monotonic_ns() + ttl_ms * 10**6, send)
        if worker.succeeded:
            self._unexpired.append(key)

    async def prepare_final_reads(self) -> None:
        await self.wait_until_keys_expire()

    async def final_read_over_redis(self, worker: Worker, key: str, level: LevelName) -> None:
        await RedisRegister(worker).read(key, level, READ_S_MAX)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "a key lives for its time to live, and is gone once the cluster has served writes for 2 s more"
        return [make_check("deadline", promise, leases.check_deadlines(history), history)]


async def _commit_at_one(redis: RedisClient, command: Command) -> Answer:
    """Send a write at level ONE, and return its reply once it is committed. Raises KvError or LocalError."""
    until_s = time.monotonic() + WRITE_S_MAX
    _, reply, _, receipt_id = await redis.request(
        (b"KV.LEVEL", b"one"), command, (b"KV.LEVEL", b"quorum"), (b"KV.RECEIPT",), timeout_s=WRITE_S_MAX
    )
    if isinstance(reply, (KvError, LocalError)):
        raise reply

    # The write is accepted, so an error of the following requests must not pass for its refusal.
    with suppress(KvError, LocalError):
        while isinstance(receipt_id, bytes) and time.monotonic() < until_s:
            await asyncio.sleep(_RECEIPT_POLL_S)
            receipt = await redis.one(b"KV.RECEIPT", receipt_id, timeout_s=READ_S_MAX)
            if isinstance(receipt, list) and b"committed" in receipt:
                return reply
    raise DeadlineExceeded("the write at level one is not known to be committed", outcome="unknown")
