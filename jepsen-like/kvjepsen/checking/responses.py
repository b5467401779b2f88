"""Checks responses of the HTTP API and of etcd's gateway against the changes of all keys.

1. A read shows what the store had at its revision, now or in the past. At level ONE, pending writes may cover that.
2. A watch delivers every change of its keys, in order.
3. A put is applied at the revision that its response or its receipt gives.
4. All repetitions of a named write, at any level, report one revision.
"""

import json
import re
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote_to_bytes

Change = tuple[int, bytes, bytes | None]
"""A revision, a key and its new value, which is None for a delete."""

Write = tuple[bytes, bytes | None]
"""A key and its new value, which is None for a delete."""

_Query = Mapping[str, bytes]
_Json = Mapping[str, Any]

_ETCD_REVISION_OFFSET: Final = 1  # an empty etcd is at revision 1
_DESCEND: Final = 2  # a `sort_order` of etcd


class Exchange(NamedTuple):
    """A request to `route` ("PUT /v1/kv/{key}") and its response. For a write at level ONE, `body` is its receipt.

    `sent_at_one` has the writes at level ONE that the same node had been sent before it responded.
    """

    route: str
    target: str
    sent_headers: Mapping[str, str]
    sent: bytes
    status: int
    headers: Mapping[str, str]
    body: bytes
    sent_at_one: Sequence[Write] = ()


class _Record(NamedTuple):
    """The fields are in the order of etcd's sort targets."""

    key: bytes
    version: int
    create_revision: int
    mod_revision: int
    value: bytes


class ResponseChecker:
    """Checks exchanges in the order of their responses. `changes` are in the order of their revisions."""

    def __init__(self, changes: Sequence[Change]) -> None:
        self._changes = changes
        self._page_ends: dict[bytes, tuple[bytes, int | None]] = {}  # last key and pinned revision, by cursor

    def contradiction(self, exchange: Exchange) -> str | None:
        """How `exchange` contradicts the changes; None if it does not."""
        _, _, query_string = exchange.target.partition("?")
        parameters = parse_qsl(query_string, encoding="latin-1")  # latin-1 keeps every byte as it is
        query = {name: value.encode("latin-1") for name, value in parameters}
        match exchange.route, exchange.status:
            case "GET /v1/kv/{key}", 200 | 404:
                return self._check_read(exchange, query)
            case "GET /v1/kv", 200:
                return self._check_range(exchange, query)
            case "POST /v3/kv/range", 200:
                return self._check_etcd_range(json.loads(exchange.body), json.loads(exchange.sent))
            case "GET /v1/watch", 200:
                return self._check_watch(exchange, query)
            case "PUT /v1/kv/{key}", 200 | 202:
                return self._check_put(exchange)
        return None

    def _check_read(self, exchange: Exchange, query: _Query) -> str | None:
        key = key_of(exchange.target)
        value = exchange.body if exchange.status == 200 else None
        if value is not None and query.get("text") == b"true":
            _, value = _key_and_value(json.loads(value))

        is_pending_write = (
            _shows_pending(query) and "ETag" not in exchange.headers and (key, value) in exchange.sent_at_one
        )
        if is_pending_write:
            return None
        record = self._state_at(query.get("revision") or exchange.headers["KV-Revision"]).get(key)
        return _compare("a read", value, None if record is None else record.value)

    def _check_range(self, exchange: Exchange, query: _Query) -> str | None:
        page = json.loads(exchange.body)
        last_key, pinned_revision = self._page_ends[query["cursor"]] if "cursor" in query else (None, None)
        shows_pending = pinned_revision is None and _shows_pending(query)
        revision = pinned_revision or int(query.get("revision") or page["revision"])

        returned = [_key_and_value(record) for record in page["records"]]
        if page["cursor"]:
            end_key, _ = returned[-1]
            self._page_ends[page["cursor"].encode()] = (end_key, None if shows_pending else revision)

        values = {key: record.value for key, record in self._state_at(revision).items() if _selects(query, key)}
        pending = [(key, value) for key, value in exchange.sent_at_one if shows_pending and _selects(query, key)]
        # Each key with a pending write may change the count by one.
        pending_keys = {key for key, _ in pending}
        is_first_page = last_key is None
        if is_first_page and abs(page["count"] - len(values)) > len(pending_keys):
            return _compare("a count", page["count"], len(values))
        if query.get("count_only") == b"true":
            return None

        _apply_pending(values, pending, page["records"])
        rows = _rows_after(last_key, values, query)
        if page["cursor"]:  # later pages have the rest
            rows = rows[: len(returned)]
        return _compare("a range", returned, rows)

    def _check_etcd_range(self, page: _Json, request: _Json) -> str | None:
        revision = request.get("revision", 0)
        if revision <= 0:  # in etcd, this means the latest
            revision = int(page["header"]["revision"])
        state = self._state_at(revision - _ETCD_REVISION_OFFSET)

        start = b64decode(request["key"])
        end = b64decode(request.get("range_end", ""))
        # In etcd, an empty end selects one key, and an end of "\0" all keys from `start` on.
        end = end or start + b"\0"
        in_range = [state[key] for key in sorted(state) if start <= key and (key < end or end == b"\0")]

        selected = [] if request.get("count_only") else in_range
        selected = [record for record in selected if _passes_filters(request, record)]
        selected.sort(key=itemgetter(request.get("sort_target", 0)), reverse=request.get("sort_order") == _DESCEND)
        limit = request.get("limit", 0)
        if limit <= 0:  # in etcd, this means no limit
            limit = len(selected)
        expected = [(record.key, b"" if request.get("keys_only") else record.value) for record in selected[:limit]]
        returned = [(b64decode(record["key"]), b64decode(record.get("value", ""))) for record in page.get("kvs", ())]
        return (
            _compare("a range", returned, expected)
            or _compare("a count", int(page.get("count", 0)), len(in_range))
            or _compare("the flag 'more'", page.get("more", False), limit < len(selected))
        )

    def _check_watch(self, exchange: Exchange, query: _Query) -> str | None:
        payloads = re.findall(rb"event: (?:put|delete)\ndata: (.*)\n", exchange.body)
        events = [(event["mod_revision"], *_key_and_value(event)) for event in map(json.loads, payloads)]
        if not events:
            return None

        last_event_id = exchange.sent_headers.get("Last-Event-ID")
        first_revision, _, _ = events[0]
        start = int(last_event_id) + 1 if last_event_id else int(query.get("from", first_revision))
        expected = [
            (revision, key, value)
            for revision, key, value in self._changes
            if revision >= start and _selects(query, key)
        ]
        return _compare("a watch", events, expected[: len(events)])

    def _check_put(self, exchange: Exchange) -> str | None:
        result = json.loads(exchange.body)
        if result.get("state", "committed") != "committed":
            return None
        applied = [(key, value) for revision, key, value in self._changes if revision == result["revision"]]
        return _compare("a committed put", [(key_of(exchange.target), exchange.sent)], applied)

    def _state_at(self, revision: int | str | bytes) -> dict[bytes, _Record]:
        state: dict[bytes, _Record] = {}
        for changed_at, key, value in self._changes:
            if changed_at > int(revision):
                break
            absent = _Record(key, version=0, create_revision=changed_at, mod_revision=changed_at, value=b"")
            previous = state.pop(key, absent)
            if value is not None:
                state[key] = _Record(key, previous.version + 1, previous.create_revision, changed_at, value)
        return state


def is_applied_twice(name: str, exchanges: Sequence[Exchange]) -> bool:
    """Whether two revisions were reported for the idempotency key `name`."""
    named = (exchange for exchange in exchanges if exchange.sent_headers.get("Idempotency-Key") == name)
    results = (
        json.loads(exchange.body)
        for exchange in named
        if exchange.status < 300 and "dry_run=true" not in exchange.target
    )
    revisions = {result.get("revision") or result.get("auth_revision") for result in results}
    revisions.discard(None)
    return len(revisions) > 1


def _compare(what: str, returned: object, expected: object) -> str | None:
    return None if returned == expected else f"{what} shows {returned!r:.300}, but the store had {expected!r:.300}"


def key_of(target: str) -> bytes:
    """The key in the target of a request to /v1/kv/{key}."""
    return unquote_to_bytes(target.partition("?")[0].removeprefix("/v1/kv/"))


def _shows_pending(query: _Query) -> bool:
    return query.get("level") == b"one" and "revision" not in query


def _apply_pending(values: dict[bytes, bytes], writes: Iterable[Write], records: Sequence[_Json]) -> None:
    """Apply to `values` those of the `writes` at level ONE that the `records` of a range show as pending."""
    returned = dict(map(_key_and_value, records))
    pending = {_key_and_value(record) for record in records if record["mod_revision"] == 0}
    for key, value in writes:
        if value is None:
            if key not in returned:
                values.pop(key, None)
        elif (key, value) in pending or (key, None) in pending:  # with `keys_only`, records have no value
            values[key] = value


def _rows_after(
    last_key: bytes | None, values: Mapping[bytes, bytes], query: _Query
) -> list[tuple[bytes, bytes | None]]:
    """The keys and values that a range has yet to show, if its previous page ended at `last_key`."""
    reverse = query.get("reverse") == b"true"
    keys = sorted(values, reverse=reverse)
    if last_key is not None:
        keys = [key for key in keys if (key < last_key if reverse else key > last_key)]
    return [(key, None if query.get("keys_only") == b"true" else values[key]) for key in keys]


def _passes_filters(request: _Json, record: _Record) -> bool:
    """Whether `record` is within the revisions that a range request of etcd selects."""
    for field in ("mod_revision", "create_revision"):
        revision = getattr(record, field) + _ETCD_REVISION_OFFSET
        minimum = request.get(f"min_{field}", 0)
        maximum = request.get(f"max_{field}")  # 0 or None means no bound
        if revision < minimum or (maximum and revision > maximum):
            return False
    return True


def _selects(query: _Query, key: bytes) -> bool:
    if "key" in query and key != query["key"]:
        return False
    if "end" in query and key >= query["end"]:
        return False
    return key >= query.get("start", b"") and key.startswith(query.get("prefix", b""))


def _key_and_value(record: _Json) -> tuple[bytes, bytes | None]:
    key = record["key"].encode() if "key" in record else b64decode(record["key_base64"])
    if "value" in record:
        return key, record["value"].encode()
    return key, b64decode(record["value_base64"]) if "value_base64" in record else None
