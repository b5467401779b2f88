"""Peer transports on loopback, and raw peers."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest
import uvloop

from kvstore.transport import framing
from kvstore.transport.interfaces import Peer, TransportEvents
from kvstore.transport.messages import Message
from kvstore.transport.peers import PeerTransport

CLUSTER = "c1"
PATIENCE_S = 20.0


def run_without_leaks(test: Callable[[], Awaitable[Any]], new_loop: Callable[[], asyncio.AbstractEventLoop]) -> Any:
    """Run an async test, and return its result. A leaked task or socket, or an unhandled loop error, fails it."""
    errors: list[dict[str, Any]] = []

    async def main() -> Any:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        sockets_before = open_sockets()

        result = await asyncio.wait_for(test(), PATIENCE_S)

        await asyncio.sleep(0)  # a closed transport releases its socket one iteration after its last callback
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert open_sockets() <= sockets_before
        return result

    with asyncio.Runner(loop_factory=new_loop) as runner:
        result = runner.run(main())
    assert errors == []
    return result


def at_each_turn(interrupt: Callable[[int], Awaitable[bool]]) -> None:
    """Run `interrupt(turn)` on uvloop for turn 1, 2 and so on, until it returns that it came too late.

    Each turn has its own time limit and its own check for leaks.
    """
    turn = 1
    while not run_without_leaks(partial(interrupt, turn), uvloop.new_event_loop):
        turn += 1
    assert turn > 3


def on_every_loop(test: Callable[[], Awaitable[None]]) -> Callable[[Any], None]:
    """Run an async test on asyncio and on uvloop, with `run_without_leaks`."""

    @pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
    def run(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        run_without_leaks(test, new_loop)

    run.__name__ = test.__name__
    run.__doc__ = test.__doc__
    return run


def open_sockets() -> set[str]:
    """The open sockets of this process. Sockets leaked by earlier tests may be collected at any time."""
    files = set()
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            files.add(os.readlink(f"/proc/self/fd/{fd}"))
    return {file for file in files if file.startswith("socket:")}


class EventRecorder:
    """Records a transport's events in order, and lets a test wait for them."""

    def __init__(self) -> None:
        self.seen: list[tuple[Any, ...]] = []
        self._changed = asyncio.Event()
        self.on_message: Callable[[str, Message], None] | None = None

    def peer_connected(self, peer: Peer) -> None:
        self._add("connected", peer.name)

    def peer_disconnected(self, name: str) -> None:
        self._add("disconnected", name)

    def peer_dial_failed(self, name: str) -> None:
        pass  # how often it happens depends on the machine's speed

    def peer_lost(self, name: str) -> None:
        self._add("lost", name)

    def peer_refuses_start(self, name: str, _reason: str) -> None:
        self._add("refuses_start", name)

    def peer_runs_twice(self, name: str, _detail: str) -> None:
        self._add("runs_twice", name)

    def peer_message(self, name: str, message: Message, more: bool = False) -> None:
        self._add("message", name, message)
        if self.on_message is not None:
            self.on_message(name, message)

    def _add(self, *event: Any) -> None:
        self.seen.append(event)
        self._changed.set()

    def count(self, *event: Any) -> int:
        """The number of recorded events that start with `event`."""
        return sum(seen[: len(event)] == event for seen in self.seen)

    async def until(self, *event: Any, times: int = 1) -> None:
        """Wait until `times` events that start with `event` are recorded."""
        while self.count(*event) < times:
            self._changed.clear()
            await self._changed.wait()

    def messages(self) -> list[Message]:
        return [event[2] for event in self.seen if event[0] == "message"]


class Node:
    """A transport with its recorder."""

    def __init__(self, name: str, **settings: Any) -> None:
        self.events = EventRecorder()
        events: TransportEvents = self.events
        identity = settings.pop("identity", f"id-{name}")
        incarnation = settings.pop("incarnation", 1)
        hello = Peer(name, identity, incarnation, f"http://{name}")
        self.transport = PeerTransport(
            hello=hello._replace(features=settings.pop("features", hello.features)),
            cluster_id=settings.pop("cluster_id", CLUSTER),
            listen=settings.pop("listen", ("127.0.0.1", 0)),
            peers=settings.pop("peers", {}),
            events=events,
            authorize=settings.pop("authorize", lambda peer: None),
            **settings,
        )

    @property
    def address(self) -> tuple[str, int]:
        assert self.transport.address is not None
        return self.transport.address


@asynccontextmanager
async def started(*nodes: Node) -> AsyncIterator[None]:
    try:
        for node in nodes:
            await node.transport.start()
        yield
    finally:
        for node in nodes:
            await node.transport.close()


async def pair(a: Node, b: Node) -> None:
    """Make `a` and `b` peers of each other, and wait until both directions are connected."""
    a.transport.add_peer("b", b.address)
    b.transport.add_peer("a", a.address)
    await a.events.until("connected", "b")
    await b.events.until("connected", "a")


class RawPeer:
    """A peer connection whose bytes the test writes and reads itself."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._decoder = framing.FrameDecoder()

    @classmethod
    async def dial(cls, address: tuple[str, int]) -> RawPeer:
        return cls(*await asyncio.open_connection(*address))

    def send_hello(
        self, name: str, cluster_id: str = CLUSTER, identity: str | None = None, protocol: int = 1, starts: int = 1
    ) -> None:
        hello = framing.Hello(protocol, cluster_id, name, identity or f"id-{name}", starts, f"http://{name}")
        self.writer.write(framing.encode_greeting(hello))

    async def read_greeting(self) -> framing.Greeting | None:
        """The next frame as a greeting, or None at the end of the connection."""
        payload = await self._payload()
        return None if payload is None else framing.decode_greeting(payload)

    async def read_message(self) -> Message | None:
        """The next frame as a message, or None at the end of the connection."""
        payload = await self._payload()
        return None if payload is None else framing.decode_message(payload)

    async def _payload(self) -> bytes | None:
        while (payload := self._decoder.next_payload()) is None:
            data = await self.read_rest(1 << 16)
            if not data:
                return None
            self._decoder.feed(data)
        return payload

    async def read_rest(self, size: int = -1) -> bytes:
        """Read until the other side closes or resets the connection."""
        try:
            return await self.reader.read(size)
        except ConnectionError:
            return b""

    async def close(self) -> None:
        self.writer.close()
        with suppress(ConnectionError):
            await self.writer.wait_closed()


@asynccontextmanager
async def raw_listener(*, small_buffer: bool = False) -> AsyncIterator[tuple[tuple[str, int], asyncio.Queue[RawPeer]]]:
    """A port whose connections are queued as RawPeers."""
    accepted: asyncio.Queue[RawPeer] = asyncio.Queue()
    peers: list[RawPeer] = []

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peers.append(RawPeer(reader, writer))
        accepted.put_nowait(peers[-1])

    listener = socket.socket()
    if small_buffer:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    listener.bind(("127.0.0.1", 0))
    server = await asyncio.start_server(accept, sock=listener, limit=4_096)

    try:
        yield listener.getsockname()[:2], accepted
    finally:
        server.close()
        for peer in peers:
            await peer.close()
        await server.wait_closed()
