"""Heavy operations of the HTTP API. They use raw HTTP requests, because the client library would split large ones."""

import json
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

import aiohttp

from kvjepsen.overload.operation import (
    CHANGES_MAX,
    CLIENTS,
    PREFIX,
    TIMEOUT_S,
    Operation,
    Run,
    Target,
    WrongReply,
    client_with_keys,
    current_revision,
    expect_equal,
    key,
    put_keys,
    run_concurrently,
    run_in_batches,
)
from kvstore import limits
from kvstore.errors import from_problem
from kvstore.http.answer import JSON, MSGPACK, NDJSON

_STREAM_KEY: Final = "overload-stream"
_POOL_CONNECTIONS: Final = 100  # this many are opened together, which is within the limit on simultaneous handshakes
_LEASE_TTL_S: Final = 600


class _Api:
    """A minimal HTTP client for one node, which never retries or splits a request."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def open(self, method: str, path: str, body: Any = None, accept: str = JSON) -> aiohttp.ClientResponse:
        """Send a request, and return the response without reading its body. Raises WrongReply for an error status."""
        if path.startswith("/v1/"):
            separator = "&" if "?" in path else "?"
            path += f"{separator}timeout_ms={TIMEOUT_S * 1000:.0f}"

        response = await self._session.request(method, path, json=body, headers={"Accept": accept})
        if not response.ok:
            cause = from_problem(await response.json()) if response.content_type == "application/problem+json" else None
            raise WrongReply(f"{method} {path}: {response.status} {await response.text():.300}") from cause
        return response

    async def read(self, method: str, path: str, body: Any = None, accept: str = JSON) -> bytes:
        """Send a request, and return the body of its response."""
        response = await self.open(method, path, body, accept)
        return await response.read()

    async def json(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request, and return its response as parsed JSON."""
        return json.loads(await self.read(method, path, body))

    async def from_all_clients(self, method: str, path: str, body: Any = None) -> Any:
        """Sends the request from several clients at once. Returns one of the JSON responses."""
        bodies = await run_concurrently(self.read(method, path, body) for _ in range(CLIENTS))
        return json.loads(bodies[0])

    async def get_without_timeout(self, path: str) -> None:
        """Send a GET request to a route that has no timeout parameter."""
        async with self._session.get(path) as response:
            expect_equal(path, response.status, 200)
            await response.read()


@asynccontextmanager
async def open_api(target: Target) -> AsyncIterator[_Api]:
    """Yield a client with connections of its own."""
    access = target.access
    try:
        async with aiohttp.ClientSession(
            target.http,
            connector=aiohttp.TCPConnector(
                limit=0, keepalive_timeout=TIMEOUT_S, ssl=True if access.tls is None else access.tls.context()
            ),
            headers={} if access.token is None else {"Authorization": f"Bearer {access.token}"},
            timeout=aiohttp.ClientTimeout(sock_read=TIMEOUT_S),
        ) as session:
            yield _Api(session)
    except aiohttp.ClientError as error:
        raise WrongReply(repr(error)) from error


async def _read_events(watch: aiohttp.ClientResponse, kind: bytes, count: int) -> None:
    """Read a watch's response until `count` complete events of this kind have arrived, then close it."""
    mark = b"event: %b\n" % kind
    seen = 0
    tail = b""
    async for chunk in watch.content.iter_any():
        data = tail + chunk
        seen += data.count(mark)
        # A mark may be split between two chunks. The tail is too short to hold a whole one, so none counts twice.
        tail = data[1 - len(mark) :]
        if seen >= count and data.endswith(b"\n\n"):
            break

    watch.close()
    expect_equal("events of a watch", seen, count)


@asynccontextmanager
async def _watch_fanout(target: Target, watchers: int) -> AsyncIterator[Run]:
    """One write of 100 kB to a key that many clients watch."""
    async with client_with_keys(target) as client, open_api(target) as api:
        watches = await run_in_batches(watchers, lambda _: api.open("GET", f"/v1/watch?key={key(0)}"))

        async def run() -> None:
            await client.put(key(0), random.randbytes(100_000))
            await run_concurrently(_read_events(watch, b"put", count=1) for watch in watches)

        yield run


@asynccontextmanager
async def _watch_resume(target: Target, watchers: int) -> AsyncIterator[Run]:
    """Many watchers, each of one key, resume at once from an old revision. Each replays six changes."""
    async with client_with_keys(target) as client, open_api(target) as api:
        start = await current_revision(client) + 1
        changes_per_key = 6
        await put_keys(client, list(range(watchers)) * changes_per_key)

        async def run() -> None:
            watches = await run_in_batches(watchers, lambda n: api.open("GET", f"/v1/watch?key={key(n)}&from={start}"))
            await run_concurrently(_read_events(watch, b"put", changes_per_key) for watch in watches)

        yield run


@asynccontextmanager
async def _watched_delete(target: Target, count: int) -> AsyncIterator[Run]:
    """One request deletes all keys under a prefix, while fifty clients watch that prefix."""
    async with client_with_keys(target, count), open_api(target) as api:
        watches = await run_in_batches(50, lambda _: api.open("GET", f"/v1/watch?prefix={PREFIX}&previous=true"))

        async def run() -> None:
            deletion = await api.json("DELETE", f"/v1/kv?prefix={PREFIX}")
            expect_equal("deleted keys", deletion["deleted"], count)
            await run_concurrently(_read_events(watch, b"delete", count) for watch in watches)

        yield run


@asynccontextmanager
async def large_values(target: Target, count: int) -> AsyncIterator[Run]:
    """Eight clients write values of 1 MB that do not compress."""
    async with client_with_keys(target) as client:

        async def write(writer: int) -> None:
            for _ in range(writer, count, CLIENTS):  # this writer's share of the `count` writes
                await client.put(key(writer), random.randbytes(1_000_000))

        async def run() -> None:
            await run_concurrently(map(write, range(CLIENTS)))

        yield run


@asynccontextmanager
async def _prepare_range(target: Target, count: int) -> AsyncIterator[Run]:
    """Several clients read the largest allowed page of keys in each format, and the whole range as a stream."""
    async with client_with_keys(target, count), open_api(target) as api:

        async def run() -> None:
            page_path = f"/v1/kv?prefix={PREFIX}&limit={limits.RANGE_LIMIT_MAX}"
            records = (await api.from_all_clients("GET", page_path))["records"]
            expect_equal("records of a page", len(records), min(count, limits.RANGE_LIMIT_MAX))

            await run_concurrently(api.read("GET", page_path, accept=MSGPACK) for _ in range(CLIENTS))
            streamed = (api.read("GET", f"/v1/kv?prefix={PREFIX}", accept=NDJSON) for _ in range(2))
            for body in await run_concurrently(streamed):
                expect_equal("lines of a range", body.count(b"\n"), count)

        yield run


@asynccontextmanager
async def _prepare_batch(target: Target, count: int) -> AsyncIterator[Run]:
    """A batch of puts, and then batches of gets from several clients."""
    async with client_with_keys(target), open_api(target) as api:

        async def run() -> None:
            puts = [{"op": "put", "key": key(number), "value": "v" * 1_000} for number in range(count)]
            written = await api.json("POST", "/v1/batch", {"ops": puts})

            gets = [{"op": "get", "key": key(number)} for number in range(count)]
            read = await api.from_all_clients("POST", "/v1/batch", {"ops": gets})
            errors = [result for result in written["results"] + read["results"] if "code" in result]
            expect_equal("errors", errors, [])

        yield run


@asynccontextmanager
async def _prepare_transaction(target: Target, count: int) -> AsyncIterator[Run]:
    """Several clients send transactions that read a key range. Then one transaction deletes the range."""
    async with client_with_keys(target, count), open_api(target) as api:

        async def run() -> None:
            step = {"op": "range", "prefix": PREFIX, "limit": min(count, 5_000)}  # an answer has 1 MiB at most
            response = await api.from_all_clients("POST", "/v1/txn", {"then": [step]})
            (result,) = response["results"]
            expect_equal("keys in the range", result["count"], count)
            await api.json("POST", "/v1/txn", {"then": [{"op": "delete_range", "prefix": PREFIX}]})

        yield run


@asynccontextmanager
async def _prepare_comparison(target: Target, count: int) -> AsyncIterator[Run]:
    """Several clients ask whether many keys are unchanged: first by name, and then by a prefix with patterns."""
    async with client_with_keys(target, count) as client, open_api(target) as api:
        by_name = {"since": await current_revision(client), "keys": [key(number) for number in range(count)]}
        # Each key has changed since revision 0, and must be tried against the pattern.
        by_prefix = {"since": 0, "prefix": PREFIX, "patterns": ["*.absent"]}

        async def run() -> None:
            response = await api.from_all_clients("POST", "/v1/txn", {"unchanged": by_name})
            expect_equal("the listed keys are unchanged", response["succeeded"], True)
            await api.from_all_clients("POST", "/v1/txn", {"unchanged": by_prefix})  # it may fail at a bound

        yield run


@asynccontextmanager
async def _prepare_keyspace_requests(target: Target, count: int) -> AsyncIterator[Run]:
    """Keys of all types are listed, measured, dumped, restored and deleted, with the largest pages."""
    async with client_with_keys(target, count), open_api(target) as api:

        async def run() -> None:
            listing = await api.from_all_clients("GET", f"/v1/keys?prefix={PREFIX}")
            expect_equal("keys", listing["strings"], count)
            await api.from_all_clients("GET", f"/v1/usage?prefix={PREFIX}")
            dump = await api.from_all_clients("GET", f"/v1/dump?prefix={PREFIX}")
            await api.from_all_clients("POST", "/v1/restore", {"parts": dump["parts"]})
            await api.from_all_clients("DELETE", f"/v1/keys?prefix={PREFIX}")

        yield run


async def _append_events(api: _Api, streams: list[str]) -> None:
    """Append one event for each item of `streams`, which may name a stream many times."""
    steps = [{"op": "append", "stream": stream, "fields": {"text": "v" * 32}} for stream in streams]
    for first in range(0, len(steps), limits.TXN_OPS_MAX):
        await api.read("POST", "/v1/txn", {"then": steps[first : first + limits.TXN_OPS_MAX]})


@asynccontextmanager
async def _prepare_stream(target: Target, count: int) -> AsyncIterator[Run]:
    """Read, consume and acknowledge as many events as one request allows. Then trim and remove the stream."""
    async with open_api(target) as api:
        path = f"/v1/streams/{_STREAM_KEY}"
        limit = min(count, limits.EVENTS_AT_ONCE_MAX)
        await _append_events(api, [_STREAM_KEY] * count)
        await api.read("POST", f"{path}/groups", {"group": "g", "after": "0"})

        async def run() -> None:
            page = await api.from_all_clients("GET", f"{path}?limit={limit}")
            expect_equal("events", len(page["events"]), limit)

            consumer = {"group": "g", "consumer": "c", "limit": limit}
            events = (await api.json("POST", f"{path}/consume", consumer))["events"]
            await api.from_all_clients("GET", f"{path}/info")
            await api.read("POST", f"{path}/acknowledge", {"group": "g", "ids": [event["id"] for event in events]})

            await api.read("PUT", f"{path}/bounds", {"events": count // 2, "discard": True})
            await _append_events(api, [_STREAM_KEY])
            await api.read("DELETE", path)

        yield run


@asynccontextmanager
async def _many_streams(target: Target, count: int) -> AsyncIterator[Run]:
    """List many streams, and list the job queues among them."""
    async with open_api(target) as api:
        names = [f"{_STREAM_KEY}-{number}" for number in range(count)]
        await _append_events(api, names)

        async def run() -> None:
            listed = await api.from_all_clients("GET", f"/v1/streams?prefix={_STREAM_KEY}-")
            expect_equal("streams", len(listed["streams"]), count)
            await api.from_all_clients("GET", "/v1/jobs")

        yield run
        await run_in_batches(count, lambda number: api.read("DELETE", f"/v1/streams/{names[number]}"))


@asynccontextmanager
async def _many_leases(target: Target, count: int) -> AsyncIterator[Run]:
    """Many leases are listed, and renewed in one request."""
    async with target.client() as client, open_api(target) as api:
        leases = await run_in_batches(count, lambda _: client.grant(_LEASE_TTL_S))

        async def run() -> None:
            listed = await api.from_all_clients("GET", "/v1/leases")
            expect_equal("unlisted leases", {*leases} - {*listed["leases"]}, set())
            renewed = await api.from_all_clients("POST", "/v1/leases/keepalive", {"ids": leases})
            expect_equal("lost leases", renewed["gone"], [])

        yield run
        await run_in_batches(count, lambda number: client.revoke(leases[number]))


@asynccontextmanager
async def _large_lease(target: Target, count: int) -> AsyncIterator[Run]:
    """A lease with many keys is read and revoked."""
    async with client_with_keys(target) as client, open_api(target) as api:
        lease = await client.grant(_LEASE_TTL_S)
        puts = [{"op": "put", "key": key(number), "value": "v", "lease": lease} for number in range(count)]
        await api.read("POST", "/v1/batch", {"ops": puts})

        async def run() -> None:
            description = await api.from_all_clients("GET", f"/v1/leases/{lease}")
            expect_equal("keys of a lease", len(description["keys"]), count)
            revocation = await api.json("DELETE", f"/v1/leases/{lease}")
            expect_equal("deleted keys", revocation["deleted"], count)

        yield run


@asynccontextmanager
async def _prepare_maintenance_requests(target: Target, count: int) -> AsyncIterator[Run]:
    """Take a backup, compact the whole history, and request the largest diagnostic reports."""
    async with client_with_keys(target, count) as client, open_api(target) as api:

        async def run() -> None:
            await api.read("GET", "/v1/snapshot")
            await api.read("POST", "/v1/compact", {"revision": await current_revision(client)})
            odds = f"/v1/odds?nodes={limits.ODDS_ASKED_NODES_MAX}"
            await run_concurrently(
                api.get_without_timeout(path) for path in (odds, "/debug/trace") for _ in range(CLIENTS)
            )

        yield run


@asynccontextmanager
async def _new_connections(target: Target, count: int) -> AsyncIterator[Run]:
    """Many clients connect at once, with TLS if the node has it."""
    async with open_api(target) as api:

        async def run() -> None:
            await run_concurrently(api.get_without_timeout("/livez") for _ in range(count))

        yield run


@asynccontextmanager
async def _scrapes(target: Target, count: int) -> AsyncIterator[Run]:
    """Many clients, which are already connected, request the metrics at once."""
    async with AsyncExitStack() as stack:
        pools = [await stack.enter_async_context(open_api(target)) for _ in range(count // _POOL_CONNECTIONS)]
        for pool in pools:  # concurrent requests make a pool open its connections
            await run_concurrently(pool.get_without_timeout("/livez") for _ in range(_POOL_CONNECTIONS))

        async def run() -> None:
            await run_concurrently(
                pool.get_without_timeout("/metrics") for _ in range(_POOL_CONNECTIONS) for pool in pools
            )

        yield run


_WATCH_ROUTE: Final = "GET /v1/watch"
_STREAM_ROUTES: Final = (
    "GET /v1/streams/{stream}",
    "POST /v1/streams/{stream}/consume",
    "GET /v1/streams/{stream}/info",
    "POST /v1/streams/{stream}/acknowledge",
    "PUT /v1/streams/{stream}/bounds",
    "DELETE /v1/streams/{stream}",
)
_KEYSPACE_ROUTES: Final = ("GET /v1/keys", "GET /v1/usage", "GET /v1/dump", "POST /v1/restore", "DELETE /v1/keys")
_MAINTENANCE_ROUTES: Final = ("GET /v1/snapshot", "POST /v1/compact", "GET /v1/odds", "GET /debug/trace")

# The two numbers of each operation are its typical and its largest size.
# No operation has more than 6,000 clients, because one address may have 6,144 connections.
OPERATIONS: Final = (
    Operation("http-watch-fanout", "http", (_WATCH_ROUTE,), 3_000, 6_000, _watch_fanout),
    Operation("http-watch-resume", "http", (_WATCH_ROUTE,), 600, 6_000, _watch_resume),
    Operation("http-watched-delete", "http", (_WATCH_ROUTE, "DELETE /v1/kv"), 1_000, CHANGES_MAX, _watched_delete),
    Operation("http-large-values", "http", ("PUT /v1/kv/{key}",), 80, 800, large_values, link_mbit=100),
    Operation("http-connections", "http", ("GET /livez",), 200, limits.TLS_HANDSHAKES_PENDING_MAX, _new_connections),
    Operation("http-metrics", "http", ("GET /metrics",), 500, 5_000, _scrapes),
    Operation("http-range", "http", ("GET /v1/kv",), 10_000, 100_000, _prepare_range),
    Operation("http-batch", "http", ("POST /v1/batch",), 1_000, limits.BATCH_OPS_MAX, _prepare_batch),
    Operation("http-transaction", "http", ("POST /v1/txn",), 1_000, CHANGES_MAX, _prepare_transaction),
    Operation("http-unchanged", "http", ("POST /v1/txn",), 10_000, limits.UNCHANGED_KEYS_MAX, _prepare_comparison),
    Operation("http-keyspace", "http", _KEYSPACE_ROUTES, 10_000, 100_000, _prepare_keyspace_requests),
    Operation("http-stream", "http", _STREAM_ROUTES, 10_000, 100_000, _prepare_stream),
    Operation("http-many-streams", "http", ("GET /v1/streams", "GET /v1/jobs"), 900, 9_000, _many_streams),
    Operation("http-many-leases", "http", ("GET /v1/leases", "POST /v1/leases/keepalive"), 1_000, 10_000, _many_leases),
    Operation(
        "http-large-lease", "http", ("GET /v1/leases/{id}", "DELETE /v1/leases/{id}"), 1_000, CHANGES_MAX, _large_lease
    ),
    Operation("http-maintenance", "http", _MAINTENANCE_ROUTES, 20_000, 200_000, _prepare_maintenance_requests),
)
