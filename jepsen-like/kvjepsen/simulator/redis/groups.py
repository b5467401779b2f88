"""A stream with a consumer group, whose clients block in reads, and close, reset or vanish.

1. An event whose XADD was acknowledged is in the stream under the id that was returned. A refused one is not there.
2. No event is delivered as a new event twice.
3. After the faults, a last consumer takes what is pending or undelivered. Every event has then reached some consumer.
4. A reader that follows the stream with XREAD, at any node, sees every event in order.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Connection, Failure, Reply
from kvjepsen.simulator.redis.workload import Workload

_STREAM: Final = b"c:events"
_GROUP: Final = "workers"
_CREATE_GROUP: Final = ("XGROUP", "CREATE", _STREAM, _GROUP, 0, "MKSTREAM")
_ALL: Final = 1_000

Event = tuple[bytes, bytes]
"""The id, and the value of the only field."""


def _events(entries: Reply) -> list[Event]:
    return [(event_id, fields[1]) for event_id, fields in entries]


def events_read(reply: Reply) -> list[Event]:
    """The events in the reply of XREAD or XREADGROUP on one stream."""
    return [] if reply is None or isinstance(reply, Failure) else _events(reply[0][1])


class GroupsWorkload(Workload):
    """One producer, two consumers and one reader."""

    EXPECTED_ERRORS = ("NOGROUP", "BUSYGROUP")

    def prepare(self) -> None:
        self._replies: dict[bytes, Reply] = {}
        self._delivered_as_new: set[Event] = set()
        self._received: set[Event] = set()
        self._followed: list[Event] = []

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._consume(), self._consume(), self._follow())

    async def _produce(self) -> None:
        while self.active:
            await self.pause(0.45)
            connection = await self.connect()
            value = b"event.%d" % len(self._replies)
            reply = await connection.call("XADD", _STREAM, "*", "value", value)
            self._replies[value] = reply
            self.counts["events"] += not isinstance(reply, Failure)
            connection.close()

    async def _consume(self) -> None:
        while self.active:
            connection = await self.connect()
            while connection.open and self.active and await self._read_and_acknowledge(connection):
                pass
            self.leave(connection)
            await self.pause(0.3)

    async def _read_and_acknowledge(self, connection: Connection) -> bool:
        """Returns whether the consumer goes on."""
        if self.rng.random() < 0.1:
            claimed = await connection.call("XAUTOCLAIM", _STREAM, _GROUP, connection.name, 300, 0)
            self._received.update(() if isinstance(claimed, Failure) else _events(claimed[1]))

        options = ("COUNT", 2, "BLOCK", self.rng.choice((0, 0, 300)))
        connection.send(("XREADGROUP", "GROUP", _GROUP, connection.name, *options, "STREAMS", _STREAM, ">"))
        reply = await connection.read(self.rng.choice((0.003, 0.5, 1.5, 1.5)))
        if isinstance(reply, Failure):
            if reply.code == "NOGROUP":
                await connection.call(*_CREATE_GROUP)
            return False

        events = self._record_new(reply)
        if events and self.rng.random() < 0.7:
            await connection.call("XACK", _STREAM, _GROUP, *(event_id for event_id, _ in events))
        return True

    def _record_new(self, reply: Reply) -> list[Event]:
        events = events_read(reply)
        if twice := self._delivered_as_new.intersection(events):
            raise Violation(f"an event was delivered twice as a new one: {min(twice)}")
        self._delivered_as_new.update(events)
        self._received.update(events)
        return events

    async def _follow(self) -> None:
        while self.active:
            connection = await self.connect()
            after = self._followed[-1][0] if self._followed else 0
            connection.send(("XREAD", "BLOCK", 0, "STREAMS", _STREAM, after))
            self._followed += events_read(await connection.read(1.0))
            self.leave(connection)
            await self.pause(0.3)

    async def finish(self, voters: Sequence[str]) -> None:
        _, stored, new, claimed = await self.insist(
            voters,
            _CREATE_GROUP,
            ("XRANGE", _STREAM, "-", "+"),
            ("XREADGROUP", "GROUP", _GROUP, "last", "STREAMS", _STREAM, ">"),
            ("XAUTOCLAIM", _STREAM, _GROUP, "last", 0, 0, "COUNT", _ALL),
        )
        events = _events(stored)
        self._record_new(new)
        self._received.update(_events(claimed[1]))

        self._check_replies(events)
        if lost := set(events) - self._received:
            raise Violation(f"an event was lost: no consumer received {min(lost)}")
        if self._followed != events[: len(self._followed)]:
            raise Violation(f"a reader saw the events {self._followed}, but the stream has {events}")

    def _check_replies(self, events: list[Event]) -> None:
        for value, reply in self._replies.items():
            ids = [event_id for event_id, stored in events if stored == value]
            if isinstance(reply, Failure):
                copies_max = 0 if reply.outcome == "not_applied" else 1
                if len(ids) > copies_max:
                    raise Violation(f"an event is stored as {ids} after the reply {reply}")
            elif ids != [reply]:
                raise Violation(f"an acknowledged event was lost: {value!r} got the id {reply!r}, and has {ids}")
