"""`auth_required`: a cluster admits no client until it has enabled auth by itself."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from kvcli import main
from kvcluster.topology import free_ports
from kvstore.auth.first_start import read_root_password
from kvstore.client import AsyncClient
from kvstore.config import ConfigError, load
from kvstore.errors import Unauthenticated
from kvstore.server import Server
from tests.support.servers.http_server import HttpConnection
from tests.support.steady import PATIENCE_S, STEADY, eventually

PASSWORD = "correct horse"
WITHOUT_AUTH = {"auth_required": False, "root_password_file": "", "initial_users": ""}
Start = Callable[..., Awaitable[Server]]


@pytest.fixture
async def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    monkeypatch.setattr(Server, "_set_up_process", lambda _: None)  # leave pytest's signals and GC alone
    (tmp_path / "password").write_text(f"{PASSWORD}\n")
    servers: list[Server] = []

    async def start(name: str, **settings: object) -> Server:
        required = {"auth_required": True, "root_password_file": str(tmp_path / "password"), "initial_users": "Metrics"}
        node_settings = {"name": name, "data_dir": str(tmp_path / name), "listen": "127.0.0.1:0"}
        servers.append(Server(load(required | node_settings | settings, STEADY)))
        await servers[-1].start()
        return servers[-1]

    yield start
    await asyncio.gather(*(server.close() for server in servers))


def client_of(server: Server, **login: str) -> AsyncClient:
    return AsyncClient([f"127.0.0.1:{server._protocols['http'].address[1]}"], timeout_s=PATIENCE_S, **login)


async def exchange(server: Server, protocol: str, request: bytes) -> bytes:
    conn = HttpConnection(*await asyncio.open_connection(*server._protocols[protocol].address))
    try:
        await conn.send(request)
        return await conn.reader.readline()
    finally:
        conn.writer.close()


def http_request(method: str, path: str, body: str = "") -> bytes:
    headers = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode()


async def test_no_protocol_admits_a_client_before_or_after_the_first_election(start: Start) -> None:
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(("n1", "n2"), free_ports(2), strict=True)}
    members = [f"{name}={address}" for name, address in peers.items()]
    first = await start(
        "n1", listen_peer=peers["n1"], peers=members, listen_redis="127.0.0.1:0", listen_etcd="127.0.0.1:0"
    )
    requests = [
        ("http", http_request("GET", "/v1/cluster")),
        ("http", http_request("POST", "/v1/auth/enable", '{"password": "of an intruder"}')),
        ("etcd", http_request("POST", "/v3/cluster/member/list", "{}")),
    ]

    for protocol, request in [*requests, ("http", http_request("GET", "/readyz"))]:
        assert b" 503 " in await exchange(first, protocol, request), request
    for command in (b"INFO\r\n", b"AUTH root wrong-password\r\n"):
        assert b"does not accept clients yet: the first election" in await exchange(first, "redis", command)

    await start("n2", listen_peer=peers["n2"], peers=members)
    async with client_of(first, user="root", password=PASSWORD) as root:
        assert [(user["name"], user["password"]) for user in await root.users()] == [("Metrics", False), ("root", True)]
    async with client_of(first) as anonymous:
        with pytest.raises(Unauthenticated):
            await anonymous.get("k", level="one")
    assert (await exchange(first, "redis", b"INFO\r\n")).startswith(b"-NOAUTH")
    await eventually(lambda: first._node.ready() is None)  # the leader registers its data directory afterwards
    assert b" 200 " in await exchange(first, "http", http_request("GET", "/readyz"))


async def test_auth_disabled_by_an_administrator_stays_disabled_after_restart(start: Start) -> None:
    server = await start("n1")
    async with client_of(server, user="root", password=PASSWORD) as root:
        revision = await root.disable_auth()

    await server.close()
    server = await start("n1")
    await eventually(lambda: server._node.ready() is None)

    async with client_of(server) as anonymous:
        await anonymous.put("k", "v")
        assert (await anonymous.auth_status())["auth_revision"] == revision


async def test_cluster_that_has_auth_needs_no_password_file(start: Start) -> None:
    server = await start("n1", **WITHOUT_AUTH)
    async with client_of(server) as anonymous:
        await anonymous.enable_auth(PASSWORD)
    await server.close()

    server = await start("n1", root_password_file="")

    async with client_of(server, user="root", password=PASSWORD) as root:
        assert [user["name"] for user in await root.users()] == ["root"]


async def test_new_cluster_does_not_lock_root_out(start: Start, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="root could not log in"):
        await start("n1", root_password_file="")
    assert not (tmp_path / "n1").exists()


async def test_existing_cluster_without_auth_stops_rather_than_lock_root_out(start: Start) -> None:
    server = await start("n1", **WITHOUT_AUTH)
    async with client_of(server) as anonymous:  # as after a restore with --without-auth
        await anonymous.add_user("root", password="long forgotten")
    await server.close()

    server = await start("n1", root_password_file="")
    assert await asyncio.wait_for(server.until_stopped(), PATIENCE_S) == ConfigError.exit_code
    await server.close()

    async with client_of(await start("n1"), user="root", password=PASSWORD) as root:
        await root.put("k", "v")


async def test_first_node_of_a_rolling_restart_stops_if_root_could_not_log_in(start: Start) -> None:
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(("n1", "n2", "n3"), free_ports(3), strict=True)}

    def member(name: str, **settings: object) -> Awaitable[Server]:
        return start(name, listen_peer=peers[name], peers=[f"{n}={a}" for n, a in peers.items()], **settings)

    servers = [await member(name, **WITHOUT_AUTH) for name in peers]
    for server in servers:
        async with client_of(server) as anonymous:
            await anonymous.put("k", "v", level="all")
    await servers[0].close()
    async with client_of(servers[1]) as anonymous:
        await anonymous.put("k", "under another leader")

    follower = await member("n1", root_password_file="", leader_priority=0)

    assert await asyncio.wait_for(follower.until_stopped(), PATIENCE_S) == ConfigError.exit_code


def test_serve_refuses_tls_alone_on_the_network_before_it_creates_anything(tmp_path: Path, capfd) -> None:
    tls = [f"--tls-{name}={tmp_path}/missing.pem" for name in ("cert", "key", "ca")]

    assert main.run(["serve", "--listen=0.0.0.0:0", f"--data-dir={tmp_path}/data", *tls]) == 2

    assert "auth_required" in capfd.readouterr().err
    assert not (tmp_path / "data").exists()


async def test_short_password_aborts_startup(start: Start, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("short\n")
    with pytest.raises(ConfigError, match="a password must have 8 to"):
        await start("n1")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        pytest.param({"initial_users": "a"}, "no effect without auth_required", id="users without auth"),
        pytest.param({"auth_required": True, "initial_users": "a b"}, "not the name of a user", id="invalid user"),
    ],
)
def test_settings_that_are_invalid_or_do_nothing_are_refused(settings: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(settings)


def test_root_password_file_is_optional():
    assert read_root_password("") is None
