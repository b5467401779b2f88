"""The events of a watch as etcd's messages. Each is encoded once, however many watches receive it."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvstore.etcd.proto import kv_pb2
from kvstore.etcd.proto.rpc_pb2 import WatchResponse
from kvstore.etcd.records import fill_key_value
from kvstore.model.results import Change
from kvstore.node.local.watches import ENCODING_COST_ITEMS, Event
from kvstore.util import slices


def response_of(change: Change, *, prev_kv: bool) -> WatchResponse:
    """A response with nothing but the event for `change`; with the record before it if `prev_kv`."""
    revision, key, record, before = change
    response = WatchResponse()
    event = response.events.add()
    if record is None:
        event.type = kv_pb2.Event.DELETE
        event.kv.key = key
        event.kv.mod_revision = revision + 1
    else:
        fill_key_value(event.kv, key, record)

    # A newly created key has no previous record, even if it existed earlier.
    if prev_kv and before is not None and (record is None or record.version > 1):
        fill_key_value(event.prev_kv, key, before)
    return response


class EventFormat:
    """A wire format of events, with and without `prev_kv`. `encode` gets a response that holds one event."""

    def __init__(self, encode: Callable[[WatchResponse], bytes]) -> None:
        self.plain: Callable[[Change], bytes] = lambda change: encode(response_of(change, prev_kv=False))
        self.with_previous: Callable[[Change], bytes] = lambda change: encode(response_of(change, prev_kv=True))


PROTOBUF: Final = EventFormat(lambda response: response.SerializeToString())
"""Concatenated protobuf messages parse as one."""


class EventsResponse(NamedTuple):
    """A `WatchResponse` whose events are encoded when it is sent. `envelope` has its other fields, serialized."""

    envelope: bytes
    events: Sequence[Event]
    prev_kv: bool

    async def encoded(self, wire_format: EventFormat, on_new: Callable[[int], None] = lambda _: None) -> list[bytes]:
        """The encoding of each event. `on_new` is called with the size of each one that no other watch has made."""
        encode = wire_format.with_previous if self.prev_kv else wire_format.plain

        def encoding_of(event: Event) -> bytes:
            shared = event.has_encoding(encode)
            encoding = event.encoded(encode)
            if not shared:
                on_new(len(encoding))
            return encoding

        if len(self.events) == 1 and self.events[0].has_encoding(encode):  # as for most watches of a popular key
            return [self.events[0].encoded(encode)]
        return await slices.each(encoding_of, self.events, weight=ENCODING_COST_ITEMS, size=Event.size_of)
