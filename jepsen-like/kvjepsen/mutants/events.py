"""Mutants that disable rules of streams (`kvstore.state.datatypes.stream_store`).

The consumers in a simulated run must detect them.
"""

from contextlib import suppress
from typing import Any
from unittest import mock

from msgspec.structs import replace

from kvjepsen.mutants import Patch
from kvstore.model import stream_actions
from kvstore.model.commands import ChangeStream
from kvstore.model.results import OpResult
from kvstore.state.datatypes import stream_store
from kvstore.state.effects import operations


def delivery_counts_as_acknowledged() -> Patch:
    """A delivered event counts as acknowledged, even if the response never reaches the consumer."""
    original = stream_store._consume_new

    def deliver_and_acknowledge(moment: Any, stream: Any, group: Any, request: stream_actions.ReadNew) -> OpResult:
        return original(moment, stream, group, replace(request, no_ack=1))

    return mock.patch.object(stream_store, "_consume_new", deliver_and_acknowledge)


def events_appended_twice() -> Patch:
    """A retried append adds its event again, despite its idempotency key."""
    original = operations._apply_exactly_once

    def apply_without_deduplication(contents: Any, entry: Any, op: Any, name: Any) -> OpResult:
        if isinstance(op, ChangeStream):
            return operations.EFFECTS[ChangeStream].apply(contents, entry, "", op)
        return original(contents, entry, op, name)

    return mock.patch.object(operations, "_apply_exactly_once", apply_without_deduplication)


def webhook_never_retried() -> Patch:
    """A webhook's event counts as delivered after one attempt, even if the receiver rejects it."""
    from kvfleet.events.webhooks import DeliveryFailed, WebhookSender

    async def post(self: WebhookSender, event: Any) -> None:
        with suppress(DeliveryFailed):
            await original(self, event)

    original = WebhookSender._post
    return mock.patch.object(WebhookSender, "_post", post)


EVENT_MUTANTS = {
    "given-and-forgotten": delivery_counts_as_acknowledged,
    "events-appended-twice": events_appended_twice,
}
