"""A full cache stays within its bound, and keeps the keys that its policy spares."""

import asyncio
import random
from collections.abc import Mapping
from typing import Final

from kvjepsen.checking.redis.commands import TTL_S
from kvjepsen.simulator.workloads.base import FinalLog, SimWorkload
from kvjepsen.simulator.workloads.requests import try_write
from kvstore.model import commands, steps
from kvstore.model.primitives import database_prefix
from kvstore.model.settings import EVICT_ANY, EVICT_VOLATILE, database_bytes_max, eviction_setting_name
from kvstore.model.steps import Step
from kvstore.state.lifetimes.protected_prefixes import PROTECTION_MARKER_PREFIX
from kvstore.state.machine import Machine
from kvstore.testing import SimCluster

_UNTIL_S: Final = 6.0
_LONG_TTL_MS: Final = 1_000 * TTL_S  # the end of a run waits for any other time to live
_FULL_DATABASE: Final = 14
_FULL: Final = database_prefix(_FULL_DATABASE)
_MARKERS: Final = database_prefix(13)
_SPARED_NAMES: Final = {EVICT_VOLATILE: (b"protected", b"persistent", b"lock"), EVICT_ANY: (b"protected",)}


class EvictionWorkload(SimWorkload):
    """Writes and reads keys of several types in a full cache, among keys that must be spared.

    The batch that writes a spared key also writes a marker to a database without a bound. So the check does not depend
    on which writes were acknowledged. That all members evict the same keys follows from their digests.
    """

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed} eviction")
        self._policy = self._rng.choice((EVICT_VOLATILE, EVICT_ANY))
        self._evicted = 0

    async def run(self) -> None:
        """Write until the end of the run. The bound is set at a random time, and changes."""
        rng = self._rng
        cluster = self._cluster
        settings = [commands.set_setting(eviction_setting_name(_FULL_DATABASE), self._policy)]

        while cluster.time.now < _UNTIL_S:
            await asyncio.sleep(rng.uniform(0.0, 0.15))
            if rng.random() < 0.2:
                settings.append(commands.set_setting(database_bytes_max(_FULL_DATABASE), rng.choice((6_000, 9_000))))
            if settings and await try_write(cluster, rng.choice(cluster.endpoints), settings[0]):
                del settings[0]

            writes = self._write_spared_key() if rng.random() < 0.15 else self._write_page() + self._write_page()
            read = steps.Touch((self._any_page(),))  # it also has the batch refused below feature level 9
            await try_write(cluster, rng.choice(cluster.endpoints), commands.atomic_batch((), [*writes, read]))

    def _any_page(self) -> bytes:
        return _FULL + b"page%d" % self._rng.randrange(20)

    def _write_page(self) -> list[Step]:
        names = (self._any_page(),)
        value = bytes(self._rng.randrange(600))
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
            steps.Put((_MARKERS + name,), b"", 0),
            steps.HashSet(names, (b"owner", b"1"), int(name == b"lock")),
        ]
        if name == b"protected":
            writes.append(steps.Put((PROTECTION_MARKER_PREFIX + names[0],), b"", 0))
        if name != b"persistent":
            writes.append(steps.Expire(names, _LONG_TTL_MS, steps.ALWAYS))
        return writes

    def check_log(self, log: FinalLog) -> None:
        self._evicted = log.replay.machine.deadlines.evicted_total
        self.check(log.replay.machine)

    def counts(self) -> Mapping[str, int]:
        return {"evicted": self._evicted}

    def check(self, machine: Machine) -> None:
        """Raise AssertionError if the final state lacks a spared key, or exceeds its bound."""
        for name in _SPARED_NAMES[self._policy]:
            if machine.get(_MARKERS + name) is not None and machine.kind_of(_FULL + name) is None:
                raise AssertionError(f"the spared key {name.decode()!r} was evicted")

        if (cache := machine.contents.caches.get(_FULL_DATABASE)) is not None:
            usage = machine.database_usage()[_FULL_DATABASE]
            if usage.size >= usage.bytes_max and len(cache.evictable) != 1:  # the newest key may exceed it
                raise AssertionError(f"a cache exceeds its bound: {usage}")
