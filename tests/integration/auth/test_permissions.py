"""Every operation with every role over every protocol.

A request is allowed exactly if the caller has the required permissions on its keys.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvcli.commands.user import admit, grants_of
from kvstore.http.routes import ROUTES
from kvstore.model import commands
from kvstore.model.auth import NAMES, PART_OF, VERBS, verb_names
from kvstore.redis.commands import COMMANDS
from kvstore.redis.connections.access import BY_ITSELF
from tests.support.long_cases import long_except
from tests.support.open_files import needs_many_open_files
from tests.support.security.permission_table import OPEN_ROUTES, OPERATIONS, Etcd, Http, Operation, Redis
from tests.support.security.senders import (
    ALLOWED,
    ETCD_METHODS,
    FORBIDDEN,
    UNAUTHENTICATED,
    accounts_with_stream,
    grpc_sender,
    http_sender,
    redis_sender,
    senders_for,
)


def grants_to_try(operation: Operation) -> Iterator[tuple[set[str], str]]:
    """(verbs, prefix) pairs: every kind of insufficient grant, and then an exactly sufficient one."""
    needed = set(operation.needs.split())
    prefix = "a/" if operation.prefix is None else operation.prefix
    for verb in needed:
        containing_verb = NAMES.get(PART_OF.get(VERBS[verb]))
        yield set(VERBS) - {verb, containing_verb, operation.instead}, ""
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
    users = {f"u{number}": role for number, role in enumerate(grants_to_try(operation))}
    *lacking, enough = users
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
@needs_many_open_files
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
        assert route.permission.description
        assert (route.permission.of in ("open", "metrics")) == (route.path in OPEN_ROUTES)

    listed = {(request.method, request.route.path) for request in requests_of_kind(Http)}
    missing = {route.path for route in ROUTES if (route.method, route.path) not in listed} - OPEN_ROUTES
    # A batch is checked operation by operation: test_auth_http.py.
    assert missing == {"/v1/batch"}


def test_every_redis_command_is_in_the_table() -> None:
    listed = {request.words[0] for request in requests_of_kind(Redis)}
    assert {command.name for command in COMMANDS if command.needs != "open"} == listed
    assert {command.name for command in COMMANDS if command.needs == "open"} == {"AUTH", "HELLO", "QUIT", "RESET"}

    for command in COMMANDS:
        needs = command.needs.split()
        assert set(needs) <= BY_ITSELF | set(VERBS), command.name
        has_keys = bool(command.keys[0] or command.keys_in or command.name == "PUBLISH")
        assert has_keys == (needs[0] in VERBS), command.name
        if command.writes:
            assert {"write", "delete", "consume", "publish", "database"} & set(needs), command.name


def test_every_etcd_method_is_in_the_table() -> None:
    unimplemented = {"Downgrade"}
    open_to_all = {"Authenticate", "Check"}
    assert set(ETCD_METHODS) - {request.method for request in requests_of_kind(Etcd)} == unimplemented | open_to_all
