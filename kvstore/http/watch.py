"""`GET /v1/watch`: every change of a key, or of the keys with a prefix, as server-sent events.

    id: 42                         the revision, on its last event: a client that resumes after it misses nothing
    event: put | delete            `delete` has a record without a value
    data: {"key", ...}             one line; with `previous` if that was requested

The changes of one revision are sent together, in key order. Control events carry `{"revision"}`. `progress`, every few
seconds without a change, means that all changes up to that revision have been sent. `lagged` and `compacted` end the
watch, and so does `closed`, when the node stops or cannot serve; a new watch can start at their revision. Control
events and the opening comment have an id too, because a browser (EventSource) reconnects with the last id of any kind.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import cache, partial
from typing import ClassVar, Final

import msgspec
from msgspec import UNSET, UnsetType

from kvstore import limits
from kvstore.errors import Compacted
from kvstore.http import parse
from kvstore.http.answer import (
    NO_PROXY_BUFFERING,
    Answer,
    RecordBody,
    StreamAnswer,
    content_type,
    encode,
    stamp_line,
    text_or_bytes,
)
from kvstore.http.operations import (
    ORDER_HEADERS,
    READ_ERRORS,
    REVISION,
    STAMPED,
    WHOLE,
    Header,
    Operation,
    Response,
    Schema,
    matching,
    ref,
)
from kvstore.http.request import Request, Services
from kvstore.model.lineage import began_ms
from kvstore.model.results import Change
from kvstore.node.local.watches import ENCODING_COST_ITEMS, Event
from kvstore.node.store import Watch
from kvstore.util import slices

# A buffering proxy (nginx) would hold changes back.
_HEADERS: Final = content_type("text/event-stream") + NO_PROXY_BUFFERING
_JSON: Final = "application/json"
_LAST_EVENT_ID: Final = "Last-Event-ID"
_BEGAN: Final = Header("KV-Began", "When the cluster began. If it has changed, a watch cannot be resumed.", WHOLE)


class DeletedBody(msgspec.Struct):
    """A key that was deleted."""

    EITHER: ClassVar[tuple[str, ...]] = ("key",)

    key: str | UnsetType
    key_base64: bytes | UnsetType
    mod_revision: int
    previous: RecordBody | UnsetType | None = UNSET


class PutBody(RecordBody):
    """A key that was put, with its new record."""

    previous: RecordBody | UnsetType | None = UNSET


_EVENT: Final[Schema] = {  # the schema of one server-sent event
    "type": "object",
    "required": ["event", "data"],
    "properties": {
        "id": matching("[0-9]+"),
        "event": {"enum": ["put", "delete", "progress", "lagged", "compacted", "closed"]},
        "data": {
            "type": "string",
            "contentMediaType": _JSON,
            "contentSchema": {
                "anyOf": [
                    ref(PutBody),
                    ref(DeletedBody),
                    {"type": "object", "required": ["revision"], "properties": {"revision": WHOLE}},
                ]
            },
        },
    },
}
GET_WATCH: Final = Operation(
    parse.WATCH,
    {
        200: Response(
            "A stream of changes, starting after the revision in KV-Revision.",
            {"text/event-stream": _EVENT},
            (REVISION, _BEGAN, STAMPED),
        )
    },
    (*READ_ERRORS, Compacted),
    headers=(
        Header(
            _LAST_EVENT_ID,
            "The last id received from a watch: resume after it.",
            matching(parse.DIGITS.pattern.decode(), "42"),
        ),
        *ORDER_HEADERS,
    ),
)


async def get_watch(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The changes from `from` on, or from now; a stream that does not end by itself."""
    options = parse.watch_options(query, request.headers.get(_LAST_EVENT_ID))
    watch = await services.store.watch(
        options.key, prefix=options.prefix, start=options.start, timeout_s=options.timeout_s
    )
    # Without this, the watch of a client that has left would count against the limit until its next event.
    services.waiting.on_lost(request, watch.close)

    revision_line = b"KV-Revision: %d\r\n" % watch.revision
    headers = _HEADERS + revision_line + stamp_line(services.store.stamp())
    machine = services.gate.store.machine
    cluster_began_ms = began_ms(machine.settings)
    if cluster_began_ms or machine.revision:  # an empty node does not know yet when its cluster began
        headers += b"KV-Began: %d\r\n" % cluster_began_ms

    events = _events(services, watch, cluster_began_ms, _encoder(with_previous=options.previous, text=options.text))
    return StreamAnswer(200, headers, events, close=watch.close, endless=True)


async def _events(
    services: Services, watch: Watch, cluster_began_ms: int, encode_event: Callable[[Change], bytes]
) -> AsyncGenerator[bytes]:
    loop = asyncio.get_running_loop()
    yield b": from revision %d on\nid: %d\n\n" % (watch.revision + 1, watch.revision)
    sent_revision = watch.revision

    # A node that receives no more entries would report for ever that nothing changes.
    with services.store.on_unavailable(lambda _reason: watch.close()):
        while True:
            changes = await watch.changes(loop.time() + limits.WATCH_PROGRESS_S)
            if not isinstance(changes, list):  # the watch has ended, and says why and where a new one can start
                break

            machine = services.gate.store.machine
            if began_ms(machine.settings) != cluster_began_ms:  # the client must reconnect to see the new header
                yield _ended("closed", sent_revision + 1)
                return

            sent_revision = watch.revision
            if changes:
                async for part in _encoded(changes, encode_event):
                    yield part
                continue

            unready_reason = services.store.ready()
            if unready_reason is None:  # only then can this node confirm that nothing has changed
                # A watch may start at a revision that the store has not reached.
                yield _control("progress", min(sent_revision, machine.revision), last_id=sent_revision)
    yield _ended(changes.why, changes.revision)


async def _encoded(events: list[Event], encode_event: Callable[[Change], bytes]) -> AsyncIterator[bytes]:
    """Whole revisions, in slices. The last event of each revision carries its id."""
    next_index = 0
    async for part in slices.split(events, weight=ENCODING_COST_ITEMS, size=Event.size_of):
        pieces = []
        for event in part:
            next_index += 1
            is_last_of_revision = next_index == len(events) or events[next_index].revision != event.revision
            if is_last_of_revision:
                pieces.append(b"id: %d\n" % event.revision)
            pieces.append(event.encoded(encode_event))
        async for chunk in slices.chunks(pieces, limits.SEND_CHUNK_BYTES):
            yield chunk


@cache
def _encoder(*, with_previous: bool, text: bool) -> Callable[[Change], bytes]:
    """Watches with equal options get the same function, and so share the encoding of each event."""
    return partial(_event, with_previous=with_previous, text=text)


def _event(change: Change, *, with_previous: bool, text: bool) -> bytes:
    revision, key, record, before = change
    previous: RecordBody | UnsetType | None = UNSET
    if with_previous:
        previous = None if before is None else RecordBody.of(key, before, text=text)

    if record is None:
        return b"event: delete\ndata: %b\n\n" % encode(DeletedBody(*text_or_bytes(key), revision, previous), _JSON)
    record_fields = msgspec.structs.asdict(RecordBody.of(key, record, text=text))
    body = PutBody(**record_fields, previous=previous)
    return b"event: put\ndata: %b\n\n" % encode(body, _JSON)


def _ended(why: str, begin: int) -> bytes:
    """A control event that ends the watch; a new one can start at `begin`."""
    return _control(why, begin, last_id=begin - 1)


def _control(name: str, revision: int, last_id: int) -> bytes:
    """A control event. A client that resumes after `last_id` misses nothing that is still available."""
    return b'id: %d\nevent: %b\ndata: {"revision":%d}\n\n' % (last_id, name.encode(), revision)
