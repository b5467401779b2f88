"""Times to live in a cluster below feature level 7, which has neither atomic batches nor deadlines.

Each key gets a lease, which is granted before the transaction that puts the key. A lease whose key has left it ends in
its own time. So that a key which is written again and again does not pile them up, its previous lease is revoked.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.redis.batching import Batcher


class KeyLeases:
    """The leases that this node has granted to keys; it remembers a bounded number of them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, batcher: Batcher, has_keys: Callable[[int], bool]) -> None:
        self._loop = loop
        self._batcher = batcher
        self._has_keys = has_keys
        self._of_key: dict[bytes, int] = {}
        self._unneeded: list[int] = []
        self._revoking: asyncio.Task[None] | None = None

    async def grant(self, ttls_ms: Mapping[bytes, int]) -> dict[bytes, int]:
        """A new lease for each key. Raises KvError."""
        if not ttls_ms:
            return {}
        grants = (commands.grant(max(ttl_ms, limits.LEASE_TTL_MS_MIN)) for ttl_ms in ttls_ms.values())
        results = await self._batcher.written(Level.QUORUM, [self._batcher.checked(Level.QUORUM, op) for op in grants])
        leases = {key: each.revision for key, each in zip(ttls_ms, results, strict=True) if isinstance(each, OpResult)}
        for result in results:
            if isinstance(result, KvError):
                self.discard(leases.values())
                result.outcome = "not_applied"  # of the put, whatever became of the grant
                raise result
        return leases

    def attached(self, leases: Mapping[bytes, int]) -> None:
        """The keys were put with these leases."""
        self.discard([self._of_key.pop(key) for key in leases if key in self._of_key])
        self._of_key.update(leases)
        while len(self._of_key) > limits.REDIS_LEASES_KEPT_MAX:
            del self._of_key[next(iter(self._of_key))]

    def discard(self, leases: Iterable[int]) -> None:
        """Revoke these leases in the background, unless they have keys. No put with them may be in flight."""
        if len(self._unneeded) < limits.REDIS_LEASES_KEPT_MAX:
            self._unneeded += leases
        if self._unneeded and self._revoking is None:
            self._revoking = self._loop.create_task(self._revoke())

    async def _revoke(self) -> None:
        try:
            while self._unneeded:
                some = self._unneeded[: limits.REDIS_RUN_COMMANDS_MAX]
                del self._unneeded[: len(some)]
                with suppress(KvError):
                    await self._batcher.freshened(Level.QUORUM)
                    revokes = (commands.revoke(lease) for lease in some if not self._has_keys(lease))
                    if ops := [self._batcher.checked(Level.QUORUM, op) for op in revokes]:
                        await self._batcher.written(Level.QUORUM, ops)
        finally:
            self._revoking = None
