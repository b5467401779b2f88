"""Peer connections over real loopback sockets, on the loop of asyncio and on uvloop."""

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from typing import Any

import pytest
import uvloop

from kvstore import limits
from kvstore.transport import connection, framing
from kvstore.transport.interfaces import Peer, Transport
from kvstore.transport.messages import Append, Call, Message, ReadRound, TimeoutNow
from tests.support.store.peers import (
    PATIENCE_S,
    Node,
    RawPeer,
    on_every_loop,
    open_sockets,
    pair,
    raw_listener,
    started,
)

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

UNREACHABLE = ("127.0.0.1", 1)  # the address of a peer that dials the node, but cannot be dialed


def append_of_size(size: int, *, term: int) -> Append:
    """A message with one entry of `size` random bytes, which cannot be compressed."""
    entries = [(1, os.urandom(size))]
    return Append(
        term, seq=1, prev_index=1, prev_term=1, commit_index=1, sync_commit=False, reserve=False, entries=entries
    )


class ManualHandshakeTimers:
    """A replacement for `call_later` that holds handshake deadlines until `fire` is called.

    Other timers run normally.
    """

    def __init__(self) -> None:
        self.handshakes: list[_Timer] = []

    def __call__(self, delay_s: float, callback: Callable[[], Any]) -> Any:
        if delay_s != limits.HANDSHAKE_S_MAX:
            return asyncio.get_running_loop().call_later(delay_s, callback)
        self.handshakes.append(_Timer(callback))
        return self.handshakes[-1]

    def fire(self) -> int:
        """Fire every deadline that was not cancelled, and return their number."""
        due = [held for held in self.handshakes if not held.cancelled]
        self.handshakes.clear()
        for held in due:
            held.callback()
        return len(due)


class _Timer:
    def __init__(self, callback: Callable[[], Any]) -> None:
        self.callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


@on_every_loop
async def test_both_directions_connect_and_identify_the_peer() -> None:
    a = Node("a", incarnation=3)
    b = Node("b", incarnation=4)
    transport: Transport = a.transport
    assert transport.peer("b") is None

    async with started(a, b):
        assert a.transport.peer("b") is None
        assert a.transport.send("b", TimeoutNow(1)) is False

        await pair(a, b)
        b_as_peer = a.transport.peer("b")
        a_as_peer = b.transport.peer("a")
        assert b_as_peer is not None
        assert a_as_peer is not None
        assert 0 < b_as_peer.start != a_as_peer.start > 0
        assert b_as_peer == Peer("b", "id-b", 4, "http://b", start=b_as_peer.start, identity_position=(0, 0))
        assert a_as_peer == Peer("a", "id-a", 3, "http://a", start=a_as_peer.start, identity_position=(0, 0))

        assert a.transport.send("b", TimeoutNow(1)) is True
        assert b.transport.send("a", TimeoutNow(2)) is True
        await a.events.until("message", "b", TimeoutNow(2))
        await b.events.until("message", "a", TimeoutNow(1))

    assert a.transport.peer("b") is None
    assert a.transport.send("b", TimeoutNow(1)) is False


@on_every_loop
async def test_messages_of_all_sizes_arrive_in_order() -> None:
    a = Node("a")
    b = Node("b")
    sizes = (0, 1, 100, limits.FRAME_COMPRESS_BYTES_MIN + 1, 300_000, 3_000_000)
    sent: list[Message] = []
    for number in range(600):
        size = sizes[number % 5] if number % 100 else sizes[5]
        sent.append(append_of_size(size, term=number))

    async with started(a, b):
        await pair(a, b)
        for start in range(0, len(sent), 50):
            assert all(a.transport.send("b", message) for message in sent[start : start + 50])
            await b.events.until("message", "a", times=start + 50)

        assert b.events.messages() == sent
        assert b.transport.stats.bad_frames == 0


@on_every_loop
async def test_unreachable_peer_is_redialed_until_it_is_up() -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        address = reserved.getsockname()
    a = Node("a", peers={"b": address})
    b = Node("b", listen=address)

    async with started(a):
        async with started(b):
            b.transport.add_peer("a", a.address)
            await a.events.until("connected", "b")
            await b.events.until("connected", "a")  # or its hello could arrive after that of its next start
        await a.events.until("disconnected", "b")

        restarted = Node("b", listen=address, peers={"a": a.address}, incarnation=2)
        async with started(restarted):
            await a.events.until("connected", "b", times=2)
            peer = a.transport.peer("b")
            assert peer is not None
            assert peer.incarnation == 2
            assert a.transport.stats.reconnects == 1
            events = [event for event, *_ in a.events.seen if event != "lost"]
            assert events == ["connected", "disconnected", "connected"]


@on_every_loop
async def test_nothing_that_was_sent_before_a_reconnect_arrives_after_it() -> None:
    a = Node("a")
    async with raw_listener(small_buffer=True) as (address, accepted), started(a):
        a.transport.add_peer("b", address)
        first = await accepted.get()
        first.send_hello("b")
        await a.events.until("connected", "b")
        for number in range(40):  # more than the kernel buffers: some wait in the transport
            assert a.transport.send("b", append_of_size(500_000, term=number))

        first.writer.transport.abort()
        await a.events.until("disconnected", "b")
        assert a.transport.peer("b") is None
        assert a.transport.send("b", TimeoutNow(1)) is False

        second = await accepted.get()
        second.send_hello("b")
        await a.events.until("connected", "b", times=2)
        assert a.transport.send("b", TimeoutNow(2))
        assert isinstance(await second.read_greeting(), framing.Hello)
        assert await second.read_message() == TimeoutNow(2)


@on_every_loop
async def test_wrong_cluster_name_or_identity_is_refused_with_the_reason() -> None:
    a = Node("a", peers={"b": UNREACHABLE}, authorize=lambda peer: None if peer.identity == "id-b" else "wiped")
    cases: list[tuple[dict[str, Any], str]] = [
        ({"name": "b", "cluster_id": "c2"}, connection.ANOTHER_CLUSTER),
        ({"name": "x"}, "x is not a peer of a"),
        ({"name": "a"}, "a is not a peer of a"),
        ({"name": "b", "identity": "new"}, "wiped"),
    ]

    async with started(a):
        for hello, reason in cases:
            stranger = await RawPeer.dial(a.address)
            stranger.send_hello(**hello)
            assert await stranger.read_greeting() == framing.Refusal(reason)
            stranger.writer.write(framing.encode_message(TimeoutNow(1)))
            assert await stranger.read_rest() == b""
            await stranger.close()
        assert a.transport.stats.handshakes_refused == len(cases)
        assert a.transport.stats.bad_frames == 0

        member = await RawPeer.dial(a.address)
        member.send_hello("b")
        assert isinstance(await member.read_greeting(), framing.Hello)
        member.writer.write(framing.encode_message(TimeoutNow(2)))
        await a.events.until("message", "b", TimeoutNow(2))
        await member.close()
    assert a.events.messages() == [TimeoutNow(2)]


@on_every_loop
async def test_refused_dialer_retries_and_is_accepted_once_the_cause_is_gone() -> None:
    refusals = iter(("not yet", "not yet", "not yet"))
    a = Node("a")
    b = Node("b", authorize=lambda peer: next(refusals, None))
    async with started(a, b):
        b.transport.add_peer("a", UNREACHABLE)
        a.transport.add_peer("b", b.address)
        while a.transport.refusal("b") is None or b.transport.refusal("a") is None:
            await asyncio.sleep(0)
        assert a.transport.refusal("b") == b.transport.refusal("a") == "not yet"

        await a.events.until("connected", "b")
        assert a.transport.refusal("b") is None
        assert b.transport.stats.handshakes_refused == 3
        assert a.transport.stats.reconnects == 0
        assert a.events.seen == [("connected", "b")]


@on_every_loop
async def test_dialer_refuses_an_unexpected_peer() -> None:
    a = Node("a", peers={"c": UNREACHABLE}, authorize=lambda peer: None if peer.identity == "id-b" else "wiped")
    async with raw_listener() as (address, accepted), started(a):
        a.transport.add_peer("b", address)
        wrong_hellos: list[dict[str, Any]] = [
            {"name": "c"},
            {"name": "b", "cluster_id": "c2"},
            {"name": "b", "identity": "x"},
        ]

        for number, hello in enumerate(wrong_hellos):
            dialed = await accepted.get()
            assert isinstance(await dialed.read_greeting(), framing.Hello)
            dialed.send_hello(**hello)
            assert await dialed.read_rest() == b""
            assert a.transport.stats.handshakes_refused == number + 1
        assert a.events.seen == []

        dialed = await accepted.get()
        dialed.send_hello("b", protocol=9)  # a later version that still speaks this one
        await a.events.until("connected", "b")


@on_every_loop
async def test_garbage_on_the_port_ends_that_connection_and_no_other() -> None:
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        samples = (
            b"GET / HTTP/1.1\r\n\r\n",
            bytes(64),
            os.urandom(4) + b"\xff" * 60,
            framing.encode_frame(b"\xc1"),
            b"\xff" * 9_000,
        )

        for number, garbage in enumerate(samples):
            stranger = await RawPeer.dial(a.address)
            stranger.writer.write(garbage)
            await stranger.read_rest()
            await stranger.close()
            assert a.transport.stats.bad_frames == number + 1

        assert b.transport.send("a", TimeoutNow(1))
        await a.events.until("message", "b", TimeoutNow(1))
        assert a.events.count("lost") == a.events.count("disconnected") == 0


@on_every_loop
async def test_oversized_damaged_or_unknown_frame_ends_the_connection() -> None:
    damaged = bytearray(framing.encode_message(TimeoutNow(1)))
    damaged[-1] ^= 1
    oversized = (limits.FRAME_BYTES_MAX + 1).to_bytes(4, "big") + bytes(4)
    unknown = framing.encode_frame(b"\x92\x63\x01")
    a = Node("a", peers={"b": UNREACHABLE})

    async with started(a):
        for number, bad in enumerate((bytes(damaged), oversized, unknown)):
            b = await RawPeer.dial(a.address)
            b.send_hello("b")
            assert isinstance(await b.read_greeting(), framing.Hello)
            b.writer.write(framing.encode_message(ReadRound(1, number)) + bad + framing.encode_message(TimeoutNow(1)))
            assert await b.read_rest() == b""
            await b.close()
            assert a.transport.stats.bad_frames == number + 1

        # Frames before the bad one were delivered and none after it, and this side closed the connection.
        assert a.events.seen == [("message", "b", ReadRound(1, number)) for number in range(3)]


@on_every_loop
async def test_accepting_peer_that_sends_data_after_its_hello_is_disconnected() -> None:
    a = Node("a")
    async with raw_listener() as (address, accepted), started(a):
        a.transport.add_peer("b", address)
        peer = await accepted.get()
        peer.send_hello("b")
        await a.events.until("connected", "b")

        peer.writer.write(framing.encode_message(TimeoutNow(1)))
        await a.events.until("disconnected", "b")
        assert a.transport.stats.bad_frames == 1
        assert a.events.messages() == []


@on_every_loop
async def test_slow_handshake_is_disconnected() -> None:
    timers = ManualHandshakeTimers()
    a = Node("a", call_later=timers)
    async with raw_listener() as (address, accepted), started(a):
        silent = await RawPeer.dial(a.address)
        slow = await RawPeer.dial(a.address)
        slow.writer.write(b"\0\0\0")
        a.transport.add_peer("b", address)
        dialed = await accepted.get()
        assert isinstance(await dialed.read_greeting(), framing.Hello)
        while len(timers.handshakes) < 3:
            await asyncio.sleep(0)

        assert timers.fire() == 3
        assert await silent.read_rest() == await slow.read_rest() == await dialed.read_rest() == b""
        assert a.transport.stats.handshakes_late == 3

        again = await accepted.get()
        again.send_hello("b")
        await a.events.until("connected", "b")
        assert timers.fire() == 0

        await silent.close()
        await slow.close()


@on_every_loop
async def test_flood_of_unknown_connections_does_not_block_a_peer() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        unknown_peers = [await RawPeer.dial(a.address) for _ in range(limits.HANDSHAKES_PENDING_MAX + 5)]

        b = await RawPeer.dial(a.address)
        b.send_hello("b")
        assert isinstance(await b.read_greeting(), framing.Hello)
        assert [await stranger.read_rest() for stranger in unknown_peers[:5]] == [b""] * 5
        assert 5 <= a.transport.stats.handshakes_late <= 6

        for stranger in (*unknown_peers, b):
            await stranger.close()


def test_peer_that_does_not_read_is_disconnected_on_full_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEER_BUFFER_BYTES_MAX", 1 << 20)

    async def scenario() -> None:
        a = Node("a")
        async with raw_listener(small_buffer=True) as (address, accepted), started(a):
            a.transport.add_peer("b", address)
            peer = await accepted.get()
            peer.send_hello("b")
            await a.events.until("connected", "b")

            sent = 0
            message = append_of_size(100_000, term=1)
            while a.transport.send("b", message):
                sent += 1
                assert sent < 1_000

            # Detected inside send: the connection closes immediately, and the loop notifies its owner later.
            assert a.transport.peer("b") is None
            assert a.transport.send("b", message) is False
            assert a.events.seen == [("connected", "b")]
            assert a.transport.stats.buffers_overrun == 1

            await a.events.until("disconnected", "b")
            again = await accepted.get()
            again.send_hello("b")
            await a.events.until("connected", "b", times=2)
            assert a.events.seen == [("connected", "b"), ("disconnected", "b"), ("connected", "b")]

    for new_loop in (asyncio.new_event_loop, uvloop.new_event_loop):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(asyncio.wait_for(scenario(), PATIENCE_S))


@on_every_loop
async def test_a_new_connection_of_a_peer_replaces_its_former_one() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        former = await RawPeer.dial(a.address)
        present = await RawPeer.dial(a.address)
        former.send_hello("b")
        assert isinstance(await former.read_greeting(), framing.Hello)
        former.writer.write(framing.encode_message(ReadRound(1, 1)))
        await a.events.until("message", "b", ReadRound(1, 1))

        present.send_hello("b")
        assert isinstance(await present.read_greeting(), framing.Hello)
        former.writer.write(framing.encode_message(ReadRound(1, 2)))
        present.writer.write(framing.encode_message(ReadRound(2, 1)))
        await a.events.until("message", "b", ReadRound(2, 1))

        assert await former.read_rest() == b""
        await former.close()
        assert a.events.messages() == [ReadRound(1, 1), ReadRound(2, 1)]
        assert a.events.count("lost") == 0

        impostor = await RawPeer.dial(a.address)
        impostor.send_hello("b", identity="id-other")
        assert await impostor.read_greeting() == framing.Refusal("b is connected with another identity")
        await impostor.close()
        present.writer.write(framing.encode_message(ReadRound(2, 2)))
        await a.events.until("message", "b", ReadRound(2, 2))

        await present.close()
        await a.events.until("lost", "b")


@on_every_loop
async def test_stalled_old_connection_delivers_nothing_after_its_replacement_does() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        former = await RawPeer.dial(a.address)
        former.send_hello("b")
        assert isinstance(await former.read_greeting(), framing.Hello)
        present = await RawPeer.dial(a.address)

        # Both have frames in flight in the same iteration of the loop.
        present.send_hello("b")
        for number in range(200):
            former.writer.write(framing.encode_message(ReadRound(1, number)))
        assert isinstance(await present.read_greeting(), framing.Hello)
        present.writer.write(framing.encode_message(ReadRound(2, 0)))
        await a.events.until("message", "b", ReadRound(2, 0))

        assert await former.read_rest() == b""
        delivered = a.events.messages()
        assert delivered[-1] == ReadRound(2, 0)
        assert delivered[:-1] == [ReadRound(1, number) for number in range(len(delivered) - 1)]

        await former.close()
        await present.close()


@on_every_loop
async def test_peer_lost_is_reported_on_remote_close_or_reset() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        for number, reset in enumerate((False, True)):
            b = await RawPeer.dial(a.address)
            b.send_hello("b")
            assert isinstance(await b.read_greeting(), framing.Hello)
            if reset:
                linger = struct.pack("ii", 1, 0)
                b.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            await b.close()
            await a.events.until("lost", "b", times=number + 1)

        stranger = await RawPeer.dial(a.address)
        await stranger.close()
        assert a.events.seen == [("lost", "b")] * 2


@on_every_loop
async def test_dropped_peer_is_disconnected_both_ways_and_refused_afterwards() -> None:
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)

        a.transport.drop_peer("b")
        assert a.transport.send("b", TimeoutNow(1)) is False
        await a.events.until("disconnected", "b")
        await b.events.until("disconnected", "a")
        await b.events.until("lost", "a")

        stranger = await RawPeer.dial(a.address)
        stranger.send_hello("b")
        assert await stranger.read_greeting() == framing.Refusal("b is not a peer of a")
        await stranger.close()
        assert a.events.seen == [("connected", "b"), ("disconnected", "b")]

        a.transport.add_peer("b", b.address)
        await a.events.until("connected", "b", times=2)
        await b.events.until("connected", "a", times=2)


@on_every_loop
async def test_a_peer_that_moved_is_dialed_at_its_new_address() -> None:
    a = Node("a")
    former = Node("b")
    moved = Node("b", incarnation=2)
    async with started(a, former, moved):
        await pair(a, former)

        moved.transport.add_peer("a", a.address)
        a.transport.add_peer("b", moved.address)
        await a.events.until("disconnected", "b")
        await a.events.until("connected", "b", times=2)

        peer = a.transport.peer("b")
        assert peer is not None
        assert peer.incarnation == 2
        await former.transport.close()


@on_every_loop
async def test_a_peer_may_be_dropped_while_its_messages_are_delivered() -> None:
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        a.events.on_message = lambda name, _: a.transport.drop_peer(name)

        for number in range(3):
            assert b.transport.send("a", TimeoutNow(number))
        await a.events.until("disconnected", "b")
        assert a.events.messages() == [TimeoutNow(0)]


@on_every_loop
async def test_close_is_safe_at_any_time_and_stops_callbacks() -> None:
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        half_open = [await RawPeer.dial(a.address) for _ in range(20)]  # some of them not accepted yet
        unreachable = Node("c", peers={"a": a.address, "x": UNREACHABLE})
        await unreachable.transport.start()
        await unreachable.transport.close()  # while dialing

        seen = list(a.events.seen)
        await asyncio.gather(a.transport.close(), a.transport.close())
        for stranger in half_open:
            assert await stranger.read_rest() == b""
            await stranger.close()
        assert a.events.seen == seen
        assert a.transport.address is None
        await b.events.until("lost", "a")

    never_started = Node("d", peers={"a": UNREACHABLE})
    await never_started.transport.close()


@on_every_loop
async def test_no_task_and_no_socket_is_left_when_close_returns() -> None:
    tasks = asyncio.all_tasks()
    sockets = open_sockets()
    a = Node("a")
    b = Node("b")
    await a.transport.start()
    await b.transport.start()
    await pair(a, b)
    tasks_of_pair = asyncio.all_tasks()

    dialing = Node("c", listen=None, peers={"b": b.address})
    await dialing.transport.start()
    await dialing.transport.close()
    assert asyncio.all_tasks() == tasks_of_pair

    await a.transport.close()
    await b.transport.close()
    assert asyncio.all_tasks() == tasks
    assert open_sockets() <= sockets


@on_every_loop
async def test_node_without_a_listener_connects_and_sends() -> None:
    alone = Node("a", listen=None)
    b = Node("b")
    async with started(alone, b):
        assert alone.transport.address is None
        b.transport.add_peer("a", UNREACHABLE)
        alone.transport.add_peer("b", b.address)
        await alone.events.until("connected", "b")

        assert alone.transport.send("b", TimeoutNow(1))
        await b.events.until("message", "a", TimeoutNow(1))


@on_every_loop
async def test_oversized_message_raises_without_side_effects() -> None:
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        with pytest.raises(framing.FrameTooLong):
            a.transport.send("b", Call(1, "m", [os.urandom(limits.FRAME_BYTES_MAX)]))
        assert a.transport.send("b", TimeoutNow(1))
        await b.events.until("message", "a", TimeoutNow(1))


@on_every_loop
async def test_port_in_use_raises_os_error() -> None:
    a = Node("a")
    async with started(a):
        second = Node("b", listen=a.address)
        with pytest.raises(OSError, match="in use"):
            await second.transport.start()
        await second.transport.close()


def test_node_cannot_be_its_own_peer_and_hello_is_validated_early() -> None:
    with pytest.raises(ValueError, match="itself"):
        Node("a", peers={"a": UNREACHABLE})
    with pytest.raises(ValueError, match="length"):
        Node("a" * (limits.NAME_CHARS_MAX + 1))


@on_every_loop
async def test_earlier_incarnation_is_refused_while_a_later_one_is_connected() -> None:
    a = Node("a", peers={"b": UNREACHABLE})
    async with started(a):
        earlier, later, again = [await RawPeer.dial(a.address) for _ in range(3)]
        earlier.send_hello("b", starts=3)
        assert isinstance(await earlier.read_greeting(), framing.Hello)

        later.send_hello("b", starts=4)
        assert isinstance(await later.read_greeting(), framing.Hello)
        assert await earlier.read_rest() == b""

        again.send_hello("b", starts=3)
        refused = await again.read_greeting()
        assert isinstance(refused, framing.Refusal)
        assert (refused.outdated, refused.reason[:12]) == (True, "b runs twice")
        await a.events.until("runs_twice", "b")

        await later.close()
        await a.events.until("lost", "b")
        back = await RawPeer.dial(a.address)
        back.send_hello("b", starts=3)
        assert isinstance(await back.read_greeting(), framing.Hello), (
            "a directory that was put back from a copy has fewer starts"
        )

        for each in (earlier, again, back):
            await each.close()
