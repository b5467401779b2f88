"""Loads that consist of small requests, but fill a queue: of connections, of commands, of messages or of scripts."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import Final

import hiredis

from kvjepsen.overload.http import open_api
from kvjepsen.overload.operation import (
    CONNECTING_MAX,
    TIMEOUT_S,
    Operation,
    Run,
    Target,
    WrongReply,
    client_with_keys,
    expect_equal,
    key,
    read_metric,
    run_concurrently,
    run_in_batches,
)
from kvjepsen.overload.redis import Subscriber, connect, connect_many, empty_database, pipeline
from kvstore.redis.client import parsed
from kvstore.util.tasks import Tasks

_NEW_CONNECTIONS_PER_S: Final = 200
_BURST_MESSAGES: Final = 10_000
_BURST_PIPELINE_COMMANDS: Final = 500
_SLOW_SCRIPT: Final = b"for _ = 1, 1e7 do end return redis.call('INCR', KEYS[1] or 'runs')"
_STORM_TIMEOUT_S: Final = 0.5
_STORM_ATTEMPTS: Final = 6
_IDLE_CONNECTION_BYTES_MAX: Final = 128 << 10
_OTHER_GROWTH_BYTES_MAX: Final = 32 << 20  # the node has other clients, and its allocator keeps some freed memory


@asynccontextmanager
async def _new_connections(target: Target, count: int) -> AsyncIterator[Run]:
    """While `count` clients keep the node busy, as many new ones connect at a steady rate."""
    connecting = asyncio.Semaphore(CONNECTING_MAX)  # TLS handshakes at that rate can fill a core by themselves
    async with empty_database(target) as writer:
        await pipeline(writer, [(b"HSET", b"h", *(b"%d" % number for number in range(20)))])

        async def visit(number: int) -> None:
            await asyncio.sleep(number / _NEW_CONNECTIONS_PER_S)
            async with connecting:
                with connect(target) as client:
                    await pipeline(client, [(b"PING",)])

        async def run() -> None:
            with ExitStack() as stack:
                busy = await connect_many(target, count, stack)
                tasks = stack.enter_context(Tasks("visits"))
                visits = tasks.start(run_concurrently(map(visit, range(count))), awaited=True)

                async def read(number: int) -> None:
                    while not visits.done():
                        await pipeline(busy[number], [(b"HGETALL", b"h")] * 8)

                await run_concurrently(map(read, range(count)))
                await visits

        yield run


def _send_before_reading(target: Target, command: tuple[bytes, ...], count: int, reply: bytes) -> None:
    """Use a blocking socket as redis-py does; a transport of asyncio would read while it sends."""
    assert target.redis is not None
    host, port = parsed(target.redis)
    access = target.access
    with ExitStack() as stack:
        client = stack.enter_context(socket.create_connection((host, port), TIMEOUT_S))
        if access.tls is not None:
            client = stack.enter_context(access.tls.context().wrap_socket(client, server_hostname=host))
        replies = stack.enter_context(client.makefile("rb"))
        if access.token is not None:
            client.sendall(hiredis.pack_command(("AUTH", access.token)))  # type: ignore[arg-type]
            expect_equal("AUTH", replies.readline(), b"+OK\r\n")

        client.sendall(hiredis.pack_command(command) * count)  # type: ignore[arg-type]
        for _ in range(count):
            expect_equal("a reply", replies.read(len(reply)), reply)


@asynccontextmanager
async def _long_pipeline(target: Target, count: int) -> AsyncIterator[Run]:
    """One client sends many commands before it reads the first reply."""
    name = key(0).ljust(100, "k").encode()
    value = b"v" * 200
    async with client_with_keys(target) as client:
        await client.put(name, value)
        yield lambda: asyncio.to_thread(_send_before_reading, target, (b"GET", name), count, b"$200\r\n%b\r\n" % value)


@asynccontextmanager
async def _message_burst(target: Target, count: int) -> AsyncIterator[Run]:
    """One client publishes small messages to many subscribers, as fast as it may."""
    channel = b"overload"
    message = b"m" * 20
    burst_bytes = _BURST_MESSAGES * len(hiredis.pack_command((b"message", channel, message)))  # type: ignore[arg-type]
    with connect(target) as publisher, ExitStack() as stack:
        subscribers = await run_in_batches(count, lambda _: Subscriber.open(target, stack))
        await run_in_batches(count, lambda number: subscribers[number].send((b"SUBSCRIBE", channel), replies=1))

        async def publish() -> None:
            for _ in range(_BURST_MESSAGES // _BURST_PIPELINE_COMMANDS):
                await pipeline(publisher, [(b"PUBLISH", channel, message)] * _BURST_PIPELINE_COMMANDS)

        async def run() -> None:
            await run_concurrently([publish(), *(subscriber.skip(burst_bytes) for subscriber in subscribers)])

        yield run


@asynccontextmanager
async def _script_storm(target: Target, clients: int) -> AsyncIterator[Run]:
    """Many clients send a slow script, give up, and send it again on a new connection. Half of them share a key."""
    async with empty_database(target) as patient:

        async def retry(number: int) -> None:
            keys = (b"1", b"shared") if number % 2 else (b"0",)
            for _ in range(_STORM_ATTEMPTS):
                with connect(target) as client:
                    await client.request((b"EVAL", _SLOW_SCRIPT, *keys), timeout_s=_STORM_TIMEOUT_S)

        async def run() -> None:
            await run_concurrently(map(retry, range(clients)))
            # Both would be refused if the abandoned calls were still ahead of them.
            await pipeline(patient, [(b"EVAL", _SLOW_SCRIPT, b"0"), (b"EVAL", _SLOW_SCRIPT, b"1", b"shared")])

        yield run


@asynccontextmanager
async def _idle_connections(target: Target, count: int) -> AsyncIterator[Run]:
    """Pooled Redis and HTTP connections each transfer 1 MB once, and then stay open without holding that memory."""
    value = bytes(1_000_000)
    async with client_with_keys(target) as writer:
        await writer.put(key(0), value)

        async def run() -> None:
            before = await read_metric(target, "process_resident_memory_bytes")
            async with AsyncExitStack() as pool:
                for number in range(count):
                    if number % 2:
                        await pipeline(pool.enter_context(connect(target)), [(b"ECHO", value)])
                    else:
                        api = await pool.enter_async_context(open_api(target))
                        await api.read("GET", f"/v1/kv/{key(0)}", accept="*/*")
                grown = await read_metric(target, "process_resident_memory_bytes") - before

            if grown > count * _IDLE_CONNECTION_BYTES_MAX + _OTHER_GROWTH_BYTES_MAX:
                raise WrongReply(f"{count} idle connections have made the node grow by {grown:,.0f} bytes")

        yield run


# The two numbers of each operation are its typical and its largest size.
OPERATIONS: Final = (
    Operation("redis-new-connections", "redis", ("HGETALL",), 400, 1_500, _new_connections),
    Operation("redis-long-pipeline", "redis", ("GET",), 150_000, 190_000, _long_pipeline),
    Operation("redis-message-burst", "redis", ("PUBLISH",), 800, 3_000, _message_burst),
    Operation("redis-script-storm", "redis", ("EVAL",), 100, 200, _script_storm),
    Operation("redis-idle-connections", "redis", ("ECHO",), 300, 3_000, _idle_connections),
)
