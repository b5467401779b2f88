"""Claims: a queue across nodes for keys that a command keeps losing conflicts on, so that no node's clients starve.

A command that reads and writes is computed at its node and compared at the leader, so a distant node loses to a near
one, and a slow script to a fast one. After a few losses it publishes a claim on its keys through the log. Every node
then holds back its own commands on those keys, until the claim is released or no longer renewed. Claims are served in
the order of the log.

Claims are advisory and no replicated state: guards alone make a write correct. A plain SET, and the writes of other
protocols, do not wait for them.
"""

import asyncio
import secrets
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from kvstore.errors import KvError
from kvstore.model.steps import Publish
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.node.store import NodeStore
from kvstore.util.request_context import detach_from_client
from kvstore.util.tasks import Tasks

# A claim ends after this time, unless it is renewed.
REDIS_CLAIM_S: Final = 1.0
REDIS_CLAIMED_KEYS_MAX: Final = 128

CHANNEL: Final = b"__keyspace@claims"
"""Clients cannot publish to it. A message is (id, keys); without keys it releases the claim."""

_decode: Final = msgspec.msgpack.Decoder(tuple[int, frozenset[bytes]]).decode


class _Entry(NamedTuple):
    keys: frozenset[bytes]
    ended: asyncio.Future[None]
    timer: asyncio.TimerHandle


class _OwnClaim(NamedTuple):
    keys: list[bytes]
    released: asyncio.Event


class Claims:
    """The claims of all nodes, as this one has applied them."""

    def __init__(self, store: NodeStore, loop: asyncio.AbstractEventLoop, atomic_batches: AtomicBatchWriter) -> None:
        self._loop = loop
        self._atomic_batches = atomic_batches
        self._entries: dict[int, _Entry] = {}
        self._own: dict[int, _OwnClaim] = {}
        self._tasks = Tasks("claims", loop)
        store.on_collections_changed(self._on_applied)

    def __len__(self) -> int:
        return len(self._entries)

    def _on_applied(self, _filled: Iterable[bytes] | None, published: Sequence[tuple[bytes, bytes]]) -> None:
        for channel, message in published:
            if channel == CHANNEL:
                with suppress(msgspec.MsgspecError):
                    self._record(*_decode(message))

    def _record(self, claim: int, keys: frozenset[bytes] = frozenset()) -> None:
        """Add or renew a claim. Without `keys`, end it."""
        entry = self._entries.get(claim)
        if entry is not None:
            entry.timer.cancel()

        if keys:
            timer = self._loop.call_later(REDIS_CLAIM_S, self._record, claim)
            self._entries[claim] = _Entry(keys, self._loop.create_future() if entry is None else entry.ended, timer)
        elif entry is not None:
            self._entries.pop(claim).ended.set_result(None)

    def ahead(self, keys: Collection[bytes], own: int | None) -> list[asyncio.Future[None]]:
        """The ends of the claims on any of `keys` that precede `own`; all of them for a command without a claim."""
        ends = []
        for claim, entry in self._entries.items():
            if claim == own:
                break
            if any(key in keys for key in entry.keys):
                ends.append(entry.ended)
        return ends

    def open(self) -> int:
        """The id of a new claim without keys, which is renewed until `release`."""
        own = secrets.randbits(62)
        self._own[own] = _OwnClaim([], asyncio.Event())
        self._tasks.start(self._renew(own))
        return own

    async def add(self, own: int, keys: Iterable[bytes]) -> None:
        """Add keys to a claim. If publishing fails, the next renewal makes up for it."""
        claimed = self._own[own].keys
        wanted = list(dict.fromkeys((*claimed, *keys)))[:REDIS_CLAIMED_KEYS_MAX]
        if wanted != claimed:
            claimed[:] = wanted
            await self._publish(own, claimed)

    def release(self, own: int) -> None:
        """End a claim, in the background."""
        self._own[own].released.set()

    async def _renew(self, own: int) -> None:
        detach_from_client()
        keys, released = self._own[own]
        while not released.is_set():
            try:
                await asyncio.wait_for(released.wait(), REDIS_CLAIM_S / 3)
            except TimeoutError:
                await self._publish(own, keys)
        del self._own[own]
        await self._publish(own, [])

    async def _publish(self, claim: int, keys: list[bytes]) -> None:
        step = Publish((CHANNEL,), msgspec.msgpack.encode((claim, keys)))
        with suppress(KvError):
            await self._atomic_batches.write(
                (), [step], auth_revision=self._atomic_batches.auth_revision, timeout_s=REDIS_CLAIM_S
            )
