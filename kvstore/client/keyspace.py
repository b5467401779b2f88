"""Keys of all types, including lists, hashes, sets, sorted sets and streams, as methods of AsyncClient."""

import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from heapq import nlargest
from typing import Any, Final, NamedTuple

from kvstore.client._calls.base import JSON, JSON_BODY, Calls, Send, bounds, query
from kvstore.client._calls.paging import flattened
from kvstore.client.arguments import Duration, LevelName, refuse_empty_bounds
from kvstore.client.data import Data, as_bytes, maybe_bytes
from kvstore.client.results import bytes_field, decode_json, foreign
from kvstore.client.transport import Reply, Request
from kvstore.errors import Compacted
from kvstore.model.dumps import KeyInfo, KeyPart, info_from_json, part_from_json, part_json

# See `_request_page`. If each attempt goes to a random one of five nodes, all miss for under one page in a million.
_PAGE_ATTEMPTS_MAX: Final = 64

_Parameters = Sequence[tuple[str, str | bytes | float | None]]


class KeyCounts(NamedTuple):
    """The number of keys in a range. `collections` are lists, hashes, sets and sorted sets."""

    strings: int
    collections: int
    streams: int


class KeysDeleted(NamedTuple):
    """The number of keys that one call deleted, and of those that are left in the range."""

    deleted: int
    left: int


class PrefixUsage(NamedTuple):
    """The keys with `prefix` in the Redis database `database`, except those that are counted under a longer one."""

    prefix: bytes
    database: int
    keys: int
    memory_bytes: int


class Usage(NamedTuple):
    """Memory by prefix, and the largest keys; both largest first."""

    prefixes: list[PrefixUsage]
    largest: list[KeyInfo]


class KeyspaceCalls(Calls):
    """A range is one `key`, a `prefix`, or `start` up to but excluding `end`. Long ranges are read in pages;
    `timeout_s` applies to each page.
    """

    @flattened  # callers get the keys one by one, not the pages that this yields
    async def list_keys(
        self,
        prefix: Data | None = None,
        *,
        key: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        level: LevelName | None = None,
        timeout_s: Duration | None = None,
        skip_protected: bool = False,
        revision: int | None = None,
    ) -> AsyncIterator[Sequence[KeyInfo]]:
        """The keys of all types in a range, in order: type, size and time to live, without their contents.
        `skip_protected` leaves out those that FLUSHDB spares. `revision` lists the strings of a past revision. All
        strings are of one revision, except at level one or with `skip_protected`.

        Raises Compacted if the history ends between two pages, and strings that it has yet to list have changed.
        """
        level = self._level_or_default(level)
        options = [("level", level), ("skip_protected", "true" if skip_protected else None), ("revision", revision)]
        async for page in self._read_pages("/v1/keys", [*_range(prefix, key, start, end), *options], timeout_s):
            yield _parse_list(page, "keys", info_from_json)

    async def count_keys(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        level: LevelName | None = None,
        timeout_s: Duration | None = None,
    ) -> KeyCounts:
        """The number of strings, collections and streams in a range."""
        level = self._level_or_default(level)
        parameters = query([*_range(prefix, key=None, start=start, end=end), ("limit", 0), ("level", level)])
        reply = await self._send(Request("GET", "/v1/keys", parameters, JSON, body=None, write=False), timeout_s)
        return KeyCounts(*_numbers(reply.body, KeyCounts._fields, read=True))

    @flattened
    async def dump(
        self,
        prefix: Data | None = None,
        *,
        key: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        level: LevelName | None = None,
        timeout_s: Duration | None = None,
    ) -> AsyncIterator[Sequence[KeyPart]]:
        """The contents of the keys of all types in a range, in order. All strings are of one revision, except at
        level one. Each other key is of one moment, also if it is large and comes in several parts.

        Raises Compacted as `list_keys` does, or if the node fails in the middle of a key that is being changed.
        """
        level = self._level_or_default(level)
        async for page in self._read_pages("/v1/dump", [*_range(prefix, key, start, end), ("level", level)], timeout_s):
            yield _parse_list(page, "parts", part_from_json)

    async def restore(
        self,
        parts: Sequence[KeyPart],
        *,
        level: LevelName | None = None,
        idempotency_key: str | None = None,
        timeout_s: Duration | None = None,
    ) -> list[str | None]:
        """Writes `parts` of `dump` together: at most 1,000 elements. Part 0 replaces what its key holds; later parts
        append. Returns for each part None, or why it was not written completely.
        """
        level = self._level_or_default(level)
        body = json.dumps({"parts": [part_json(part) for part in parts]}, ensure_ascii=False).encode()
        request = Request("POST", "/v1/restore", query([("level", level)]), JSON_BODY, body, write=True)
        reply = await self._write(request, level, idempotency_key, timeout_s)
        return _parse_list(decode_json(reply.body, read=False), "errors", lambda error: error, read=False)

    async def delete_keys(
        self,
        prefix: Data | None = None,
        *,
        key: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        level: LevelName | None = None,
        timeout_s: Duration | None = None,
    ) -> KeysDeleted:
        r"""Deletes the first few hundred keys of a range, of all types. Call it until none is `left`. An empty prefix
        or bound raises BadRequest: all keys are `start="\0"`.
        """
        refuse_empty_bounds(prefix=prefix, key=key, start=start, end=end)
        level = self._level_or_default(level)
        parameters = query([*_range(prefix, key, start, end, read=False), ("level", level)])
        request = Request("DELETE", "/v1/keys", parameters, JSON, body=None, write=True)
        reply = await self._administer(request, timeout_s)
        return KeysDeleted(*_numbers(reply.body, KeysDeleted._fields, read=False))

    async def usage(
        self,
        prefix: Data = "",
        *,
        database: int | None = None,
        depth: int = 1,
        largest: int = 10,
        level: LevelName | None = None,
        progress: Callable[[int, int], object] | None = None,
        timeout_s: Duration | None = None,
    ) -> Usage:
        """The memory of the keys with `prefix`, grouped by the next `depth` segments, which end with / or :, and the
        `largest` keys. With `database`, `prefix` is within that Redis database. It examines every key,
        and calls `progress(keys, bytes)` after each page.
        """
        parameters: _Parameters = [
            ("prefix", as_bytes("prefix", prefix)),
            ("database", database),
            ("depth", depth),
            ("largest", largest),
            ("level", self._level_or_default(level)),
        ]

        totals: dict[bytes, PrefixUsage] = {}
        largest_keys: list[KeyInfo] = []
        async for page in self._read_pages("/v1/usage", parameters, timeout_s):
            rows = _parse_list(page, "prefixes", _prefix_usage)
            for row in rows:
                total = totals.get(row.prefix)
                if total is None:
                    totals[row.prefix] = row
                else:
                    totals[row.prefix] = row._replace(
                        keys=total.keys + row.keys, memory_bytes=total.memory_bytes + row.memory_bytes
                    )

            candidates = largest_keys + _parse_list(page, "largest", info_from_json)
            largest_keys = nlargest(largest, candidates, key=lambda key: key.memory_bytes)
            if progress is not None:
                progress(sum(row.keys for row in rows), sum(row.memory_bytes for row in rows))
        return Usage(sorted(totals.values(), key=lambda row: -row.memory_bytes), largest_keys)

    def _read_pages(
        self, path: str, parameters: _Parameters, timeout_s: Duration | None
    ) -> AsyncIterator[dict[str, Any]]:
        async def fetch(previous: dict[str, Any] | None, send: Send) -> dict[str, Any]:
            cursor = None if previous is None else previous["cursor"]
            request = Request("GET", path, query([*parameters, ("cursor", cursor)]), JSON, body=None, write=False)
            return decode_json((await _request_page(send, request)).body, read=True)

        return self._paged(fetch, lambda page: page.get("cursor") is None, timeout_s)


async def _request_page(send: Send, request: Request) -> Reply:
    """Requests one page, and repeats the request while it is refused with Compacted.

    Once a large key has changed, only the node that sent its first part has the rest. The same holds for strings
    whose history has ended. A load balancer may choose another node for each request.
    """
    for _ in range(_PAGE_ATTEMPTS_MAX - 1):
        with suppress(Compacted):
            return await send(request)
    return await send(request)


def _range(
    prefix: Data | None, key: Data | None, start: Data | None, end: Data | None, *, read: bool = True
) -> _Parameters:
    return [*bounds(prefix, start, end, read=read), ("key", maybe_bytes("key", key))]


def _prefix_usage(item: dict[str, Any]) -> PrefixUsage:
    return PrefixUsage(bytes_field(item, "prefix"), int(item["database"]), int(item["keys"]), int(item["memory_bytes"]))


def _parse_list[T](document: dict[str, Any], name: str, parse: Callable[[Any], T], *, read: bool = True) -> list[T]:
    try:
        return [parse(item) for item in document[name]]
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise foreign(f"not a list of {name} ({error!r})", read=read) from error


def _numbers(body: bytes, names: Sequence[str], *, read: bool) -> list[int]:
    document = decode_json(body, read=read)
    try:
        return [int(document[name]) for name in names]
    except (KeyError, TypeError, ValueError) as error:
        raise foreign(f"not a number of keys ({error!r})", read=read) from error
