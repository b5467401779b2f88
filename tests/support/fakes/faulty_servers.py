"""HTTP servers that misbehave, and a proxy that cuts connections."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@contextlib.asynccontextmanager
async def raw_server(handler: Handler) -> AsyncIterator[str]:
    """Serve each connection to a free port with `handler`, and yield the URL. Open connections are closed on exit."""
    tasks: set[asyncio.Task[None]] = set()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        try:
            await handler(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()[:2]
    try:
        yield f"http://{host}:{port}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """A handler that keeps the connection open and sends nothing."""
    await asyncio.Event().wait()


async def read_request(reader: asyncio.StreamReader) -> bytes:
    """Read one HTTP message that has a Content-Length or no body."""
    head = await reader.readuntil(b"\r\n\r\n")
    lines = head.lower().split(b"\r\n")
    length = next((int(line.partition(b":")[2]) for line in lines if line.startswith(b"content-length:")), 0)
    return head + await reader.readexactly(length)


@contextlib.asynccontextmanager
async def flaky_proxy(endpoint: str, rng: random.Random, fault_rate: float) -> AsyncIterator[str]:
    """A proxy for `endpoint` that drops `fault_rate` of the requests' connections: before the request is forwarded,
    before the response, or halfway through it.
    """
    host, _, port = endpoint.removeprefix("http://").partition(":")

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream = await asyncio.open_connection(host, int(port))
        try:
            while True:
                request = await read_request(reader)
                fault = rng.choice(["before", "after", "within"]) if rng.random() < fault_rate else ""
                if fault == "before":
                    return

                upstream.write(request)
                response = await read_request(upstream_reader)
                if fault == "after":
                    return

                writer.write(response[: len(response) // 2] if fault else response)
                await writer.drain()
                if fault:
                    return
        except asyncio.IncompleteReadError, ConnectionError:
            return
        finally:
            upstream.close()

    async with raw_server(handle) as address:
        yield address
