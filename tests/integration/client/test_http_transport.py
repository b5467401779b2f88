"""The client's HTTP implementation, given responses that a node would not send but an intermediary might."""

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore import limits
from kvstore.client._http.pool import HttpTransport
from kvstore.client._http.reasons import distrust_reason
from kvstore.client.transport import AttemptFailed, Broken, NotSent, Reply, Request, TimedOut
from tests.support.security.pki import Pki

GET = Request("GET", "/v1/kv/a", "level=one", {"Accept": "*/*"}, None, write=False)


class ScriptedServer:
    """Responds to each request with the next of `responses`; None closes the connection. Records the requests."""

    def __init__(self, *responses: bytes | None) -> None:
        self.responses = list(responses)
        self.requests: list[bytes] = []
        self.connections = 0
        self.endpoint = ""

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while self.responses:
                self.requests.append(await reader.readuntil(b"\r\n\r\n"))
                response = self.responses.pop(0)
                if response is None:
                    break
                writer.write(response)
                await writer.drain()
        writer.close()


@contextlib.asynccontextmanager
async def serving(*responses: bytes | None) -> AsyncIterator[tuple[ScriptedServer, HttpTransport]]:
    server = ScriptedServer(*responses)
    listening = await asyncio.start_server(server.handle, "127.0.0.1", 0)
    server.endpoint = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    transport = HttpTransport()
    try:
        yield server, transport
    finally:
        await transport.close()
        listening.close()


async def send(server: ScriptedServer, transport: HttpTransport, request: Request = GET, idle_s: float = 5.0) -> Reply:
    return await transport.send(server.endpoint, request, total_s=5.0, idle_s=idle_s)


async def test_request_contains_only_what_was_given() -> None:
    async with serving(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nKV-Stamp: 1.2.a.3\r\n\r\nok") as (server, transport):
        reply = await send(server, transport)

    host = server.endpoint.removeprefix("http://").encode()
    assert server.requests == [b"GET /v1/kv/a?level=one HTTP/1.1\r\nHost: " + host + b"\r\nAccept: */*\r\n\r\n"]
    assert (reply.status, reply.body, reply.headers.get("kv-STAMP")) == (200, b"ok", "1.2.a.3")


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n4\r\ndefg\r\n0\r\n\r\n", id="chunked"
        ),
        pytest.param(
            b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nabcdefg",
            id="after early hints",
        ),
    ],
)
async def test_connection_is_reused_after_a_complete_response(response: bytes) -> None:
    async with serving(response, response, response) as (server, transport):
        assert [(await send(server, transport)).body for _ in range(3)] == [b"abcdefg"] * 3
    assert server.connections == 1


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok", id="close header"),
        pytest.param(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok", id="HTTP 1.0"),
    ],
)
async def test_closing_connection_is_not_reused(response: bytes) -> None:
    async with serving(response, response) as (server, transport):
        assert [(await send(server, transport)).body for _ in range(2)] == [b"ok", b"ok"]
    assert server.connections == 2


async def test_body_may_be_delimited_by_connection_close() -> None:
    async with serving(b"HTTP/1.0 200 OK\r\n\r\nall of it") as (server, transport):
        assert (await send(server, transport)).body == b"all of it"


@pytest.mark.parametrize(
    ("response", "failure", "words"),
    [
        pytest.param(None, Broken, "the other side closed the connection", id="none"),
        pytest.param(
            b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", Broken, "in the middle of the response", id="truncated"
        ),
        pytest.param(b"SSH-2.0-OpenSSH_9.2\r\n", Broken, "not HTTP", id="another protocol"),
        pytest.param(
            b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok", Broken, "not HTTP", id="two lengths"
        ),
    ],
)
async def test_incomplete_or_malformed_response_is_reported(
    response: bytes | None, failure: type[AttemptFailed], words: str
) -> None:
    async with serving(response) as (server, transport):
        with pytest.raises(failure, match=words):
            await send(server, transport)


async def test_silent_server_times_out_the_attempt() -> None:
    async with serving(b"", b"") as (server, transport):
        with pytest.raises(TimedOut, match="no response in time"):
            await send(server, transport, idle_s=0.05)


async def test_trailing_bytes_are_not_parsed_as_the_next_response() -> None:
    response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
    async with serving(response + b"ok" + response + b"no", response + b"ok") as (server, transport):
        assert (await send(server, transport)).body == b"ok"
        assert (await send(server, transport)).body == b"ok"
    assert server.connections == 2


@pytest.mark.parametrize("value", ["a\r\nX-Other: b", "a\nb", "a\0b"])
async def test_header_injection_is_prevented(value: str) -> None:
    async with serving(b"") as (server, transport):
        with pytest.raises(NotSent, match="line end"):
            await send(server, transport, GET._replace(headers={"Authorization": value}))
    assert server.requests == []


async def test_oversized_response_is_not_buffered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CLIENT_ANSWER_BYTES_MAX", 1000)
    async with serving(b"HTTP/1.1 200 OK\r\nContent-Length: 1001\r\n\r\n" + b"x" * 1001) as (server, transport):
        with pytest.raises(Broken, match="longer than any response"):
            await send(server, transport)


async def test_a_stream_is_read_at_the_speed_of_its_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CLIENT_STREAM_BYTES_MAX", 64 << 10)
    size = 32 << 20
    async with serving(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + b"x" * size) as (server, transport):
        stream = await transport.open(server.endpoint, GET, begin_s=5.0, idle_s=5.0)
        assert stream.status == 200

        read = 0
        longest = 0
        while part := await stream.read():
            read += len(part)
            longest = max(longest, len(part))

        assert (read, await stream.read()) == (size, b"")
        # One read from the socket may exceed the limit.
        assert longest <= (64 << 10) + (256 << 10)
        stream.close()


async def test_a_closed_stream_wakes_its_reader() -> None:
    async with serving(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n", b"") as (server, transport):
        stream = await transport.open(server.endpoint, GET, begin_s=5.0, idle_s=5.0)
        assert await stream.read() == b"a"

        reading = asyncio.create_task(stream.read())
        await asyncio.sleep(0)
        stream.close()
        with pytest.raises(Broken, match="closed on this side"):
            await reading


async def test_the_next_address_of_a_host_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok") as (server, transport):
        port = int(server.endpoint.rpartition(":")[2])
        loop = asyncio.get_running_loop()
        found = [
            (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))
            for host in ("127.0.0.2", "127.0.0.1")
        ]

        async def getaddrinfo(*_: object, **__: object) -> list[object]:
            return list(found)

        monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
        server.endpoint = f"http://node.example:{port}"
        assert (await send(server, transport)).body == b"ok"
    assert f"Host: node.example:{port}".encode() in server.requests[0]


@pytest.mark.parametrize(
    ("code", "message", "advice"),
    [
        (9, "not yet valid", "check its dates"),
        (10, "expired", "check its dates"),
        (2, "no issuer", "name its CA"),
        (62, "mismatch", "a name or address that it lists"),
    ],
)
def test_advice_fits_the_reason_why_a_certificate_is_not_trusted(code, message, advice) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = code
    error.verify_message = message
    assert advice in distrust_reason(error)


def test_names_are_resolved_while_the_default_executor_is_busy() -> None:
    async def run():
        loop = asyncio.get_running_loop()
        done = threading.Event()
        async with serving(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok") as (server, transport):
            server.endpoint = server.endpoint.replace("127.0.0.1", "localhost")
            loop.set_default_executor(ThreadPoolExecutor(1))
            loop.run_in_executor(None, done.wait)
            try:
                return await send(server, transport)
            finally:
                done.set()

    assert asyncio.run(run()).body == b"ok"


def test_response_is_complete_although_a_tls_proxy_closes_at_once(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.client._http.pool._READ_BYTES", 64)  # so that any body needs many reads
    pki = Pki(tmp_path)
    body = bytes(50_000)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pki.node("n1"))

    def serve():
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    async def run():
        transport = HttpTransport(pki.tls())
        try:
            return await transport.send(f"https://127.0.0.1:{listener.getsockname()[1]}", GET, total_s=60, idle_s=60)
        finally:
            await transport.close()

    monkeypatch.setattr(limits, "CONNECT_S_MAX", 60)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        assert asyncio.run(run()).body == body
