"""Link proxies over real sockets: forwarding, buffering, cutting, and the commands that control them."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvcluster import faults, limits
from kvcluster.faults import BadPartition, NoProxies, faulty_links
from kvcluster.link import Link
from kvcluster.proxies import run
from kvcluster.topology import HOST, PROXIES_PROCESS, Topology, UnknownNode

QUIET_S = 0.1
PATIENCE_S = 10.0


class Target:
    """A listener; `accepted` receives the streams of each accepted connection."""

    def __init__(self) -> None:
        self.accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        self._writers: list[asyncio.StreamWriter] = []

    async def open(self, port: int = 0) -> int:
        self._server = await asyncio.start_server(self._accept, HOST, port)
        return int(self._server.sockets[0].getsockname()[1])

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        await self.accepted.put((reader, writer))

    def close(self) -> None:
        self._server.close()
        for writer in self._writers:
            writer.close()


@pytest.fixture
async def target() -> AsyncIterator[Target]:
    opened = Target()
    yield opened
    opened.close()


@pytest.fixture
async def link(target: Target) -> AsyncIterator[Link]:
    proxy = Link((HOST, 0), (HOST, await target.open()))
    await proxy.start()
    yield proxy
    await proxy.close()


async def dial(link: Link) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(HOST, link.port)


async def with_timeout(awaitable: Any) -> Any:
    return await asyncio.wait_for(awaitable, PATIENCE_S)


async def stays_silent(reader: asyncio.StreamReader) -> bool:
    """Checks that nothing arrives for a while, not even EOF.

    There is no event to wait for, so this waits a fixed time.
    """
    with suppress(TimeoutError):
        await asyncio.wait_for(reader.read(1), QUIET_S)
        return False
    return True


async def test_data_and_eof_pass_in_both_directions(link: Link, target: Target) -> None:
    reader, writer = await dial(link)
    writer.write(b"hello")
    target_reader, target_writer = await with_timeout(target.accepted.get())
    assert await with_timeout(target_reader.readexactly(5)) == b"hello"

    target_writer.write(b"welcome")
    assert await with_timeout(reader.readexactly(7)) == b"welcome"

    writer.close()
    assert await with_timeout(target_reader.read()) == b""
    assert link.pipes == set() or await with_timeout(wait_until_drained(link))


async def wait_until_drained(link: Link) -> bool:
    while link.pipes:
        await asyncio.sleep(0.005)
    return True


async def test_eof_from_the_target_is_forwarded(link: Link, target: Target) -> None:
    reader, writer = await dial(link)
    _, target_writer = await with_timeout(target.accepted.get())
    target_writer.close()
    assert await with_timeout(reader.read()) == b""
    writer.close()


async def test_connections_of_a_throttled_link_share_its_bandwidth(link: Link, target: Target) -> None:
    link.bytes_per_s = 4e6
    now = asyncio.get_running_loop().time
    _, bulk = await dial(link)
    bulk_reader, _ = await with_timeout(target.accepted.get())
    _, small = await dial(link)
    small_reader, _ = await with_timeout(target.accepted.get())

    started = now()
    data = bytes(range(250)) * 4_000
    bulk.write(data)
    arriving = asyncio.ensure_future(bulk_reader.readexactly(len(data)))
    small.write(b"heartbeat")

    assert await with_timeout(small_reader.readexactly(9)) == b"heartbeat"
    assert not arriving.done()
    assert await with_timeout(arriving) == data
    assert now() - started > len(data) / link.bytes_per_s - 2 * limits.LINK_BURST_S_MAX
    bulk.close()
    small.close()


async def test_stalled_link_buffers_data_and_delivers_it_in_order(link: Link, target: Target) -> None:
    reader, writer = await dial(link)
    target_reader, target_writer = await with_timeout(target.accepted.get())

    link.stall()
    writer.write(b"one")
    target_writer.write(b"back")
    assert await stays_silent(target_reader)
    assert await stays_silent(reader)

    writer.write(b"two")
    link.heal()
    assert await with_timeout(target_reader.readexactly(6)) == b"onetwo"
    assert await with_timeout(reader.readexactly(4)) == b"back"


async def test_connection_closed_while_stalled_delivers_its_data_then_eof(link: Link, target: Target) -> None:
    _, writer = await dial(link)
    target_reader, _ = await with_timeout(target.accepted.get())

    link.stall()
    writer.write(b"late")
    writer.close()
    await writer.wait_closed()
    assert await stays_silent(target_reader)

    link.heal()
    assert await with_timeout(target_reader.read()) == b"late"


async def test_a_connection_made_while_stalled_reaches_the_target_after_healing(link: Link, target: Target) -> None:
    link.stall()
    _, writer = await dial(link)
    writer.write(b"hello")
    await asyncio.sleep(QUIET_S)
    assert target.accepted.empty()

    link.heal()
    target_reader, _ = await with_timeout(target.accepted.get())
    assert await with_timeout(target_reader.readexactly(5)) == b"hello"


async def test_stall_buffer_is_bounded_and_data_is_intact_after_healing(link: Link, target: Target) -> None:
    _, writer = await dial(link)
    target_reader, _ = await with_timeout(target.accepted.get())

    link.stall()
    sent = bytes(range(256)) * (3 * limits.LINK_BUFFER_BYTES_MAX // 256)
    writer.write(sent)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(writer.drain(), QUIET_S)

    link.heal()
    assert await with_timeout(target_reader.readexactly(len(sent))) == sent


async def test_reset_link_drops_and_refuses_connections_until_healed(link: Link, target: Target) -> None:
    reader, writer = await dial(link)
    target_reader, _ = await with_timeout(target.accepted.get())
    link.stall()
    writer.write(b"lost")
    await asyncio.sleep(QUIET_S)

    link.reset()
    for end in (reader, target_reader):
        with pytest.raises(ConnectionResetError):
            await with_timeout(end.read())

    again, _ = await dial(link)
    with pytest.raises(ConnectionResetError):
        await with_timeout(again.read())

    link.heal()
    _, writer = await dial(link)
    writer.write(b"anew")
    target_reader, _ = await with_timeout(target.accepted.get())
    assert await with_timeout(target_reader.readexactly(4)) == b"anew"


async def test_delayed_link_adds_latency_and_preserves_order(link: Link, target: Target) -> None:
    _, writer = await dial(link)
    target_reader, _ = await with_timeout(target.accepted.get())

    link.delay(0.15)
    loop = asyncio.get_running_loop()
    started = loop.time()
    writer.write(b"one")
    await asyncio.sleep(0.02)
    writer.write(b"two")
    assert await with_timeout(target_reader.readexactly(6)) == b"onetwo"
    assert loop.time() - started >= 0.15

    link.heal()
    started = loop.time()
    writer.write(b"soon")
    assert await with_timeout(target_reader.readexactly(4)) == b"soon"
    assert loop.time() - started < 0.15


async def test_a_dead_target_ends_the_connection(target: Target) -> None:
    port = await target.open()
    target.close()
    link = Link((HOST, 0), (HOST, port))
    await link.start()

    reader, _ = await dial(link)
    with suppress(ConnectionResetError):
        assert await with_timeout(reader.read()) == b""
    assert link.pipes == set()
    await link.close()


async def test_peer_that_does_not_read_cannot_fill_the_proxy(link: Link, target: Target) -> None:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, (HOST, link.port))
    _, target_writer = await with_timeout(target.accepted.get())

    target_writer.write(b"x" * (4 * limits.LINK_BUFFER_BYTES_MAX))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(target_writer.drain(), 3 * QUIET_S)

    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
    assert await with_timeout(wait_until_drained(link))


# The process that runs all links of a cluster, and the commands that it accepts.


@pytest.fixture
async def topology(tmp_path: Path) -> AsyncIterator[Topology]:
    # A path that is too long for a socket's name.
    directory = tmp_path / ("long-" * 25)
    directory.mkdir()
    created = Topology.create(directory, 3, proxy=True)
    created.save()

    running = asyncio.create_task(run(directory))
    while not (created.home(PROXIES_PROCESS) / "control").exists():
        assert not running.done(), running.exception()
        await asyncio.sleep(0.005)
    yield created
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_a_partition_is_shown_and_healed(topology: Topology) -> None:
    assert await asyncio.to_thread(faulty_links, topology) == []

    cut = await asyncio.to_thread(faults.partition, topology, "n1,n2|n3", one_way=True)
    assert cut == [("n1", "n3"), ("n2", "n3")]
    await asyncio.to_thread(faults.partition, topology, "n3|n1", one_way=True, reset=True)
    await asyncio.to_thread(faults.delay, topology, [("n1", "n2")], 20)

    links = {(link["from"], link["to"]): link for link in await asyncio.to_thread(faulty_links, topology)}
    assert {pair: (link["state"], link["delay_ms"]) for pair, link in links.items()} == {
        ("n1", "n3"): ("stalled", 0),
        ("n2", "n3"): ("stalled", 0),
        ("n3", "n1"): ("reset", 0),
        ("n1", "n2"): ("open", 20),
    }

    await asyncio.to_thread(faults.heal, topology)
    assert await asyncio.to_thread(faulty_links, topology) == []


async def test_link_forwards_to_its_node(topology: Topology) -> None:
    listener = Target()
    await listener.open(topology.node("n3").peer_port)
    port = int(topology.dial_address("n1", "n3").rpartition(":")[2])
    _, writer = await asyncio.open_connection(HOST, port)

    writer.write(b"hello")
    target_reader, _ = await with_timeout(listener.accepted.get())
    assert await with_timeout(target_reader.readexactly(5)) == b"hello"
    listener.close()


async def test_invalid_command_changes_nothing(topology: Topology) -> None:
    with pytest.raises(UnknownNode, match="n4"):
        await asyncio.to_thread(faults.partition, topology, "n1|n4")
    with pytest.raises(BadPartition):
        await asyncio.to_thread(faults.partition, topology, "n1")
    with pytest.raises(NoProxies, match="not links of this cluster"):
        await asyncio.to_thread(faults.delay, topology, [("n1", "n1")], 20)
    with pytest.raises(NoProxies, match="unknown command"):
        await asyncio.to_thread(faults.delay, topology, None, -1)
    assert await asyncio.to_thread(faulty_links, topology) == []


def test_cluster_without_link_proxies_explains_how_to_enable_them(tmp_path: Path) -> None:
    with pytest.raises(NoProxies, match="--proxy"):
        faults.heal(Topology.create(tmp_path, 3))


def test_error_says_that_the_link_proxies_are_not_running(tmp_path: Path) -> None:
    with pytest.raises(NoProxies, match="do not respond"):
        faults.heal(Topology.create(tmp_path, 3, proxy=True))


@pytest.mark.parametrize("forward_bytes", [0, 1, 4, 9])
async def test_cutting_link_forwards_a_byte_count_then_resets_both_ends(target: Target, forward_bytes: int) -> None:
    budgets = iter([forward_bytes, 5])
    proxy = Link((HOST, 0), (HOST, await target.open()), cut_after=lambda: next(budgets))
    await proxy.start()
    try:
        reader, writer = await asyncio.open_connection(HOST, proxy.port)
        target_reader, target_writer = await target.accepted.get()

        writer.write(b"0123")
        if forward_bytes >= 4:
            assert await target_reader.readexactly(4) == b"0123"
            target_writer.write(b"abc")
            assert await reader.readexactly(3) == b"abc"
            target_writer.write(b"defg")
            with suppress(ConnectionError):
                assert b"de".startswith(await reader.read(9))

        with suppress(ConnectionError):
            assert len(await target_reader.read()) <= forward_bytes
        async with asyncio.timeout(PATIENCE_S):
            while not (reader.at_eof() or reader.exception()):
                with suppress(ConnectionError):
                    await reader.read()

        assert proxy.cuts_total == 1
        assert not proxy.pipes
        writer.close()
    finally:
        await proxy.close()
