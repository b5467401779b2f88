"""Every operation with every role over every protocol.

A request is allowed exactly if the caller has the required permissions on its keys.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import hiredis
import pytest
from google.protobuf.json_format import MessageToJson

from kvcli.commands.user import admit, grants_of
from kvstore.etcd import gateway
from kvstore.etcd.errors import PERMISSION_DENIED, USER_EMPTY
from kvstore.etcd.members import Members
from kvstore.etcd.methods import METHODS
from kvstore.etcd.server import EtcdServer
from kvstore.http import HttpServer
from kvstore.http.routes import ROUTES
from kvstore.model import commands, stream_actions
from kvstore.model.auth import NAMES, PART_OF, VERBS, verb_names
from kvstore.redis import RedisServer
from kvstore.redis.commands import COMMANDS, find
from kvstore.redis.connections.access import BY_ITSELF
from kvstore.redis.connections.checks import CONTROL
from kvstore.telemetry.metrics import Metrics
from tests.support.long_cases import long_except
from tests.support.programs.etcd import channel
from tests.support.security.permission_table import OPEN_ROUTES, OPERATIONS, Etcd, Http, Operation, Redis
from tests.support.servers.accounts import Accounts
from tests.support.servers.etcd_server import FakeConsensus
from tests.support.servers.http_server import HttpConnection

ALLOWED, FORBIDDEN, UNAUTHENTICATED = "allowed", "forbidden", "unauthenticated"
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
        RedisServer(accounts.store, Metrics(), gate=accounts.gate, drain_s=0.05, **SERVER_OPTIONS)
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
    return FORBIDDEN if PERMISSION_DENIED[1] in text else UNAUTHENTICATED if USER_EMPTY[1] in text else ALLOWED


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
        return etcd_verdict(
            (await first_response(await connect(), "POST", GATEWAY_PATHS[method.short], token, body))[2].decode()
        )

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
    op = commands.stream(b"a/s", stream_actions.CreateGroup(b"owners", b"", -1, 1))
    assert accounts.store.apply(commands.checked(op, accounts.store.auth.revision)).status == 0
    return accounts


def grants_to_try(operation: Operation) -> Iterator[tuple[set[str], str]]:
    """(verbs, prefix) pairs: every kind of insufficient grant, and then an exactly sufficient one."""
    needed, prefix = set(operation.needs.split()), "a/" if operation.prefix is None else operation.prefix
    for verb in needed:
        yield set(VERBS) - {verb, NAMES.get(PART_OF.get(VERBS[verb])), operation.instead}, ""
    if needed:
        yield set(), ""
    if operation.prefix is not None:
        yield needed, "b/"
        yield needed, "a/" if prefix == "" else "a/other/"
    yield needed, prefix


@pytest.mark.parametrize(
    ("operation", "sent", "protocol"),
    [
        pytest.param(operation, request, protocol, id=f"{operation.name}-{protocol.__name__}-{request}")
        for operation in OPERATIONS
        for request in operation.requests
        for protocol in senders_for(request)
    ],
)
async def test_request_needs_exactly_its_permissions_on_its_keys(
    operation: Operation, sent: Any, protocol: Any
) -> None:
    accounts = accounts_with_stream()
    *lacking, enough = users = {f"u{number}": role for number, role in enumerate(grants_to_try(operation))}
    for user, (verbs, prefix) in users.items():
        accounts.add_user(user, user, verbs, prefix.encode())
    before = accounts.store.records, accounts.store.auth.revision
    async with asyncio.timeout(20), protocol(accounts) as send:
        assert await send(sent, None) == UNAUTHENTICATED
        for user in lacking:
            assert await send(sent, accounts.token(user)) == FORBIDDEN, users[user]
        assert (accounts.store.records, accounts.store.auth.revision) == before
        assert await send(sent, accounts.token(enough)) == ALLOWED, users[enough]
        assert await send(sent, accounts.token("root")) == ALLOWED
    accounts.gate.close()


def needs_only(verbs: str, *prefixes: str | None) -> Callable[[Operation], bool]:
    return lambda operation: operation.prefix in prefixes and set(operation.needs.split()) <= set(verbs.split())


# For each option of `kv user admit`, with a value: the operations that its help names.
USES_KEYS = needs_only("read write delete watch consume publish subscribe lease", "a/", None)
NAMED_IN_HELP = {
    ("keys", "a/"): USES_KEYS,
    ("locks", "a/"): USES_KEYS,
    ("read", "a/"): needs_only("read consume", "a/"),
    ("channels", "a/"): needs_only("publish subscribe", "a/"),
    ("channels", ""): needs_only("publish subscribe", "a/", ""),
    ("redis_db", 1): lambda _: False,  # the table's keys are in database 0
}


@pytest.mark.parametrize("protocol", long_except([http_sender, redis_sender, grpc_sender], [http_sender]))
@pytest.mark.parametrize(("option", "value"), NAMED_IN_HELP)
async def test_option_of_user_admit_allows_only_what_its_help_names(option, value, protocol) -> None:
    accounts = accounts_with_stream()
    ((verbs, prefix),) = grants_of(**{option: (value,)})
    accounts.add_user("app", "app", verb_names(verbs), prefix)
    async with protocol(accounts) as send:
        for operation in OPERATIONS:
            # An earlier operation may have deleted the key for which Observe waits.
            accounts.store.apply(commands.checked(commands.put(b"a/1", b"1"), accounts.store.auth.revision))
            expected = ALLOWED if NAMED_IN_HELP[option, value](operation) else FORBIDDEN
            for request in operation.requests:
                if operation.needs and protocol in senders_for(request):
                    verdict = await asyncio.wait_for(send(request, accounts.token("app")), 20)
                    assert verdict == expected, f"{operation.name}: {request}"
    accounts.gate.close()


def test_every_option_of_user_admit_is_tried() -> None:
    assert {each.name for each in admit.params if each.multiple} == {option for option, _ in NAMED_IN_HELP}


def requests_of_kind(kind: type) -> list[Any]:
    return [request for operation in OPERATIONS for request in operation.requests if isinstance(request, kind)]


def test_every_http_route_is_in_the_table() -> None:
    for route in ROUTES:
        assert route.permission.about
        assert (route.permission.of in ("open", "metrics")) == (route.path in OPEN_ROUTES)
    listed = {(request.method, request.route.path) for request in requests_of_kind(Http)}
    missing = {route.path for route in ROUTES if (route.method, route.path) not in listed} - OPEN_ROUTES
    # A batch is checked operation by operation: test_auth_http.py.
    assert missing == {"/v1/batch"}


def test_every_redis_command_is_in_the_table() -> None:
    assert {command.name for command in COMMANDS if command.needs != "open"} == {
        r.words[0] for r in requests_of_kind(Redis)
    }
    assert {command.name for command in COMMANDS if command.needs == "open"} == {"AUTH", "HELLO", "QUIT", "RESET"}
    for command in COMMANDS:
        needs = command.needs.split()
        assert set(needs) <= BY_ITSELF | set(VERBS), command.name
        has_keys = bool(command.keys[0] or command.keys_in or command.name == "PUBLISH")
        assert has_keys == (needs[0] in VERBS), command.name
        if command.writes:
            assert {"write", "delete", "consume", "publish", "database"} & set(needs), command.name


def test_every_etcd_method_is_in_the_table() -> None:
    unimplemented, open_to_all = {"Downgrade"}, {"Authenticate", "Check"}
    assert set(ETCD_METHODS) - {request.method for request in requests_of_kind(Etcd)} == unimplemented | open_to_all
