"""Events in a simulated run: clients that append to one stream, and consumers of one group that share it.

1. An event whose append was acknowledged is in the committed stream exactly once, under the id that was returned. One
   that was refused is not there; one with an unknown outcome is there at most once, however often it was sent under its
   idempotency key.
2. An event's id is above every id that any client had seen when the append of that event began.
3. A read at QUORUM shows the stream from its beginning without a gap, including every event that was known when the
   read began.
4. No event is delivered as a new event to two consumers.
5. At the end, a final consumer takes all pending and undelivered events. Every event must then have been delivered to
   some consumer, so no event is lost between its delivery and its acknowledgement.

If the cluster loses committed entries (see `checks`), requests from before the loss are not compared with later ones.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import APPEND, CONSUME, Operation
from kvstore.errors import CannotConnect, ConnectionLost, KvError, StreamNotFound
from kvstore.model import stream_actions
from kvstore.model.commands import Op, consume, stream
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.model.streams import FIRST_ID, Event, EventId, pack_fields, show_id, unpack_delivered
from kvstore.node import queries
from kvstore.node.datatypes.streams import deliver_next_events
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode

STREAM: Final = b"events"
GROUP: Final = b"group"
_EVENTS_MAX: Final = 100_000
_GRACE_S: Final = 0.5
_POLL_WAIT_S: Final = 0.2
_FINAL_TIMEOUT_S: Final = 5.0
_FINAL_CONSUMER: Final = b"last"
_FINAL_TURNS_MAX: Final = 100


class StreamCall:
    """One stream operation, as the trace shows it.

    When it began, `floor` was the highest id that any client had seen, and the log had lost entries `losses` times.
    """

    __slots__ = ("event", "floor", "kind", "losses", "node", "outcome", "revision", "value")

    def __init__(self, kind: str, value: bytes, node: str, floor: EventId, losses: int) -> None:
        self.kind = kind
        self.value = value
        self.node = node
        self.floor = floor
        self.losses = losses
        self.outcome = "unknown"
        self.event: EventId = FIRST_ID
        self.revision = 0

    def __str__(self) -> str:
        name = self.value.rstrip(b"x").decode()
        return f"{self.kind} {name} at {self.node}: {self.outcome}, {show_id(self.event)}, floor {show_id(self.floor)}"


class StreamWorkload:
    """The simulated clients that append to and consume one event stream, and the checks of their results."""

    def __init__(self, cluster: SimCluster, nodes: tuple[str, ...]) -> None:
        self._cluster = cluster
        self._nodes = nodes
        self._floor: EventId = FIRST_ID  # the highest id that any client has seen
        self._losses = 0  # how often the log has lost entries
        self._appended: list[StreamCall] = []
        self._reads: list[tuple[StreamCall, list[bytes]]] = []  # each with the values that it showed
        self._first_deliveries: Counter[bytes] = Counter()  # how often each value was delivered as new
        self._seen: set[bytes] = set()  # the values that any consumer has received
        self.acknowledged = 0

    def on_log_loss(self) -> None:
        """Forget the earlier operations, because the cluster has lost committed entries."""
        self._losses += 1
        self._floor = FIRST_ID
        self._appended.clear()
        self._reads.clear()
        self._first_deliveries.clear()

    def _predates_loss(self, call: StreamCall) -> bool:
        """Whether the log has lost entries since `call` began."""
        return call.losses != self._losses

    async def operate(self, operation: Operation, value: bytes, consumer: bytes) -> StreamCall:
        """Run one operation and return its record."""
        call = StreamCall(operation.kind, value, operation.node, self._floor, self._losses)
        if operation.kind == APPEND:
            self._appended.append(call)
            await self._append(operation, call)
        elif operation.kind == CONSUME:
            await self._consume(operation, call, consumer)
        else:
            await self._read(operation, call)
        return call

    async def _append(self, operation: Operation, call: StreamCall) -> None:
        op = stream(
            STREAM,
            stream_actions.Add(id=b"", event=pack_fields([b"v", call.value]), trim=None, must_exist=0),
            idempotency_token=call.value[:16],  # a value's start is unique
        )
        level = Level(operation.level)

        may_be_applied = False
        for name in (operation.node, operation.repeat_at):
            if name is None:
                continue
            outcome, result = await self._send(
                name,
                lambda node: _write(node, op, level=level, timeout_s=operation.timeout_s),
                operation.timeout_s,
            )
            if outcome == "ok":
                event_id = result.detail
                # If entries were lost meanwhile, the idempotency key may be lost with the first attempt.
                differs = call.outcome == "ok" and call.event != event_id
                if differs and not Excuse.ROLLBACK.covers(self._predates_loss(call)):
                    raise Violation(f"the id {show_id(event_id)} for a repetition of {call}")
                call.outcome = "ok"
                call.event = event_id
                self._observe_id(call, event_id)
            may_be_applied = may_be_applied or outcome != "not_applied"

        if call.outcome != "ok":
            call.outcome = "unknown" if may_be_applied else "not_applied"
        elif not self._predates_loss(call):
            self.acknowledged += 1
            if call.event <= call.floor:
                raise Violation(f"an id that is not above what was known: {call}")

    async def _consume(self, operation: Operation, call: StreamCall, consumer: bytes) -> None:
        def poll(node: SimNode) -> Any:
            return deliver_next_events(
                node, [STREAM], GROUP, consumer, count=3, wait_s=_POLL_WAIT_S, timeout_s=operation.timeout_s
            )

        call.outcome, delivered = await self._send(operation.node, poll, operation.timeout_s + _POLL_WAIT_S)
        if call.outcome != "ok" or not delivered:
            return

        events: list[Event] = [event for event in delivered[STREAM].events if isinstance(event, Event)]
        call.event = events[-1].id
        for value in self._values(events):
            self._seen.add(value)
            if not self._predates_loss(call):
                self._first_deliveries[value] += 1
                if self._first_deliveries[value] > 1:
                    raise Violation(f"an event was delivered as new twice: {value!r}, {call}")

        leaves_pending = operation.condition is not None  # the plan's way to mark a consumer that never acknowledges
        if not leaves_pending:
            await self._acknowledge(operation.node, events, operation.timeout_s)

    async def _acknowledge(self, name: str, events: Iterable[Any], timeout_s: float) -> None:
        """Acknowledge `events`, each an Event or only its id, at the node `name`."""
        ids = tuple(event.id if isinstance(event, Event) else event for event in events)
        op = stream(STREAM, stream_actions.Ack(GROUP, ids))
        await self._send(name, lambda node: _write(node, op, level=Level.QUORUM, timeout_s=timeout_s), timeout_s)

    async def _read(self, operation: Operation, call: StreamCall) -> None:
        call.outcome, events = await self._send(
            operation.node,
            lambda node: node.view(queries.stream(STREAM, _all_events), timeout_s=operation.timeout_s),
            operation.timeout_s,
        )
        if call.outcome == "ok" and not self._predates_loss(call):
            self._reads.append((call, self._values(events)))
            if events:
                call.event = events[-1].id
                self._observe_id(call, call.event)
            if call.event < call.floor:
                raise Violation(f"a stale read of the stream: {call}")

    async def _send(self, name: str, request: Callable[[SimNode], Any], timeout_s: float) -> tuple[str, Any]:
        """Return the outcome of `request`, and its result or None. Creates the stream and group if they are missing."""
        try:
            return "ok", await asyncio.wait_for(self._cluster.request(name, request), timeout_s + _GRACE_S)
        except StreamNotFound:
            await self._create_group(name)
            return "not_applied", None
        except KvError as error:
            return error.outcome or "not_applied", None
        except CannotConnect:
            return "not_applied", None
        except ConnectionLost, TimeoutError:
            return "unknown", None

    async def _create_group(self, name: str) -> None:
        op = stream(STREAM, stream_actions.CreateGroup(GROUP, FIRST_ID, read=-1, create_stream=1))
        try:
            call = self._cluster.request(name, lambda node: _write(node, op, level=Level.QUORUM, timeout_s=1.0))
            await asyncio.wait_for(call, 1.0 + _GRACE_S)
        except KvError, CannotConnect, ConnectionLost, TimeoutError:
            return  # the next request that misses the group tries again

    def _observe_id(self, call: StreamCall, event: EventId) -> None:
        if not self._predates_loss(call):
            self._floor = max(self._floor, event)

    @staticmethod
    def _values(events: Iterable[Event]) -> list[bytes]:
        return [event.fields[1] for event in events]  # the fields are the name "v" and its value

    # -- the end

    async def drain(self, voters: tuple[str, ...]) -> None:
        """Consume all remaining events at each voter in turn, and check the stream. Raises Violation."""
        if not self._appended and not self._seen and not self._reads:
            return

        turn = 0
        while True:
            name = voters[turn % len(voters)]
            turn += 1

            outcome, remaining = await self._take_remaining(name)
            self._seen.update(self._values(event for event in remaining if isinstance(event, Event)))
            if remaining:
                await self._acknowledge(name, remaining, _FINAL_TIMEOUT_S)
            elif outcome == "ok":
                read_outcome, final_state = await self._send(name, _read_finally, _FINAL_TIMEOUT_S)
                if read_outcome == "ok":
                    events, has_pending = final_state
                    self._check(events, has_pending)
                    return
            elif turn > _FINAL_TURNS_MAX:
                raise Violation(f"the stream cannot be read to its end: {outcome}")

    async def _take_remaining(self, name: str) -> tuple[str, list[Any]]:
        """Claim pending events, and then poll for undelivered ones. Return the poll's outcome, and all the events."""
        claim = stream_actions.ClaimIdle(
            GROUP, _FINAL_CONSUMER, idle_ms=0, start=FIRST_ID, count=100, ids_only=0, bytes_max=100_000
        )
        outcome, result = await self._send(name, partial(_write_at_quorum, op=consume(STREAM, claim)), _FINAL_TIMEOUT_S)
        events = list(unpack_delivered(result.detail).events) if outcome == "ok" else []

        def poll(node: SimNode) -> Any:
            return deliver_next_events(
                node, [STREAM], GROUP, _FINAL_CONSUMER, count=100, wait_s=None, timeout_s=_FINAL_TIMEOUT_S
            )

        outcome, delivered = await self._send(name, poll, _FINAL_TIMEOUT_S)
        if outcome == "ok" and delivered:
            events += delivered[STREAM].events
        return outcome, events

    def _check(self, events: list[Event], has_pending: bool) -> None:
        """Check all operations against a last read of the stream."""
        ids_by_value = {value: event.id for value, event in zip(self._values(events), events, strict=True)}
        if len(ids_by_value) != len(events):
            raise Violation("an event is in the stream twice")

        for call in self._appended:
            if self._predates_loss(call):
                continue
            if call.outcome == "ok" and ids_by_value.get(call.value) != call.event:
                raise Violation(f"an acknowledged event was lost: {call}")
            if call.outcome == "not_applied" and call.value in ids_by_value:
                raise Violation(f"an event that was refused was appended: {call}")

        values = list(ids_by_value)
        for call, read_values in self._reads:
            if read_values != values[: len(read_values)]:
                raise Violation(f"a read of a state that the stream never had: {call}")

        if missing := ids_by_value.keys() - self._seen:
            raise Violation(f"events that were never delivered: {sorted(missing)[:5]}")
        if has_pending:
            raise Violation("events are pending that were acknowledged")


def _write_at_quorum(node: SimNode, op: Op) -> Any:
    return _write(node, op, level=Level.QUORUM, timeout_s=_FINAL_TIMEOUT_S)


def _read_finally(node: SimNode) -> Any:
    def read(state: Any) -> tuple[list[Event], bool]:
        has_pending = state is not None and any(group.pending for group in state.groups.values())
        return _all_events(state), has_pending

    return node.view(queries.stream(STREAM, read), timeout_s=_FINAL_TIMEOUT_S)


def _all_events(stream_state: Any) -> list[Event]:
    return [] if stream_state is None else stream_state.range(limit=_EVENTS_MAX, bytes_max=1 << 30)


async def _write(node: SimNode, op: Op, *, level: Level, timeout_s: float) -> OpResult:
    return (await node.write(op, level=level, timeout_s=timeout_s)).result
