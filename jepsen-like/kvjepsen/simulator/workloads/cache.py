"""Caches in a simulated run."""

import asyncio
import random
from itertools import count
from typing import Final

from kvjepsen.simulator.planning.plan import GET, PUT, Operation
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.clients import Clients
from kvjepsen.simulator.workloads.requests import TIMEOUT_S, try_request, try_write
from kvstore.model import commands, steps
from kvstore.model.primitives import database_prefix
from kvstore.model.settings import database_bytes_max, eviction_setting_name
from kvstore.testing import SimCluster

_DATABASE: Final = 15
_DATABASE_BYTES_MAX: Final = 1_500
_KEYS: Final = tuple(database_prefix(_DATABASE) + name for name in (b"a", b"b"))
_FILLER_KEY: Final = database_prefix(_DATABASE) + b"filler"
_UNTIL_S: Final = 6.0
# What happens to the old value -> its time to live in milliseconds.
_TTLS_MS: Final = {"deadline": 300, "lease": 1_000, "eviction": 2_000, "renewal": 1_000}
_HANDOFF_S: Final = 0.01  # about as long as a write at level ONE is pending without a fault


class CacheWorkload(SimWorkload):
    """Writes at level ONE replace values just when those expire, are renewed or are evicted.

    The writes and the reads that follow them are part of the history, so `checks.level_one` checks them.
    """

    def __init__(self, cluster: SimCluster, clients: Clients, seed: int) -> None:
        self._cluster = cluster
        self._clients = clients
        self._rng = random.Random(f"{seed} cache writes")
        self._values = count()
        clients.history.cached_keys = (*_KEYS, _FILLER_KEY)

    async def run(self) -> None:
        """Bound the database, then replace one value after another."""
        settings = [
            commands.set_setting(eviction_setting_name(_DATABASE), 1),
            commands.set_setting(database_bytes_max(_DATABASE), _DATABASE_BYTES_MAX),
        ]
        while self._cluster.time.now < _UNTIL_S:
            await asyncio.sleep(self._rng.uniform(0.05, 0.3))
            while settings and await try_write(self._cluster, self._any_node(), settings[0]):
                del settings[0]
            await self._replace_expiring_value(self._rng.choice(_KEYS), self._rng.choice(list(_TTLS_MS)))

    async def _replace_expiring_value(self, key: bytes, cause: str) -> None:
        """Store a value, and replace it at level ONE just when `cause` (a key of `_TTLS_MS`) hits it."""
        rng = self._rng
        ttl_ms = _TTLS_MS[cause]
        if cause == "lease":
            stored = await self._operate(PUT, key, self._any_node(), "quorum", ttl_ms / 1000)
        else:
            stored = await self._put_with_deadline(key, b"old.%d." % next(self._values), ttl_ms)
        if not stored:
            return

        name = self._any_node()
        if cause == "eviction":
            await asyncio.sleep(0.1)  # every node learns of the old value
            filler = self._put_with_deadline(_FILLER_KEY, bytes(_DATABASE_BYTES_MAX), 2 * ttl_ms)
            await asyncio.gather(self._operate(PUT, key, name, "one"), filler)
        elif cause == "renewal":
            await asyncio.sleep(0.1)
            renewal = commands.atomic_batch((), [steps.Expire((key,), ttl_ms, steps.ALWAYS)])
            await asyncio.gather(
                self._operate(PUT, key, name, "one"), try_write(self._cluster, self._any_node(), renewal)
            )
        else:
            await asyncio.sleep(ttl_ms / 1000 - rng.uniform(0.0, rng.choice((_HANDOFF_S, 20 * _HANDOFF_S))))
            await self._operate(PUT, key, name, "one")

        await self._operate(GET, key, name, "one")

    async def _operate(self, kind: str, key: bytes, name: str, level: str, ttl_s: float | None = None) -> bool:
        operation = Operation(0.0, kind, key.decode(), name, level, None, 0, TIMEOUT_S, ttl_s=ttl_s)
        return (await self._clients.operate(operation, b"cache.%d." % next(self._values))).outcome == "ok"

    async def _put_with_deadline(self, key: bytes, value: bytes, ttl_ms: int) -> bool:
        put = commands.atomic_batch((), [steps.Put((key,), value, ttl_ms)])
        history = self._clients.history
        name = self._any_node()
        time = self._cluster.time
        recorded = history.invoke("batch", key, value, name, "quorum", time.now)
        response = await try_request(self._cluster, name, lambda node: node.write(put, timeout_s=TIMEOUT_S))
        if response is not None:
            history.record_write(recorded, response.result.revision, time.now)
        return response is not None

    def _any_node(self) -> str:
        return self._rng.choice(self._cluster.endpoints)
