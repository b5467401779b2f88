"""Event streams: clients publish numbers and consume them as a group, leaving some unacknowledged.

If the run has a webhook receiver, some streams are delivered to it. The simulator runs this workload too, so it takes
its time from the event loop.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final

from kvjepsen.checking import events
from kvjepsen.programs.receiver import Receiver
from kvjepsen.records import FINAL, History
from kvjepsen.workloads.workload import (
    FINAL_S_MAX,
    READ_S_MAX,
    WRITE_S_MAX,
    Check,
    Worker,
    Workload,
    WorkloadContext,
    make_check,
)
from kvstore import limits
from kvstore.client import AsyncClient, LevelName
from kvstore.client.events import Event
from kvstore.errors import GroupExists, KvError, LocalError

_OPS_PER_STREAM: Final = 400
_GROUP: Final = "workers"
_REPEATED_SHARE: Final = 0.25
_UNACKNOWLEDGED_SHARE: Final = 0.2
_LEVELS: Final[tuple[LevelName, ...]] = ("quorum", "quorum", "quorum", "all")
_POLL_WAIT_S: Final = 0.2
_IDLE_S: Final = 1.0
_EVENTS_PER_POLL_MAX: Final = 5
_DRAIN_S_MAX: Final = 60.0
_CONCURRENT_DRAINS: Final = 8

_WEBHOOK_SHARE: Final = 0.1
_OPS_PER_WEBHOOK_STREAM: Final = 200
# Delivery to a stalled receiver is retried soon, and no event is given up.
_WEBHOOK_TIMEOUT_S: Final = 0.5
_WEBHOOK_DELIVERY_S_MAX: Final = 120.0


class Streams(Workload):
    """Clients publish, consume and read the events of a few streams at a time."""

    name = "events"
    title = "publish events, consume them in a group, and deliver them by webhook"
    active_streams: ClassVar[int] = 2

    def __init__(self, context: WorkloadContext, rate_hz: float, prefix: str = name) -> None:
        super().__init__(context, rate_hz)
        self._key_pool = self._new_pool(prefix, self.active_streams, _OPS_PER_STREAM)
        self._webhook_pool = self._new_pool(f"{prefix}/sent", 1 if context.receiver else 0, _OPS_PER_WEBHOOK_STREAM)
        self._with_group: set[str] = set()  # the streams whose consumer group or webhook is known to exist

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        if self.context.receiver is not None and rng.random() < _WEBHOOK_SHARE:
            key = self._webhook_pool.pick(rng)
            if await self._ensure_webhook(worker.client, key, self.context.receiver):
                await self._publish(worker, key)
            return

        (operation,) = rng.choices((self._publish, self._consume, self._read), (50, 42, 8))
        await operation(worker, self._key_pool.pick(rng))

    async def _publish(self, worker: Worker, key: str) -> None:
        """Publish a new number. Some have an idempotency key, and are then published again at any node."""
        number = next(self._values)
        level = worker.rng.choice(_LEVELS)
        name = f"{self.context.run_id}/{number}" if worker.rng.random() < _REPEATED_SHARE else None

        async def publish(sender: Worker, f: str) -> None:
            fields = {"n": str(number)}
            send = partial(sender.client.publish, key, fields, level=level, idempotency_key=name, timeout_s=WRITE_S_MAX)
            await sender.mutate(f, key, number, send, to_value=str, level=level)

        await publish(worker, "publish")
        if name is not None:
            node = worker.rng.choice(list(self.context.nodes))
            async with self.context.access.client([self.context.nodes[node]]) as client:
                await publish(Worker(self.context, worker.name, node, client, worker.rng), "republish")

    async def _consume(self, worker: Worker, key: str) -> None:
        if await self._ensure_group(worker.client, key):
            idle_s = worker.rng.choice((None, _IDLE_S))  # half of the polls also take over unacknowledged events
            taken = await self._take(worker, key, idle_s, worker.rng.choice((0.0, _POLL_WAIT_S)), WRITE_S_MAX)
            if taken and worker.rng.random() >= _UNACKNOWLEDGED_SHARE:
                await self._acknowledge(worker, key, taken, WRITE_S_MAX)

    async def _read(self, worker: Worker, key: str, level: LevelName = "quorum", timeout_s: float = READ_S_MAX) -> None:
        await worker.query(
            key,
            lambda: worker.client.events(key, after="0", limit=1_000, level=level, timeout_s=timeout_s),
            lambda stored_events: [[event.id, int(event.fields["n"])] for event in stored_events],
            level=level,
        )

    async def _ensure_webhook(self, client: AsyncClient, key: str, receiver: Receiver) -> bool:
        """Create the stream's webhook if it has none. Return whether it has one now."""
        # Imported here, because kvfleet is optional. Without it, no run has a receiver.
        from kvfleet.events.webhooks import Webhook, consumer_group_name, webhooks_table

        if key not in self._with_group:
            webhook = Webhook(
                key, f"{receiver.url}/{key}", tries=limits.WEBHOOK_TRIES_MAX, timeout_s=_WEBHOOK_TIMEOUT_S
            )
            with suppress(KvError, LocalError):
                with suppress(GroupExists):
                    await client.add_group(key, consumer_group_name(key), after="0", timeout_s=WRITE_S_MAX)
                await webhooks_table(client).put(key, webhook)
                self._with_group.add(key)
        return key in self._with_group

    async def _ensure_group(self, client: AsyncClient, key: str) -> bool:
        """Create the stream's consumer group if it has none. Return whether it has one now."""
        if key not in self._with_group:
            with suppress(KvError, LocalError):
                with suppress(GroupExists):
                    await client.add_group(key, _GROUP, after="0", timeout_s=WRITE_S_MAX)
                self._with_group.add(key)
        return key in self._with_group

    async def _take(
        self, worker: Worker, key: str, idle_s: float | None, wait_s: float, timeout_s: float
    ) -> list[str] | None:
        """Consume events and return their ids, or None if the request did not succeed."""
        taken: list[str] = []

        def to_value(delivered: list[Event]) -> Any:
            taken.extend(event.id for event in delivered)  # `mutate` does not return the response
            return [[event.id, int(event.fields["n"]), event.deliveries] for event in delivered]

        await worker.mutate(
            "take",
            key,
            value=None,
            send=lambda: worker.client.consume(
                key, _GROUP, worker.name, limit=_EVENTS_PER_POLL_MAX, idle_s=idle_s, wait_s=wait_s, timeout_s=timeout_s
            ),
            to_value=to_value,
        )
        return taken if worker.succeeded else None

    async def _acknowledge(self, worker: Worker, key: str, ids: list[str], timeout_s: float) -> None:
        await worker.mutate(
            "acknowledge", key, ids, lambda: worker.client.acknowledge(key, _GROUP, ids, timeout_s=timeout_s)
        )

    async def prepare_final_reads(self) -> None:
        """Drain all streams, wait for webhook delivery to finish, and record what the receiver got."""
        now = asyncio.get_running_loop().time
        node = next(iter(self.context.nodes))
        undrained_keys = iter(self._key_pool.keys)  # shared by the tasks, so each stream is drained once
        until = now() + _DRAIN_S_MAX
        async with self.context.access.client([self.context.nodes[node]], timeout_s=FINAL_S_MAX) as client:

            async def drain_streams() -> None:
                worker = Worker(self.context, FINAL, node, client, random.Random(0))
                for key in undrained_keys:
                    await self._consume_remaining_events(worker, key, until)

            await asyncio.gather(*(drain_streams() for _ in range(_CONCURRENT_DRAINS)))

            worker = Worker(self.context, FINAL, node, client, random.Random(0))
            until = now() + _WEBHOOK_DELIVERY_S_MAX
            for key in self._webhook_pool.keys:
                has_webhook = key in self._with_group
                while has_webhook and now() < until and not await _is_delivered(client, key):
                    await asyncio.sleep(_IDLE_S / 4)
                await worker.mutate("receive", key, value=None, send=partial(self._delivered, key), to_value=list)

    async def _consume_remaining_events(self, worker: Worker, key: str, until: float) -> None:
        await self._publish(worker, key)  # consumers then also owe the earlier events of unknown outcome
        while asyncio.get_running_loop().time() < until:
            if not await self._ensure_group(worker.client, key):
                await asyncio.sleep(_IDLE_S)
                continue
            taken = await self._take(worker, key, idle_s=0.0, wait_s=0.0, timeout_s=FINAL_S_MAX)
            if taken is None:
                continue  # the poll has failed
            if not taken:
                return  # the stream is drained
            await self._acknowledge(worker, key, taken, FINAL_S_MAX)

    async def _delivered(self, key: str) -> list[list[Any]]:
        """The id and the number of each event of this stream that the receiver got."""
        assert self.context.receiver is not None
        return [[event_id, int(fields["n"])] for event_id, fields in self.context.receiver.deliveries(f"/{key}")]

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        await self._read(worker, key, level, FINAL_S_MAX)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "published events persist in order, and are redelivered until they are acknowledged"
        return [make_check("events", promise, events.check(history), history)]


async def _is_delivered(client: AsyncClient, key: str) -> bool:
    """Whether the stream's webhook has delivered every event."""
    with suppress(KvError, LocalError):
        (group,) = (await client.stream(key, timeout_s=FINAL_S_MAX))["groups"]
        return (group["lag"], group["pending"]) == (0, 0)
    return False
