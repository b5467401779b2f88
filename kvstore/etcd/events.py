"""The events of a watch as etcd's messages. Each is encoded once, however many watches receive it."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvstore.etcd.proto import kv_pb2
from kvstore.etcd.proto.rpc_pb2 import WatchResponse
from kvstore.etcd.records import key_value
from kvstore.model.results import Change
from kvstore.node.watches import Event
from kvstore.util import slices


def event_message(change: Change, *, prev_kv: bool) -> kv_pb2.Event:
    """The message for `change`, with the record before it if `prev_kv`."""
    revision, key, record, before = change
    # What is created had nothing before, even if it was there earlier.
    shown = prev_kv and (record is None or record.version > 1)
    previous = key_value(key, before) if shown and before is not None else None
    if record is None:
        deleted = kv_pb2.KeyValue(key=key, mod_revision=revision + 1)
        return kv_pb2.Event(type=kv_pb2.Event.DELETE, kv=deleted, prev_kv=previous)
    return kv_pb2.Event(kv=key_value(key, record), prev_kv=previous)


class EventFormat:
    """A wire format of events, with and without `prev_kv`."""

    def __init__(self, encode: Callable[[kv_pb2.Event], bytes]) -> None:
        self.plain: Callable[[Change], bytes] = lambda change: encode(event_message(change, prev_kv=False))
        self.with_previous: Callable[[Change], bytes] = lambda change: encode(event_message(change, prev_kv=True))


PROTOBUF: Final = EventFormat(lambda event: WatchResponse(events=[event]).SerializeToString())
"""Each event as a response of its own: concatenated protobuf messages parse as one."""


class EventsResponse(NamedTuple):
    """A `WatchResponse` whose events are encoded when it is sent. `envelope` has its other fields."""

    envelope: WatchResponse
    events: Sequence[Event]
    prev_kv: bool

    async def encoded(self, wire_format: EventFormat, on_new: Callable[[int], None] = lambda _: None) -> list[bytes]:
        """The encoding of each event. `on_new` is called with the size of each one that no other watch has made."""
        encode = wire_format.with_previous if self.prev_kv else wire_format.plain

        def encoding_of(event: Event) -> bytes:
            if not event.has_encoding(encode):
                on_new(len(event.encoded(encode)))
            return event.encoded(encode)

        return await slices.each(encoding_of, self.events, size=Event.size_of)
