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
from kvjepsen.workloads.etcd import EtcdLock, record_of
from kvjepsen.workloads.workload import ETCD, HTTP, READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, check_of
from kvstore.client import AsyncLock, LevelName
from kvstore.client.txn import Put
from kvstore.errors import KvError, LocalError
from kvstore.model.results import Record

_COUNTERS: Final = ("lock/0", "lock/1")
_TTL_S: Final = 2.0
_WAIT_S_MAX: Final = 4.0
_ROBBED_SHARE: Final = 0.2
_ABSENT_S_MAX: Final = 0.3


class Locks(Workload):
    """Eight clients, two locks and their counters."""

    name = "lock"
    title = "who holds a lock counts; who has lost it is refused"
    speaks = (HTTP, ETCD)

    def keys(self) -> Iterable[str]:
        return _COUNTERS

    async def work(self, worker: Worker) -> None:
        key = worker.rng.choice(_COUNTERS)
        if worker.rng.random() < 0.1:
            await self._read_lock(worker, key)
            return
        if worker.etcd is not None:
            await self._by_etcd(worker, key)
            return
        lock = worker.client.lock(f"{key}/turn", _TTL_S, timeout_s=WRITE_S_MAX)
        try:
            await lock.acquire(_WAIT_S_MAX)
        except (KvError, LocalError, TimeoutError):
            worker.arena.counts["locks not got"] += 1
            return
        try:
            await self._count(worker, key, lock)
        finally:
            await lock.release()

    async def _count(self, worker: Worker, key: str, lock: AsyncLock) -> None:
        found = await self._read_lock(worker, key)
        if not worker.served:
            return
        if worker.rng.random() < _ROBBED_SHARE:
            await self._revoke_lease(worker, lock)
        put = Put(key.encode(), b"%d" % (_counter_value(found) + 1))
        await worker.transact(
            "increment", key, 1, lambda: worker.client.txn([lock.guard], [put], timeout_s=WRITE_S_MAX)
        )

    async def _by_etcd(self, worker: Worker, key: str) -> None:
        """Increment the counter under a lock from etcd's API, which shares its queue with the HTTP locks."""
        lock = EtcdLock(worker, f"{key}/turn", _TTL_S)
        try:
            try:
                await lock.acquire(_WAIT_S_MAX)
            except (KvError, LocalError):
                worker.arena.counts["locks not got"] += 1
                return
            found = await worker.query(key, lambda: record_of(worker, key), _counter_value, level="quorum")
            if worker.served:
                if worker.rng.random() < _ROBBED_SHARE:
                    await lock.release()
                value = b"%d" % (_counter_value(found) + 1)
                await worker.transact("increment", key, 1, lambda: lock.put(key, value))
        finally:
            await lock.release()

    async def _revoke_lease(self, worker: Worker, lock: AsyncLock) -> None:
        """Revoke the holder's lease and sleep briefly, as if the holder had been paused."""
        lease = int(lock.key.rpartition(b"/")[2], 16)
        try:
            await worker.client.revoke(lease, timeout_s=WRITE_S_MAX)
        except (KvError, LocalError):
            return
        await asyncio.sleep(worker.rng.uniform(0, _ABSENT_S_MAX))

    async def _read_lock(self, worker: Worker, key: str, level: LevelName = "quorum", floor: int | None = None) -> Any:
        return await worker.query(
            key,
            lambda: worker.client.get(key.encode(), level=level, min_revision=floor, timeout_s=READ_S_MAX),
            _counter_value,
            level=level,
            revision=floor,
        )

    async def final_read(self, worker: Worker, key: str, level: LevelName, floor: int | None) -> None:
        await self._read_lock(worker, key, level, floor)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every increment under a lock that was acknowledged counts once, and none after the lock was lost"
        return [check_of("lock", promise, counter.check(history), history)]


def _counter_value(record: Record | None) -> int:
    return 0 if record is None else int(record.value)
