"""Mutual TLS between peers, over real sockets and on both loops: peer identity, and which connections are dropped."""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.tls.reloader import CertificateReloader
from kvstore.transport import framing
from kvstore.transport.messages import Append, TimeoutNow
from kvstore.transport.peer_tls import PeerTls
from tests.support.security.pki import Pki
from tests.support.store.peers import CLUSTER, Node, RawPeer, on_every_loop, open_sockets, pair, raw_listener, started

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

UNREACHABLE = ("127.0.0.1", 1)  # the address of a peer that dials the node, but cannot be dialed


class TlsPeers:
    """A test CA, and nodes with certificates that it issued."""

    def __init__(self, directory: Path) -> None:
        self.pki = Pki(directory / "ours")
        self.foreign_pki = Pki(directory / "theirs")
        self.reloaders: dict[str, CertificateReloader] = {}

    def node(self, name: str, reloader: CertificateReloader | None = None, **settings: Any) -> Node:
        reloader = reloader or self.pki.reloader(name)
        self.reloaders[name] = reloader
        return Node(name, tls=PeerTls(reloader), **settings)

    def stolen_certificate(self, name: str, real: str) -> CertificateReloader:
        """A certificate reloader with the certificate of `real`, for a node that claims to be `name`. A real node
        refuses to start like this, but an attacker with a stolen certificate would not.
        """
        return self.pki.reloader(real)

    def refusals(self, node: str, listener: str, reason: str) -> float:
        return self.reloaders[node].counts.refused.get((listener, reason), 0)

    async def wait_for_refusals(self, node: str, listener: str, reason: str, times: int = 1) -> None:
        while self.refusals(node, listener, reason) < times:
            await asyncio.sleep(0.005)


@asynccontextmanager
async def tls_peers() -> AsyncIterator[TlsPeers]:
    with TemporaryDirectory() as directory:
        yield TlsPeers(Path(directory))


@on_every_loop
async def test_peers_with_certificates_connect_and_large_messages_arrive_intact() -> None:
    async with tls_peers() as peers:
        a = peers.node("a")
        b = peers.node("b")
        position = {"seq": 1, "prev_index": 1, "prev_term": 1, "commit_index": 1}
        sent = [
            Append(term, **position, sync_commit=False, reserve=False, entries=[(1, os.urandom(700_000))])
            for term in range(20)
        ]

        async with started(a, b):
            await pair(a, b)
            for message in sent:
                assert a.transport.send("b", message)
            assert b.transport.send("a", TimeoutNow(2))
            await b.events.until("message", "a", times=len(sent))
            await a.events.until("message", "b", TimeoutNow(2))

        assert b.events.messages() == sent
        assert peers.reloaders["a"].counts.refused == peers.reloaders["b"].counts.refused == {}
        assert peers.reloaders["a"].counts.handshakes.items() >= {"peer": 1, "peer_dial": 1, "http": 0}.items()


@on_every_loop
async def test_a_dialer_with_the_certificate_of_another_name_is_refused() -> None:
    async with tls_peers() as peers:
        with capture_logs() as logs:
            a = peers.node("a", peers={"b": UNREACHABLE})
            b = peers.node("b", peers.stolen_certificate("b", real="c"))
            async with started(a, b):
                b.transport.add_peer("a", a.address)
                await peers.wait_for_refusals("a", "peer", "wrong_name")
                assert a.transport.stats.handshakes_refused >= 1
                assert ("connected", "a") not in b.events.seen

        assert a.events.messages() == []
        line = next(line for line in logs if line["event"] == "tls_refused" and line["door"] == "peer")
        assert line["reason"] == "wrong_name"
        assert "its certificate is for c, localhost, not for b" in line["detail"]


@on_every_loop
async def test_dialer_sends_nothing_to_an_unexpected_peer() -> None:
    async with tls_peers() as peers:
        a = peers.node("a")
        c = peers.node("c", peers={"a": UNREACHABLE})
        async with started(a, c):
            a.transport.add_peer("b", c.address)  # the right CA, another node
            await peers.wait_for_refusals("a", "peer_dial", "wrong_name", times=2)
            assert a.transport.peer("b") is None
        assert c.transport.stats.frames_in == 0


@on_every_loop
async def test_foreign_expired_or_client_certificate_is_refused_for_peers() -> None:
    async with tls_peers() as peers:
        pki = peers.pki
        cases: dict[str, ssl.SSLContext] = {
            "unknown_ca": pki.context(peers.foreign_pki.node("b")),
            "expired": pki.context(pki.node("b", age_days=400)),
            "wrong_name": pki.context(pki.client("b")),
            "no_certificate": pki.context(),
            "version": pki.context(pki.node("b"), version_max="1.2"),
        }

        with capture_logs() as logs:
            a = peers.node("a", peers={"b": UNREACHABLE})
            async with started(a):
                for reason, context in cases.items():
                    context.check_hostname = False
                    with suppress(OSError, ssl.SSLError):
                        peer = RawPeer(*await asyncio.open_connection(*a.address, ssl=context))
                        peer.send_hello("b")
                        with suppress(ssl.SSLError):
                            reply = await peer.read_greeting()
                            assert reply is None or isinstance(reply, framing.Refusal)
                        peer.writer.transport.abort()
                    await peers.wait_for_refusals("a", "peer", reason)

        assert a.events.seen == []
        details = {line["reason"]: line["detail"] for line in logs if line["event"] == "tls_refused"}
        assert details.keys() == cases.keys()


@on_every_loop
async def test_both_sides_report_a_ca_mismatch() -> None:
    async with tls_peers() as peers:
        a = peers.node("a")
        b = peers.node("b", peers.foreign_pki.reloader("b"))
        async with started(a, b):
            a.transport.add_peer("b", b.address)
            await peers.wait_for_refusals("a", "peer_dial", "unknown_ca")
            await peers.wait_for_refusals("b", "peer", "rejected")


@on_every_loop
async def test_dialer_learns_of_certificate_refusal_after_its_handshake_completes() -> None:
    async with tls_peers() as peers:
        # b trusts both CAs and a only one. b's certificate is from the other; a checks it after b has finished.
        a = peers.node("a", peers={"b": UNREACHABLE})
        cert, key = peers.foreign_pki.node("b")
        both = peers.foreign_pki.directory / "both.pem"
        both.write_bytes(peers.pki.ca.read_bytes() + peers.foreign_pki.ca.read_bytes())
        files = peers.pki.files("b")._replace(cert=str(cert), key=str(key), ca=str(both))
        b = peers.node("b", CertificateReloader(files, "b"))

        async with started(a, b):
            b.transport.add_peer("a", a.address)
            await peers.wait_for_refusals("a", "peer", "unknown_ca")
            await peers.wait_for_refusals("b", "peer_dial", "rejected")


@on_every_loop
async def test_plaintext_and_tls_peers_cannot_connect() -> None:
    async with tls_peers() as peers:
        a = peers.node("a", peers={"b": UNREACHABLE})
        plain = Node("b", peers={"a": UNREACHABLE})
        async with started(a, plain):
            plain.transport.add_peer("a", a.address)
            a.transport.add_peer("b", plain.address)

            await peers.wait_for_refusals("a", "peer", "not_tls")
            counts = peers.reloaders["a"].counts
            while not sum(count for (listener, _), count in counts.refused.items() if listener == "peer_dial"):
                await asyncio.sleep(0.005)
            while plain.transport.stats.bad_frames == 0:
                await asyncio.sleep(0.005)

        assert a.events.seen == []
        assert ("connected", "a") not in plain.events.seen


@on_every_loop
async def test_garbage_truncated_and_replayed_handshakes_are_counted_and_dropped() -> None:
    async with tls_peers() as peers:
        a = peers.node("a")
        b = peers.node("b")
        async with started(a, b):
            a.transport.add_peer("b", b.address)
            # Relays and records the bytes that b sends to a.
            recorded = bytearray()
            relays: list[asyncio.Task[Any] | None] = []

            async def relay(near: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
                relays.append(asyncio.current_task())
                far, far_out = await asyncio.open_connection(*a.address)

                async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, recording: bytearray) -> None:
                    with suppress(ConnectionError):
                        while data := await source.read(65_536):
                            recording += data
                            sink.write(data)
                    sink.close()

                await asyncio.gather(copy(near, far_out, recorded), copy(far, near_out, bytearray()))

            server = await asyncio.start_server(relay, "127.0.0.1", 0)
            b.transport.add_peer("a", server.sockets[0].getsockname()[:2])
            await b.events.until("connected", "a")
            assert b.transport.send("a", TimeoutNow(7))
            await a.events.until("message", "b", TimeoutNow(7))

            for sent, reason in (
                (b"\x16\x03\x01\x02\x00" + os.urandom(512), "garbled"),
                (bytes(recorded[:100]), "closed"),
                (bytes(recorded), "garbled"),
            ):
                before = peers.refusals("a", "peer", reason)
                reader, writer = await asyncio.open_connection(*a.address)
                writer.write(sent)
                writer.write_eof()
                await peers.wait_for_refusals("a", "peer", reason, times=int(before) + 1)
                with suppress(ConnectionError):
                    await reader.read()
                writer.close()

            assert a.events.count("message") == 1
            assert b.transport.send("a", TimeoutNow(8))  # the real one was not disturbed
            await a.events.until("message", "b", TimeoutNow(8))

            server.close()
            await b.transport.close()
            await asyncio.gather(*(each for each in relays if each is not None))
            await server.wait_closed()


@on_every_loop
async def test_restored_directory_is_accepted_and_truncated_frame_is_counted() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        for incarnation in (5, 4, 6):
            peer = await RawPeer.dial(a.address)
            hello = framing.Hello(1, CLUSTER, "b", "id-b", incarnation, "http://b")
            peer.writer.write(framing.encode_greeting(hello))
            assert isinstance(await peer.read_greeting(), framing.Hello)
            peer.writer.write_eof()
            await peer.read_rest()  # until the node has closed its end too
            await peer.close()
        assert a.transport.stats.handshakes_refused == 0

        peer = await RawPeer.dial(a.address)
        peer.send_hello("b", identity="id-b2")
        assert isinstance(await peer.read_greeting(), framing.Hello)  # another directory has its own incarnations
        peer.writer.write(framing.encode_message(TimeoutNow(1))[:-1])
        await peer.close()
        while a.transport.stats.truncated_frames == 0:
            await asyncio.sleep(0.005)
        assert a.events.messages() == []

        # Messages without a preceding hello, as from a recorded conversation, get no greeting.
        peer = await RawPeer.dial(a.address)
        peer.writer.write(framing.encode_message(TimeoutNow(1)))
        assert await peer.read_rest() == b""
        await peer.close()
        assert a.transport.stats.bad_frames == 1


@on_every_loop
async def test_peer_hanging_in_the_handshake_is_dropped_and_redialed() -> None:
    original = limits.TLS_HANDSHAKE_S_MAX
    limits.TLS_HANDSHAKE_S_MAX = 0.1  # type: ignore[misc]
    try:
        async with tls_peers() as peers:
            a = peers.node("a")
            async with raw_listener() as (address, accepted), started(a):
                a.transport.add_peer("b", address)
                await accepted.get()
                await peers.wait_for_refusals("a", "peer_dial", "timeout")
                await accepted.get()
    finally:
        limits.TLS_HANDSHAKE_S_MAX = original  # type: ignore[misc]


async def test_close_during_handshakes_leaks_nothing() -> None:
    async with tls_peers() as peers:
        sockets = open_sockets()
        tasks = asyncio.all_tasks()
        for turns in (*range(8), 20):
            a = peers.node("a")
            b = peers.node("b")
            async with started(a, b):
                a.transport.add_peer("b", b.address)
                b.transport.add_peer("a", a.address)
                for _ in range(turns):
                    await asyncio.sleep(0)

            await asyncio.sleep(0)  # a closed transport releases its socket one iteration later
            assert (open_sockets() - sockets, asyncio.all_tasks() - tasks) == (set(), set()), f"after {turns} turns"
