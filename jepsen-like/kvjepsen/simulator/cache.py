"""Caches in a simulated run."""

import asyncio
import random
from itertools import count
from typing import Final

from kvjepsen.checking.redis.commands import TTL_S
from kvjepsen.simulator.clients import Clients
from kvjepsen.simulator.plan import GET, PUT, Operation
from kvjepsen.simulator.requests import TIMEOUT_S, try_write
from kvstore.model import commands, steps
from kvstore.model.primitives import database_prefix
from kvstore.model.settings import EVICT_ANY, EVICT_VOLATILE, database_bytes_max, eviction_setting_name
from kvstore.model.steps import Step
from kvstore.state.eviction.protected_prefixes import PROTECTION_MARKER_PREFIX
from kvstore.state.machine import Machine
from kvstore.testing import SimCluster

_DATABASE: Final = 15
_DATABASE_BYTES_MAX: Final = 1_500
_KEYS: Final = tuple(database_prefix(_DATABASE) + name for name in (b"a", b"b"))
_FILLER_KEY: Final = database_prefix(_DATABASE) + b"filler"
_UNTIL_S: Final = 6.0
# What happens to the old value -> its time to live in milliseconds.
_TTLS_MS: Final = {"deadline": 300, "lease": 1_000, "eviction": 2_000, "renewal": 1_000}
_HANDOFF_S: Final = 0.01  # about as long as a write at level ONE is pending without a fault

_LONG_TTL_MS: Final = 1_000 * TTL_S  # the end of a run waits for any other time to live
_FULL_DATABASE: Final = 14
_FULL: Final = database_prefix(_FULL_DATABASE)
_WITNESSES: Final = database_prefix(13)
_SPARED_NAMES: Final = {EVICT_VOLATILE: (b"protected", b"persistent", b"lock"), EVICT_ANY: (b"protected",)}


class CacheWorkload:
    """Writes at level ONE replace values just when those expire, are renewed or are evicted.

    The writes and the reads that follow them are part of the history, so `kvjepsen.simulator.level_one` checks them.
    """

    def __init__(self, cluster: SimCluster, clients: Clients, seed: int) -> None:
        self._cluster = cluster
        self._clients = clients
        self._rng = random.Random(f"{seed} cache writes")
        self._values = count()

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
        rng, ttl_ms = self._rng, _TTLS_MS[cause]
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
        return await try_write(self._cluster, self._any_node(), put)

    def _any_node(self) -> str:
        return self._rng.choice(self._cluster.first_names)


class EvictionWorkload:
    """Writes and reads keys of several types in a full cache, among keys that must be spared.

    The batch that writes a spared key also writes a witness to a database without a bound. So the check does not depend
    on which writes were acknowledged. That all members evict the same keys follows from their digests.
    """

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed} eviction")
        self._policy = self._rng.choice((EVICT_VOLATILE, EVICT_ANY))

    async def run(self) -> None:
        """Write until the end of the run. The bound is set at a random time, and changes."""
        rng, cluster = self._rng, self._cluster
        settings = [commands.set_setting(eviction_setting_name(_FULL_DATABASE), self._policy)]
        while cluster.time.now < _UNTIL_S:
            await asyncio.sleep(rng.uniform(0.0, 0.15))
            if rng.random() < 0.2:
                settings.append(commands.set_setting(database_bytes_max(_FULL_DATABASE), rng.choice((6_000, 9_000))))
            if settings and await try_write(cluster, rng.choice(cluster.first_names), settings[0]):
                del settings[0]
            writes = self._write_spared_key() if rng.random() < 0.15 else self._write_page() + self._write_page()
            read = steps.Touch((self._any_page(),))  # it also has the batch refused below feature level 9
            await try_write(cluster, rng.choice(cluster.first_names), commands.atomic_batch((), [*writes, read]))

    def _any_page(self) -> bytes:
        return _FULL + b"page%d" % self._rng.randrange(20)

    def _write_page(self) -> list[Step]:
        names, value = (self._any_page(),), bytes(self._rng.randrange(600))
        writes: list[Step] = [
            steps.Replace(names, value, 0),
            steps.Push(names, 0, (value,), 0),
            steps.HashSet(names, (b"field", value), 0),
        ]
        return [self._rng.choice(writes), steps.Expire(names, self._rng.choice((500, _LONG_TTL_MS)), steps.ALWAYS)]

    def _write_spared_key(self) -> list[Step]:
        name = self._rng.choice(_SPARED_NAMES[self._policy])
        names = (_FULL + name,)
        writes: list[Step] = [
            steps.Put((_WITNESSES + name,), b"", 0),
            steps.HashSet(names, (b"owner", b"1"), int(name == b"lock")),
        ]
        if name == b"protected":
            writes.append(steps.Put((PROTECTION_MARKER_PREFIX + names[0],), b"", 0))
        if name != b"persistent":
            writes.append(steps.Expire(names, _LONG_TTL_MS, steps.ALWAYS))
        return writes

    def check(self, machine: Machine) -> None:
        """Raise AssertionError if the final state lacks a spared key, or exceeds its bound."""
        for name in _SPARED_NAMES[self._policy]:
            if machine.get(_WITNESSES + name) is not None and machine.kind_of(_FULL + name) is None:
                raise AssertionError(f"the spared key {name.decode()!r} was evicted")
        if (cache := machine.caches.get(_FULL_DATABASE)) is not None:
            usage = machine.database_usage()[_FULL_DATABASE]
            if usage.size >= usage.bytes_max and len(cache.evictable) != 1:  # the newest key may exceed it
                raise AssertionError(f"a cache exceeds its bound: {usage}")
