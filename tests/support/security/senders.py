"""Sends the requests of `permission_table` to a server of their protocol."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import hiredis
from google.protobuf.json_format import MessageToJson

from kvstore.etcd import gateway
from kvstore.etcd.errors import PERMISSION_DENIED, USER_EMPTY
from kvstore.etcd.members import Members
from kvstore.etcd.methods import METHODS
from kvstore.etcd.server import EtcdServer
from kvstore.http import HttpServer
from kvstore.model import commands, stream_actions
from kvstore.redis import RedisServer
from kvstore.redis.commands import find
from kvstore.redis.connections.checks import CONTROL
from kvstore.telemetry.metrics import Metrics
from tests.support.programs.etcd import channel
from tests.support.security.permission_table import Etcd, Http, Redis
from tests.support.servers.accounts import Accounts
from tests.support.servers.etcd_server import FakeConsensus
from tests.support.servers.http_server import HttpConnection

ALLOWED = "allowed"
FORBIDDEN = "forbidden"
UNAUTHENTICATED = "unauthenticated"
SERVER_OPTIONS: dict[str, Any] = {"listen": ("127.0.0.1", 0), "shutdown_s": 2.0}
ETCD_METHODS = {method.short: method for method in METHODS.values()}
GATEWAY_PATHS = {method.short: path for path, method in gateway.ROUTES.items()}

Send = Callable[[Any, str | None], Awaitable[str]]
"""Sends a request with a token, or without one, and returns the verdict."""


@asynccontextmanager
async def running_server(server: Any) -> AsyncIterator[Callable[[], Awaitable[HttpConnection]]]:
    """Runs `server`, and yields a function that opens a connection to it."""
    conns: list[HttpConnection] = []

    async def connect() -> HttpConnection:
        conns.append(HttpConnection(*await asyncio.open_connection(*server.address)))
        return conns[-1]

    await server.start()
    try:
        yield connect
    finally:
        for conn in conns:
            conn.writer.close()
        await server.close()


async def first_response(
    conn: HttpConnection, method: str, target: str, token: str | None, body: bytes
) -> tuple[int, str, bytes]:
    """The status, headers and body of a response. If the body is streamed, only its first chunk is read."""
    authorization = "" if token is None else f"Authorization: Bearer {token}\r\n"
    head = f"{method} {target} HTTP/1.1\r\nHost: x\r\n{authorization}Content-Length: {len(body)}\r\n\r\n"
    await conn.send(head.encode() + body)

    head = (await conn.reader.readuntil(b"\r\n\r\n")).decode()
    length = re.search(r"Content-Length: (\d+)", head)
    size = int(length[1]) if length else int(await conn.reader.readline(), 16)
    return int(head.split()[1]), head, await conn.reader.readexactly(size)


@asynccontextmanager
async def http_sender(accounts: Accounts) -> AsyncIterator[Send]:
    async def send(request: Http, token: str | None) -> str:
        status, head, body = await first_response(
            await connect(), request.method, request.target, token, request.body or b""
        )
        if status not in (401, 403):
            return ALLOWED

        problem = json.loads(body)
        assert problem["outcome"] == (None if request.route.read else "not_applied")
        assert ("WWW-Authenticate: Bearer\r\n" in head) == (status == 401) == (problem["code"] == UNAUTHENTICATED)
        return str(problem["code"])

    async with running_server(HttpServer(accounts.store, Metrics(), gate=accounts.gate, **SERVER_OPTIONS)) as connect:
        yield send


@asynccontextmanager
async def redis_sender(accounts: Accounts, *, in_transaction: bool = False) -> AsyncIterator[Send]:
    async def send(request: Redis, token: str | None) -> str:
        conn = await connect()
        if token is not None:
            await conn.send(hiredis.pack_command(("AUTH", token)))
            assert await conn.reader.readline() == b"+OK\r\n"
        if in_transaction:
            await conn.send(b"MULTI\r\n")
            await conn.reader.readline()

        await conn.send(hiredis.pack_command(request.words))
        word = (await conn.reader.readline()).split()[0]
        if word == b"+QUEUED":
            await conn.send(b"EXEC\r\n")
            assert await conn.reader.readline() == b"*1\r\n"
            word = (await conn.reader.readline()).split()[0]
        return {b"-NOPERM": FORBIDDEN, b"-NOAUTH": UNAUTHENTICATED}.get(word, ALLOWED)

    async with running_server(
        RedisServer(accounts.store, Metrics(), flush_all=True, gate=accounts.gate, drain_s=0.05, **SERVER_OPTIONS)
    ) as connect:
        yield send


def redis_transaction_sender(accounts: Accounts) -> Any:
    return redis_sender(accounts, in_transaction=True)


def etcd_server(accounts: Accounts) -> EtcdServer:
    members = Members(FakeConsensus(), "the cluster", lambda: 4096)
    return EtcdServer(accounts.store, Metrics(), members=members, gate=accounts.gate, drain_s=0.05, **SERVER_OPTIONS)


def etcd_verdict(text: str) -> str:
    """Classifies an etcd reply as allowed, forbidden or unauthenticated, by its text.

    Responses are examined as well as errors, since a watch is refused in a normal response.
    """
    if PERMISSION_DENIED[1] in text:
        return FORBIDDEN
    return UNAUTHENTICATED if USER_EMPTY[1] in text else ALLOWED


@asynccontextmanager
async def grpc_sender(accounts: Accounts) -> AsyncIterator[Send]:
    async def send(request: Etcd, token: str | None) -> str:
        method = ETCD_METHODS[request.method]
        # On the wire, one message is also a stream of one.
        make_call = connection.unary_stream if method.server_streams else connection.unary_unary
        call = make_call(method.path, method.request.SerializeToString, method.response.FromString)(
            method.request(**request.fields), metadata=() if token is None else (("token", token),)
        )
        try:
            return etcd_verdict(str(await (call.read() if method.server_streams else call)))
        except grpc.aio.AioRpcError as error:
            return etcd_verdict(error.details() or "")
        finally:
            call.cancel()

    server = etcd_server(accounts)
    async with running_server(server), channel("{}:{}".format(*server.address)) as connection:
        yield send


@asynccontextmanager
async def gateway_sender(accounts: Accounts) -> AsyncIterator[Send]:
    async def send(request: Etcd, token: str | None) -> str:
        method = ETCD_METHODS[request.method]
        body = MessageToJson(method.request(**request.fields), indent=None).encode()
        _, _, response = await first_response(await connect(), "POST", GATEWAY_PATHS[method.short], token, body)
        return etcd_verdict(response.decode())

    async with running_server(etcd_server(accounts)) as connect:
        yield send


def senders_for(request: Http | Redis | Etcd) -> list[Any]:
    if isinstance(request, Etcd):
        return [grpc_sender, gateway_sender] if request.method in GATEWAY_PATHS else [grpc_sender]
    if isinstance(request, Http):
        return [http_sender]
    command = find(request.words[0].encode())
    has_own_path = command.pure is None and command.in_transactions and command.name not in CONTROL
    return [redis_sender, redis_transaction_sender] if has_own_path else [redis_sender]


def accounts_with_stream() -> Accounts:
    accounts = Accounts()
    op = commands.stream(b"a/s", stream_actions.CreateGroup(b"owners", after=b"", read=-1, create_stream=1))
    assert accounts.store.apply(commands.checked(op, accounts.store.auth.revision)).status == 0
    return accounts
