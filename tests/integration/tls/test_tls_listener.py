"""TLS for clients, over real sockets: accepted and refused handshakes, and slow clients."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.errors import CannotConnect
from kvstore.http import HttpServer
from kvstore.redis import RedisServer
from kvstore.redis.client import RedisClient
from kvstore.telemetry.metrics import Metrics
from kvstore.tls.reloader import CertificateReloader
from kvstore.tls.stream import TlsStream
from tests.support.security.pki import Pki
from tests.support.servers.memory_store import MemoryStore
from tests.support.servers.redis_server import RedisFixture
from tests.support.steady import eventually

PATIENCE_S = 20.0
PROTOCOLS = ("http", "redis")
PING = {"http": b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n", "redis": b"PING\r\n"}
PONG = {"http": b"200 OK", "redis": b"+PONG"}


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Any], None]:
    """Runs a coroutine on asyncio's loop or on uvloop.

    An error that reaches the loop's exception handler fails the test.
    """

    def run_on_loop(main: Any) -> None:
        errors: list[dict[str, Any]] = []

        async def main_with_timeout() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
            await asyncio.wait_for(main, PATIENCE_S)

        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(main_with_timeout())
        assert errors == []

    return run_on_loop


@asynccontextmanager
async def tls_server(protocol: str, reloader: CertificateReloader) -> AsyncIterator[tuple[str, int]]:
    server: HttpServer | RedisServer
    if protocol == "http":
        server = HttpServer(
            MemoryStore(), Metrics(), listen=("127.0.0.1", 0), tls=reloader, shutdown_s=1.0, drain_s=0.05
        )
    else:
        server = RedisServer(
            MemoryStore(), Metrics(), listen=("127.0.0.1", 0), tls=reloader, shutdown_s=1.0, drain_s=0.05
        )
    await server.start()
    try:
        yield server.address
    finally:
        await server.close()


async def is_served(protocol: str, address: tuple[str, int], context: ssl.SSLContext) -> bool:
    """Whether a client with `context` is served, within one connection."""
    try:
        reader, writer = await asyncio.open_connection(*address, ssl=context)
    except OSError, ssl.SSLError:
        return False
    try:
        writer.write(PING[protocol])
        return PONG[protocol] in await reader.read(4_096)
    except OSError, ssl.SSLError:
        return False
    finally:
        writer.transport.abort()


async def wait_for_refusals(reloader: CertificateReloader, protocol: str, reason: str, times: int = 1) -> None:
    while reloader.counts.refused.get((protocol, reason), 0) < times:
        await asyncio.sleep(0.005)  # counted by callbacks of the loop that the test shares


def refusal_logs(logs: list[Any], protocol: str, reason: str) -> list[Any]:
    found = [
        line
        for line in logs
        if line["event"] == "tls_refused" and (line["door"], line["reason"]) == (protocol, reason) and line["detail"]
    ]
    assert all(line["address"].startswith("127.0.0.1:") for line in found)
    return found


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_client_trusting_the_ca_is_served_with_or_without_certificate(
    protocol: str, run: Callable[[Any], None], tmp_path: Path
) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1")
        async with tls_server(protocol, reloader) as address:
            assert await is_served(protocol, address, pki.context())
            assert await is_served(protocol, address, pki.context(pki.client()))
            assert reloader.counts.handshakes[protocol] == 2
        assert reloader.counts.refused == {}

    run(main())


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_bad_clients_are_refused_with_reasons_and_good_ones_served(
    protocol: str, run: Callable[[Any], None], tmp_path: Path
) -> None:
    pki = Pki(tmp_path / "a")
    foreign_pki = Pki(tmp_path / "b")
    # A client with a certificate from its own CA, which still trusts this node.
    foreign = pki.context(foreign_pki.client())
    cases: dict[str, ssl.SSLContext] = {
        "no_certificate": pki.context(),
        "unknown_ca": foreign,
        "expired": pki.context(pki.client("old", age_days=400)),
        "version": pki.context(pki.client(), version_max="1.2"),
    }

    async def main() -> None:
        reloader = pki.reloader("n1", client_auth="required")
        with capture_logs() as logs:
            async with tls_server(protocol, reloader) as address:
                for reason, context in cases.items():
                    assert not await is_served(protocol, address, context), reason
                    await wait_for_refusals(reloader, protocol, reason)
                    assert len(refusal_logs(logs, protocol, reason)) == 1
                assert await is_served(protocol, address, pki.context(pki.client()))

        assert reloader.counts.refused == {(protocol, reason): 1 for reason in cases}
        assert reloader.counts.pending[protocol] == 0

    run(main())


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_client_that_does_not_trust_the_node_is_counted_as_such(
    protocol: str, run: Callable[[Any], None], tmp_path: Path
) -> None:
    pki = Pki(tmp_path / "a")
    foreign_pki = Pki(tmp_path / "b")

    async def main() -> None:
        reloader = pki.reloader("n1")
        async with tls_server(protocol, reloader) as address:
            assert not await is_served(protocol, address, foreign_pki.context())
            # asyncio's client closes the connection silently; others send an alert, which counts as "rejected".
            await wait_for_refusals(reloader, protocol, "closed")

    run(main())


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_plaintext_client_gets_a_tls_hint_in_its_own_protocol(
    protocol: str, run: Callable[[Any], None], tmp_path: Path
) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1")
        with capture_logs() as logs:
            async with tls_server(protocol, reloader) as address:
                reader, writer = await asyncio.open_connection(*address)
                writer.write(PING[protocol])
                response = await reader.read()
                assert response.startswith(b"HTTP/1.1 400" if protocol == "http" else b"-ERR")
                assert b"this port requires TLS" in response
                writer.close()
                await wait_for_refusals(reloader, protocol, "not_tls")
        assert len(refusal_logs(logs, protocol, "not_tls")) == 1

    run(main())


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_older_tls_version_is_accepted_when_allowed(protocol: str, run: Callable[[Any], None], tmp_path: Path) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1", client_auth="required", version_min="1.2")
        async with tls_server(protocol, reloader) as address:
            for version_max in ("1.2", None):
                assert await is_served(protocol, address, pki.context(pki.client(), version_max=version_max))
            assert not await is_served(protocol, address, pki.context(version_max="1.2"))
            await wait_for_refusals(reloader, protocol, "no_certificate")

    run(main())


def test_bench_redis_client_supports_tls_and_explains_failures(run: Callable[[Any], None], tmp_path: Path) -> None:
    pki = Pki(tmp_path / "a")
    foreign_pki = Pki(tmp_path / "b")

    async def main() -> None:
        async with tls_server("redis", pki.reloader("n1", client_auth="required")) as (host, port):
            address = f"{host}:{port}"
            level = (b"KV.LEVEL", b"quorum")
            async with RedisClient(address, level, tls=pki.tls("bench")) as client:
                assert await client.one(b"SET", b"k", b"v", timeout_s=5) == b"OK"
                assert await client.one(b"GET", b"k", timeout_s=5) == b"v"

            for tls in (pki.tls(), foreign_pki.tls("bench"), None):
                async with RedisClient(address, level, tls=tls) as client:
                    with pytest.raises(CannotConnect):
                        await client.one(b"SET", b"k", b"w", timeout_s=5)

    run(main())


def test_refusal_is_logged_once_and_counted_every_time(run: Callable[[Any], None], tmp_path: Path) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1")
        with capture_logs() as logs:
            async with tls_server("http", reloader) as address:
                for _ in range(20):
                    _, writer = await asyncio.open_connection(*address)
                    writer.write(b"nonsense")
                    writer.close()
                await wait_for_refusals(reloader, "http", "not_tls", times=20)
        assert len(refusal_logs(logs, "http", "not_tls")) == 1

    run(main())


def test_slow_handshakes_are_dropped_and_do_not_block_other_clients(
    run: Callable[[Any], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pki = Pki(tmp_path)
    monkeypatch.setattr(limits, "TLS_HANDSHAKES_PENDING_MAX", 4)
    monkeypatch.setattr(limits, "TLS_HANDSHAKE_S_MAX", 3_600.0)

    async def start_slow_handshakes(address: tuple[str, int], count: int) -> list[Any]:
        """Each client sends the start of a handshake record, and never completes it: slow-loris."""
        clients = [await asyncio.open_connection(*address) for _ in range(count)]
        for _, writer in clients:
            if not writer.is_closing():
                writer.write(b"\x16\x03\x01")
        return clients

    async def assert_dropped(clients: list[Any]) -> None:
        for reader, writer in clients:
            with suppress(ConnectionError):
                assert await reader.read() == b""
            writer.close()

    async def main() -> None:
        reloader = pki.reloader("n1")
        async with tls_server("http", reloader) as address:
            crowd = await start_slow_handshakes(address, count=12)
            await wait_for_refusals(reloader, "http", "crowded", times=8)
            assert reloader.counts.pending["http"] <= 4
            assert await is_served("http", address, pki.context())  # evicts a slow client
            await eventually(lambda: sum(bool(reader.at_eof() or reader.exception()) for reader, _ in crowd) >= 8)
        await assert_dropped(crowd)

        # The time limit is short only now, when no honest client has to meet it.
        monkeypatch.setattr(limits, "TLS_HANDSHAKE_S_MAX", 0.1)
        async with tls_server("http", reloader) as address:
            slow = await start_slow_handshakes(address, count=3)
            await wait_for_refusals(reloader, "http", "timeout", times=3)
            await eventually(lambda: not reloader.counts.pending["http"])
            await assert_dropped(slow)

    run(main())


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_connection_over_the_limit_gets_its_error_over_tls(
    protocol: str, run: Callable[[Any], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pki = Pki(tmp_path)
    monkeypatch.setattr(limits, f"{protocol.upper()}_CONNECTIONS_MAX", 0)

    async def main() -> None:
        async with tls_server(protocol, pki.reloader("n1")) as address:
            reader, writer = await asyncio.open_connection(*address, ssl=pki.context())
            assert (b" 429 " if protocol == "http" else b"max number of clients") in await reader.readline()
            await reader.read()
            writer.close()

    run(main())


def test_invalid_handshake_after_the_first_byte_counts_as_garbled(run: Callable[[Any], None], tmp_path: Path) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1")
        async with tls_server("http", reloader) as address:
            _, writer = await asyncio.open_connection(*address)
            writer.write(b"\x16\x03\x01\x00\x10" + b"\xff" * 16)
            await wait_for_refusals(reloader, "http", "garbled")
            writer.close()

    run(main())


def test_large_values_and_pipelines_pass_and_replies_follow_half_close(
    run: Callable[[Any], None], tmp_path: Path
) -> None:
    pki = Pki(tmp_path)

    async def main() -> None:
        reloader = pki.reloader("n1")
        value = bytes(range(256)) * 4_000
        async with tls_server("redis", reloader) as address:
            reader, writer = await asyncio.open_connection(*address, ssl=pki.context())
            writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n" % (len(value), value))
            writer.write(b"GET k\r\n" * 20)
            expected = b"+OK\r\n" + (b"$%d\r\n%b\r\n" % (len(value), value)) * 20
            assert await reader.readexactly(len(expected)) == expected
            writer.close()
            await writer.wait_closed()

        async with tls_server("http", reloader) as address:
            reader, writer = await asyncio.open_connection(*address, ssl=pki.context())
            writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(value) + value)
            assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
            await reader.readuntil(b"}")

            # A whole request in one write, larger than a TLS record, still takes the fast path.
            small = value[:20_000]
            writer.write(b"PUT /v1/kv/s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(small) + small)
            await reader.readuntil(b"}")

            writer.write(b"GET /v1/kv/k HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert (await reader.read()).endswith(value)
            writer.close()

    run(main())


async def test_large_values_pass_through_the_buffers_of_openssl_in_small_parts(tmp_path, monkeypatch):
    """Those buffers keep their largest size until the connection ends."""
    sizes = []
    pki = Pki(tmp_path)
    value = bytes(range(256)) * 4_000

    class MeasuredBuffer:
        def __init__(self, buffer):
            self._buffer = buffer

        def __getattr__(self, name):
            sizes.append(self._buffer.pending)
            return getattr(self._buffer, name)

    def connection_made(stream, transport, original=TlsStream.connection_made):
        original(stream, transport)
        stream._in = MeasuredBuffer(stream._in)
        stream._out = MeasuredBuffer(stream._out)

    monkeypatch.setattr(TlsStream, "connection_made", connection_made)
    async with RedisFixture(tls=pki.reloader("n1"), drain_s=0.0) as node:
        client = await node.connect(ssl=pki.context())
        await client.call("SET", "page", value)
        assert await client.call("GET", "page") == value
    assert limits.TLS_RECORD_BYTES <= max(sizes) < 2 * limits.TLS_RECORD_BYTES
