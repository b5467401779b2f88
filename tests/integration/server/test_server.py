"""A whole node in this process: its protocols, and the order in which it stops."""

import asyncio
import errno
import shutil
from pathlib import Path

import hiredis
import pytest
from structlog.testing import capture_logs

from kvcluster.topology import free_ports
from kvstore.config import load
from kvstore.errors import CorruptData
from kvstore.http import HttpServer
from kvstore.redis import RedisServer
from kvstore.server import Server
from kvstore.storage.journal import Journal
from kvstore.transport.peers import PeerTransport
from tests.support.servers.http_server import HttpConnection
from tests.support.steady import PATIENCE_S, eventually


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setattr(Server, "_set_up_process", lambda _: None)  # leave pytest's signals and GC alone
    listeners = ("listen", "listen_peer", "listen_redis", "listen_etcd")
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(listeners, free_ports(4), strict=True)}
    return Server(load({"name": "n1", "data_dir": str(tmp_path), **addresses}))


async def test_requests_are_drained_before_the_peers_are_disconnected(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower must still forward the requests that it is serving."""
    closed: list[type] = []
    for part in (HttpServer, RedisServer, PeerTransport):

        async def close(self: object, close=part.close) -> None:
            await close(self)
            closed.append(type(self))

        monkeypatch.setattr(part, "close", close)

    await server.start()
    await server.close()

    assert (set(closed[:2]), closed[2:]) == ({HttpServer, RedisServer}, [PeerTransport])


async def test_member_with_a_redis_port_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's Sentinel emulation checks readiness before the peer transport exists."""
    monkeypatch.setattr(Server, "_set_up_process", lambda _: None)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(("n1", "n2"), free_ports(2), strict=True)}
    common = {"listen": "127.0.0.1:0", "listen_redis": "127.0.0.1:0", "peers": [*map("=".join, peers.items())]}
    configs = [
        load(common | {"name": name, "data_dir": str(tmp_path / name), "listen_peer": peers[name]}) for name in peers
    ]

    for _ in range(2):
        servers = [Server(config) for config in configs]
        try:
            for each in servers:
                await each.start()
            await eventually(lambda servers=servers: all(each._node.ready() is None for each in servers))
        finally:
            await asyncio.gather(*(each.close() for each in servers))


async def test_a_slow_request_of_every_protocol_is_logged(server: Server) -> None:
    server._slow.threshold_s = -1.0  # every request counts as slow
    await server.start()
    conns = {
        name: HttpConnection(*await asyncio.open_connection(*each.address)) for name, each in server._protocols.items()
    }

    try:
        with capture_logs() as logged:
            async with asyncio.timeout(60):
                await conns["http"].request("GET", "/livez")
                await conns["etcd"].request("POST", "/v3/cluster/member/list", body=b"{}")
                await conns["redis"].send(hiredis.pack_command(("GET", "k")))
                await conns["redis"].reader.readline()
    finally:
        for conn in conns.values():
            conn.writer.close()
        await server.close()

    assert [line["protocol"] for line in logged if line["event"] == "slow_request"] == ["http", "etcd", "redis"]


@pytest.mark.parametrize("part", ["", "journal", "intents"])
async def test_node_stops_when_its_files_are_deleted(server, tmp_path, monkeypatch, caplog, part):
    monkeypatch.setattr("kvstore.runtime.directory_guard.CHECK_EVERY_S", 0.01)
    await server.start()
    try:
        await eventually(lambda: server._node.ready() is None)
        assert not server._stopped.done()

        shutil.rmtree(tmp_path / part, ignore_errors=True)
        assert await asyncio.wait_for(server.until_stopped(), PATIENCE_S) == CorruptData.exit_code
        assert not [record for record in caplog.records if record.exc_info], "a traceback hides the message"
    finally:
        await server.close()


async def test_disk_error_during_the_stop_leaves_no_part_running(server, monkeypatch):
    def close(self, close=Journal.close):
        close(self)
        raise OSError(errno.EIO, "disk error")

    await server.start()
    monkeypatch.setattr(Journal, "close", close)
    await server.close()
    assert not server._closers
