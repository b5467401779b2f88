"""Checks responses of the HTTP API and of etcd's gateway against the changes of all keys.

1. A read shows what the store had at its revision, now or in the past.
2. A watch delivers every change of its keys, in order.
3. A put is applied at the revision that its response or its receipt gives.
4. All repetitions of a named write, at any level, report one revision.
"""

import json
import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote_to_bytes

Change = tuple[int, bytes, bytes | None]
"""A revision, a key, and its new value or None."""


class Exchange(NamedTuple):
    """A request to `route` ("PUT /v1/kv/{key}") and its response. For a write at level ONE, `body` is its receipt."""

    route: str
    target: str
    sent_headers: Mapping[str, str]
    sent: bytes
    status: int
    headers: Mapping[str, str]
    body: bytes


def contradiction(exchange: Exchange, changes: Sequence[Change]) -> str | None:
    """How `exchange` contradicts `changes`, which are in order; None if it does not."""
    path, _, parameters = exchange.target.partition("?")
    query = {name: value.encode("latin-1") for name, value in parse_qsl(parameters, encoding="latin-1")}
    key = unquote_to_bytes(path.removeprefix("/v1/kv/"))
    shows_pending = query.get("level") == b"one" and "revision" not in query
    match exchange.route, exchange.status:
        case "GET /v1/kv/{key}", 200 | 404 if not shows_pending:
            state = _state_at(changes, query.get("revision") or exchange.headers["KV-Revision"])
            return _compare("a read", exchange.body if exchange.status == 200 else None, state.get(key))
        case "GET /v1/kv", 200 if not shows_pending and not query.keys() & {"keys_only", "count_only", "cursor"}:
            page = json.loads(exchange.body)
            state = _state_at(changes, query.get("revision") or page["revision"])
            keys = sorted((key for key in state if _selects(query, key)), reverse=query.get("reverse") == b"true")
            shown = [_key_and_value(record) for record in page["records"]]
            return _compare("a range", shown, [(key, state[key]) for key in keys[: page["cursor"] and len(shown)]])
        case "POST /v3/kv/range", 200 if not (sent := json.loads(exchange.sent)).keys() & {"keys_only", "serializable"}:
            page = json.loads(exchange.body)
            revision = max(sent.get("revision", 0), 0) or int(page["header"]["revision"])
            state = _state_at(changes, revision - 1)  # an empty etcd is at revision 1
            shown = [(b64decode(each["key"]), b64decode(each.get("value", ""))) for each in page.get("kvs", ())]
            return _compare("a range", shown, [(key, state.get(key)) for key, _ in shown])
        case "GET /v1/watch", 200 if found := re.findall(rb"event: (?:put|delete)\ndata: (.*)\n", exchange.body):
            events = [(event["mod_revision"], *_key_and_value(event)) for event in map(json.loads, found)]
            last = exchange.sent_headers.get("Last-Event-ID")
            start = int(last) + 1 if last else int(query.get("from", events[0][0]))
            expected = [change for change in changes if change[0] >= start and _selects(query, change[1])]
            return _compare("a watch", events, expected[: len(events)])
        case "PUT /v1/kv/{key}", 200 | 202 if (result := json.loads(exchange.body)).get("state") in (None, "committed"):
            applied = [change[1:] for change in changes if change[0] == result["revision"]]
            return _compare("a committed put", [(key, exchange.sent)], applied)
    return None


def is_applied_twice(name: str, exchanges: Sequence[Exchange]) -> bool:
    """Whether two revisions were reported for the idempotency key `name`."""
    named = (each for each in exchanges if each.sent_headers.get("Idempotency-Key") == name)
    results = (json.loads(each.body) for each in named if each.status < 300 and "dry_run=true" not in each.target)
    return len({each.get("revision") or each.get("auth_revision") for each in results} - {None}) > 1


def _compare(what: str, shown: object, expected: object) -> str | None:
    return None if shown == expected else f"{what} shows {shown!r:.300}, but the store had {expected!r:.300}"


def _state_at(changes: Sequence[Change], revision: int | str | bytes) -> dict[bytes, bytes]:
    last = {key: value for changed, key, value in changes if changed <= int(revision)}
    return {key: value for key, value in last.items() if value is not None}


def _selects(query: Mapping[str, bytes], key: bytes) -> bool:
    is_in_range = query.get("start", b"") <= key and ("end" not in query or key < query["end"])
    return is_in_range and key.startswith(query.get("prefix", b"")) and key == query.get("key", key)


def _key_and_value(record: Mapping[str, Any]) -> tuple[bytes, bytes | None]:
    key = record["key"].encode() if "key" in record else b64decode(record["key_base64"])
    return key, b64decode(record["value_base64"]) if "value_base64" in record else None
