"""Locks with fencing: the holder reads a counter and increments it in a transaction with the lock's guard.

The guard is the only condition, so the counter is correct only if locks are exclusive and the guard rejects a former
holder. To simulate a long pause, some holders have their lease revoked between the read and the write, which lets other
clients acquire the lock.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from kvjepsen.checking import counter
from kvjepsen.records import History
from kvjepsen.workloads.etcd import EtcdLock, read_record
from kvjepsen.workloads.workload import ETCD, HTTP, READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, make_check
from kvstore.client import AsyncLock, LevelName
from kvstore.client.txn import Put
from kvstore.errors import KvError, LocalError
from kvstore.model.results import Record

_COUNTERS: Final = ("lock/0", "lock/1")
_TTL_S: Final = 2.0
_WAIT_S_MAX: Final = 4.0
_REVOKED_SHARE: Final = 0.2
_PAUSE_S_MAX: Final = 0.3


class Locks(Workload):
    """A workload in which eight clients compete for two locks, each of which protects a counter."""

    name = "lock"
    title = "lock holders increment a counter; former holders are fenced off"
    supported_protocols = (HTTP, ETCD)

    def keys(self) -> Iterable[str]:
        return _COUNTERS

    async def run_operation(self, worker: Worker) -> None:
        key = worker.rng.choice(_COUNTERS)
        if worker.rng.random() < 0.1:
            await self._read_counter(worker, key)
            return
        if worker.etcd is not None:
            await self._increment_over_etcd(worker, key)
            return

        lock = worker.client.lock(f"{key}/turn", _TTL_S, timeout_s=WRITE_S_MAX)
        try:
            await lock.acquire(_WAIT_S_MAX)
        except KvError, LocalError, TimeoutError:
            worker.context.counts["locks not got"] += 1
            return

        try:
            await self._increment(worker, key, lock)
        finally:
            await lock.release()

    async def _increment(self, worker: Worker, key: str, lock: AsyncLock) -> None:
        record = await self._read_counter(worker, key)
        if not worker.succeeded:
            return
        if worker.rng.random() < _REVOKED_SHARE:
            await self._revoke_lease(worker, lock)
        put = Put(key.encode(), b"%d" % (_counter_value(record) + 1))
        await worker.transact(
            "increment", key, 1, lambda: worker.client.txn([lock.guard], [put], timeout_s=WRITE_S_MAX)
        )

    async def _increment_over_etcd(self, worker: Worker, key: str) -> None:
        """Increment the counter under a lock from etcd's API, whose waiters share a queue with those over HTTP."""
        lock = EtcdLock(worker, f"{key}/turn", _TTL_S)
        try:
            try:
                await lock.acquire(_WAIT_S_MAX)
            except KvError, LocalError:
                worker.context.counts["locks not got"] += 1
                return

            record = await worker.query(key, lambda: read_record(worker, key), _counter_value, level="quorum")
            if worker.succeeded:
                if worker.rng.random() < _REVOKED_SHARE:
                    await lock.release()
                value = b"%d" % (_counter_value(record) + 1)
                await worker.transact("increment", key, 1, lambda: lock.put(key, value))
        finally:
            await lock.release()

    async def _revoke_lease(self, worker: Worker, lock: AsyncLock) -> None:
        """Revoke the holder's lease and sleep briefly, as if the holder had been paused."""
        lease = int(lock.key.rpartition(b"/")[2], 16)  # a holder's key ends with its lease, in hexadecimal
        try:
            await worker.client.revoke(lease, timeout_s=WRITE_S_MAX)
        except KvError, LocalError:
            return
        await asyncio.sleep(worker.rng.uniform(0, _PAUSE_S_MAX))

    async def _read_counter(
        self, worker: Worker, key: str, level: LevelName = "quorum", min_revision: int | None = None
    ) -> Any:
        return await worker.query(
            key,
            lambda: worker.client.get(key.encode(), level=level, min_revision=min_revision, timeout_s=READ_S_MAX),
            _counter_value,
            level=level,
            revision=min_revision,
        )

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        await self._read_counter(worker, key, level, min_revision)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every increment under a lock that was acknowledged counts once, and none after the lock was lost"
        return [make_check("lock", promise, counter.check(history), history)]


def _counter_value(record: Record | None) -> int:
    return 0 if record is None else int(record.value)
