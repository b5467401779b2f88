"""Event streams: clients publish numbers and consume them as a group, leaving some unacknowledged.

If the run has a webhook receiver, some streams are delivered to it.
"""

import asyncio
import random
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvfleet import limits
from kvfleet.events.webhooks import Webhook, group_of, webhooks_of
from kvjepsen.checking import events
from kvjepsen.programs.receiver import Receiver
from kvjepsen.records import FINAL, History
from kvjepsen.workloads.workload import (
    FINAL_S_MAX,
    WRITE_S_MAX,
    Arena,
    Check,
    Slots,
    Worker,
    Workload,
    check_of,
)
from kvstore.client import AsyncClient, LevelName
from kvstore.client.events import Event
from kvstore.errors import GroupExists, KvError, LocalError

_SLOTS: Final = 2
_OPS_PER_STREAM: Final = 400
_GROUP: Final = "workers"
_PUBLISHED_SHARE: Final = 0.5
_LEFT_SHARE: Final = 0.1
_IDLE_S: Final = 1.0
_TAKEN_MAX: Final = 5
_EMPTIED_S_MAX: Final = 60.0
_AT_ONCE: Final = 8

_SENT_SHARE: Final = 0.1
_SENT_PER_STREAM: Final = 200
# Delivery to a stalled receiver is retried soon, and no event is given up.
_ANSWER_S_MAX: Final = 0.5
_ALL_SENT_S_MAX: Final = 120.0


class Streams(Workload):
    """Eight clients on two streams at a time, plus one stream that is delivered by webhook."""

    name = "events"
    title = "publish events, share them in a group until they are acknowledged, and have them sent"

    def __init__(self, arena: Arena, rate_hz: float) -> None:
        super().__init__(arena, rate_hz)
        self._slots = Slots(self.name, _SLOTS, _OPS_PER_STREAM)
        self._sent = Slots(f"{self.name}/sent", 1, _SENT_PER_STREAM)
        self._grouped: set[str] = set()
        self._events = 0

    def keys(self) -> Iterable[str]:
        return [*self._slots.keys, *self._sent_keys]

    @property
    def _sent_keys(self) -> list[str]:
        return [] if self.arena.receiver is None else self._sent.keys

    async def work(self, worker: Worker) -> None:
        rng = worker.rng
        if self.arena.receiver is not None and rng.random() < _SENT_SHARE:
            key = self._sent.take(rng)
            if await self._has_webhook(worker.client, key, self.arena.receiver):
                await self._publish(worker, key)
            return
        key = self._slots.take(rng)
        if rng.random() < _PUBLISHED_SHARE:
            await self._publish(worker, key)
        elif await self._has_group(worker.client, key):
            taken = await self._take(worker, key, _IDLE_S if rng.random() < 0.5 else None, WRITE_S_MAX)
            if taken and rng.random() >= _LEFT_SHARE:
                await self._acknowledge(worker, key, taken, WRITE_S_MAX)

    async def _publish(self, worker: Worker, key: str) -> None:
        self._events += 1
        fields = {"n": str(self._events)}
        await worker.change(
            "publish",
            key,
            self._events,
            lambda: worker.client.publish(key, fields, timeout_s=WRITE_S_MAX),
            lambda event_id: event_id,
        )

    async def _has_webhook(self, client: AsyncClient, key: str, receiver: Receiver) -> bool:
        if key not in self._grouped:
            webhook = Webhook(key, f"{receiver.url}/{key}", tries=limits.WEBHOOK_TRIES_MAX, timeout_s=_ANSWER_S_MAX)
            with suppress(KvError, LocalError):
                with suppress(GroupExists):
                    await client.add_group(key, group_of(key), after="0", timeout_s=WRITE_S_MAX)
                await webhooks_of(client).put(key, webhook)
                self._grouped.add(key)
        return key in self._grouped

    async def _has_group(self, client: AsyncClient, key: str) -> bool:
        if key not in self._grouped:
            with suppress(KvError, LocalError):
                with suppress(GroupExists):
                    await client.add_group(key, _GROUP, after="0", timeout_s=WRITE_S_MAX)
                self._grouped.add(key)
        return key in self._grouped

    async def _take(self, worker: Worker, key: str, idle_s: float | None, timeout_s: float) -> list[str] | None:
        """Consume events and return their ids, or None if the request did not succeed."""
        taken: list[str] = []

        def show(given: list[Event]) -> Any:
            taken.extend(event.id for event in given)
            return [[event.id, int(event.fields["n"]), event.deliveries] for event in given]

        await worker.change(
            "take",
            key,
            None,
            lambda: worker.client.consume(
                key, _GROUP, worker.name, limit=_TAKEN_MAX, idle_s=idle_s, timeout_s=timeout_s
            ),
            show,
        )
        return taken if worker.served else None

    async def _acknowledge(self, worker: Worker, key: str, ids: list[str], timeout_s: float) -> None:
        await worker.change(
            "acknowledge", key, ids, lambda: worker.client.acknowledge(key, _GROUP, ids, timeout_s=timeout_s)
        )

    async def settle(self) -> None:
        """Drain all streams, wait for webhook delivery to finish, and record what the receiver got."""
        node, left = next(iter(self.arena.nodes)), iter(self._slots.keys)
        until = time.monotonic() + _EMPTIED_S_MAX
        async with self.arena.access.client([self.arena.nodes[node]], timeout_s=FINAL_S_MAX) as client:

            async def some() -> None:
                worker = Worker(self.arena, FINAL, node, client, random.Random(0))
                for key in left:
                    await self._empty(worker, key, until)

            await asyncio.gather(*(some() for _ in range(_AT_ONCE)))
            worker = Worker(self.arena, FINAL, node, client, random.Random(0))
            until = time.monotonic() + _ALL_SENT_S_MAX
            for key in self._sent_keys:
                while key in self._grouped and time.monotonic() < until and not await _is_sent(client, key):
                    await asyncio.sleep(_IDLE_S / 4)
                await worker.change("receive", key, None, partial(self._delivered, key), list)

    async def _empty(self, worker: Worker, key: str, until: float) -> None:
        taken = None
        while taken != [] and time.monotonic() < until:
            if not await self._has_group(worker.client, key):
                await asyncio.sleep(_IDLE_S)
                continue
            taken = await self._take(worker, key, 0.0, FINAL_S_MAX)
            if taken:
                await self._acknowledge(worker, key, taken, FINAL_S_MAX)

    async def _delivered(self, key: str) -> list[list[Any]]:
        assert self.arena.receiver is not None
        return [[event_id, int(fields["n"])] for event_id, fields in self.arena.receiver.deliveries(f"/{key}")]

    async def final_read(self, worker: Worker, key: str, level: LevelName, floor: int | None) -> None:
        await worker.query(
            key,
            lambda: worker.client.events(key, after="0", limit=1_000, level=level, timeout_s=FINAL_S_MAX),
            lambda found: [[event.id, int(event.fields["n"])] for event in found],
            level=level,
        )

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "what was published stays in its order, and is given to consumers until it is acknowledged"
        return [check_of("events", promise, events.check(history), history)]


async def _is_sent(client: AsyncClient, key: str) -> bool:
    """Whether the stream's webhook has delivered every event."""
    with suppress(KvError, LocalError):
        (group,) = (await client.stream(key, timeout_s=FINAL_S_MAX))["groups"]
        return (group["lag"], group["pending"]) == (0, 0)
    return False
