"""The protocol trace: a ring of the newest consensus events, served as JSON lines at `GET /debug/trace`.

Events are rare (elections, votes, members, snapshots, stalls) and contain no keys or values. They are also counted by
kind, so the metrics and the trace have the same source.
"""

import json
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol

import structlog

from kvstore.limits import TRACE_EVENTS_MAX

protocol_log = structlog.get_logger("kvstore.protocol")


class Trace(Protocol):
    """A callback that records a protocol event."""

    def __call__(self, event: str, **details: Any) -> None:
        """See ProtocolTrace.note."""


class _Event(NamedTuple):
    seq: int
    wall_ms: int
    name: str
    details: dict[str, Any]


class ProtocolTrace:
    """Bounded: the newest TRACE_EVENTS_MAX events, numbered from 1, so that a reader sees what it has missed."""

    def __init__(self, node: str, wall_ms: Callable[[], int]) -> None:
        self._node = node
        self._wall_ms = wall_ms
        self._events: deque[_Event] = deque(maxlen=TRACE_EVENTS_MAX)
        self._seq = 0
        self.counts: Counter[str] = Counter()
        """The number of events, by kind."""
        self.reasons: Counter[str] = Counter()
        """The number of ended leaderships, by reason."""
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []
        """Each is called with every new event and its details."""

    def __len__(self) -> int:
        return len(self._events)

    def note(self, event: str, **details: Any) -> None:
        """Record `event`. `details` has small JSON values: names and numbers, no keys."""
        self._seq += 1
        self._events.append(_Event(self._seq, self._wall_ms(), event, details))
        self.counts[event] += 1
        if event == "leadership_ended":
            self.reasons[details["reason"]] += 1

        protocol_log.debug(event, **details)
        for listener in self.listeners:
            listener(event, details)

    def lines(self, since: int, limit: int) -> bytes:
        """Up to `limit` events from number `since` on, as JSON lines."""
        selected = [event for event in self._events if event.seq >= since][:limit]
        return b"".join(map(self._line, selected))

    def _line(self, event: _Event) -> bytes:
        time = datetime.fromtimestamp(event.wall_ms / 1000, UTC).isoformat(timespec="milliseconds")
        record = {"seq": event.seq, "time": time, "node": self._node, "event": event.name, **event.details}
        return json.dumps(record).encode() + b"\n"


def untraced(event: str, **details: Any) -> None:
    """Discard the event."""
