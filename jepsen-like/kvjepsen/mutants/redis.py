"""Mutants of the Redis protocol that the simulator's Redis clients must detect."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvjepsen.mutants import Patch
from kvstore.node.datatypes.blocking import uninterrupted
from kvstore.node.datatypes.streams import deliver_next_events
from kvstore.redis.commands import groups
from kvstore.redis.connections.handouts import Deliveries
from kvstore.redis.transactions.view import View
from kvstore.state.datatypes.collection_store import Collections


def stale_listing() -> Patch:
    """KEYS and SCAN in a transaction or script that writes list what the node has applied, which may be behind."""
    original = View.names

    def unnoticed(self: View, prefix: bytes, after: bytes | None = None) -> Iterator[bytes]:
        maybe_stale = self.maybe_stale
        listed = list(original(self, prefix, after))
        self.maybe_stale = maybe_stale
        return iter(listed)

    return mock.patch.object(View, "names", unnoticed)


def closed_consumer_waits() -> Patch:
    """XREADGROUP keeps waiting after its client has left, and takes the next event."""

    def deliver(*arguments: Any, **options: Any) -> Any:
        return deliver_next_events(*arguments, **{**options, "interruptible": uninterrupted})

    return mock.patch.object(groups, "deliver_next_events", deliver)


def pop_unacknowledged() -> Patch:
    """A pop becomes final although the client's machine has not acknowledged the reply."""
    init = Deliveries.__init__

    def without_acknowledgements(self: Deliveries, handouts: Any, loop: Any, output: Any, tcp: Any) -> None:
        blind: Any = SimpleNamespace(unacknowledged_bytes=lambda: 0, take_error=tcp.take_error)
        init(self, handouts, loop, output, blind)

    return mock.patch.object(Deliveries, "__init__", without_acknowledgements)


def requeued_without_deadline() -> Patch:
    """A popped element that is put back recreates its collection without the deadline."""
    return mock.patch.object(Collections, "leave_deadline_to_handouts")


REDIS_MUTANTS = {
    "stale-listing": stale_listing,
    "closed-consumer-waits": closed_consumer_waits,
    "pop-unacknowledged": pop_unacknowledged,
    "requeued-without-deadline": requeued_without_deadline,
}
