"""The lease workload: each client puts a key under a lease, renews the lease while reading the key, then stops
renewing.
"""

import time
from dataclasses import dataclass
from typing import Final

from kvjepsen.checking import leases
from kvjepsen.records import History
from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.errors import KvError, LocalError

_TTL_CHOICES_S: Final = (1.0, 3.0)
_ABANDONED_SHARE: Final = 0.03
_KEEPALIVE_SHARE: Final = 0.15
_ABANDONED_READ_SHARE: Final = 0.2


@dataclass
class _LeasedKey:
    """A key and its lease."""

    key: str
    lease: int
    ttl_s: float
    was_renewed: bool = False


class LeasedKeys(Workload):
    """A workload in which each of eight clients keeps a leased key alive for a while, then lets it expire."""

    name = "lease"
    title = "keys persist while their leases are kept alive, and expire afterwards"

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._leased: dict[Worker, _LeasedKey] = {}
        self._abandoned: list[str] = []

    async def run_operation(self, worker: Worker) -> None:
        leased = self._leased.get(worker)
        chance = worker.rng.random()
        if leased is None:
            await self._create_leased_key(worker)
        elif not leased.was_renewed:  # by chance alone, a short or slow run might renew no lease in time
            await self._keep_alive(worker, leased)
        elif chance < _ABANDONED_SHARE:
            self._abandoned.append(self._leased.pop(worker).key)
        elif chance < _ABANDONED_SHARE + _KEEPALIVE_SHARE:
            await self._keep_alive(worker, leased)
        elif self._abandoned and chance > 1 - _ABANDONED_READ_SHARE:
            key = self._abandoned[0]
            if await self._is_gone(worker, key) and key in self._abandoned:
                self._abandoned.remove(key)
        else:
            await self._is_gone(worker, leased.key)

    async def _is_gone(self, worker: Worker, key: str) -> bool:
        record = await worker.get(key)
        return worker.succeeded and record is None

    async def _create_leased_key(self, worker: Worker) -> None:
        ttl_s = worker.rng.choice(_TTL_CHOICES_S)
        granted_ns = time.monotonic_ns()
        try:
            lease = await worker.client.grant(ttl_s, timeout_s=WRITE_S_MAX)
        except KvError, LocalError:
            return

        key = f"lease/{len(self._keys)}"
        self._keys.append(key)
        until_ns = granted_ns + int(ttl_s * 1e9)
        raw_key = key.encode()
        attached = await worker.write(
            "attach", key, until_ns, lambda: worker.client.put(raw_key, b"1", lease=lease, timeout_s=WRITE_S_MAX)
        )
        if attached is not None:
            self._leased[worker] = _LeasedKey(key, lease, ttl_s)

    async def _keep_alive(self, worker: Worker, leased: _LeasedKey) -> None:
        leased.was_renewed = True
        until_ns = time.monotonic_ns() + int(leased.ttl_s * 1e9)
        is_alive = await worker.keep_alive(leased.key, leased.lease, until_ns, READ_S_MAX)
        if is_alive is False:
            del self._leased[worker]

    async def prepare_final_reads(self) -> None:
        await self.wait_until_keys_expire()

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "a key stays while its lease is kept alive in time, and is gone soon after that ends"
        return [make_check("lease", promise, leases.check(history), history)]
