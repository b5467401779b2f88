"""A client that has used a restored cluster, behind a proxy that also leads to its predecessor."""

import asyncio

import pytest

from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Broken, Request
from tests.support.steady import PATIENCE_S

OLD = b"HTTP/1.1 200 OK\r\nX-Request-Id: 1\r\nConnection: close\r\nContent-Length: 0\r\n"
RESTORED = OLD + b"KV-Restored: 7\r\nKV-Began: 7\r\n"
NOT_ROUTED = b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n"
OLD_STREAM = b"HTTP/1.1 200 OK\r\nX-Request-Id: 1\r\nTransfer-Encoding: chunked\r\n"
GET = Request("GET", "/v1/kv/k", "", {}, None, write=False)


@pytest.mark.parametrize("livez", [RESTORED, NOT_ROUTED], ids=["livez", "no livez"])
async def test_streams_and_responses_of_the_predecessor_are_rejected(livez):
    heads = [OLD_STREAM, RESTORED, livez, RESTORED, livez, OLD]
    writers = []

    async def respond(reader, writer):
        writers.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(heads.pop(0) + b"\r\n")

    transport = HttpTransport()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as proxy:
        endpoint = "http://{}:{}".format(*proxy.sockets[0].getsockname())
        try:
            stream = await transport.open(endpoint, GET, begin_s=PATIENCE_S, idle_s=PATIENCE_S)
            for _ in range(2):
                assert (await transport.send(endpoint, GET, total_s=PATIENCE_S, idle_s=PATIENCE_S)).status == 200
            for attempt in (stream.read(), transport.send(endpoint, GET, total_s=PATIENCE_S, idle_s=PATIENCE_S)):
                with pytest.raises(Broken, match="older cluster"):
                    await attempt
        finally:
            await transport.close()
            for writer in writers:
                writer.close()
