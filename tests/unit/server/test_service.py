"""Nothing reaches the node without a permission check, which is repeated if permissions have changed."""

import asyncio
import inspect
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore import limits
from kvstore.auth import Authenticator, Caller
from kvstore.errors import AuthChanged, Forbidden, KvError, NoQuorum, Unauthenticated
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, ROLE_ADD, ROLE_GRANT, USER_ADD, USER_GRANT, USER_REVOKE, WRITE
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, AUTH_OLD, OpResult
from kvstore.node import queries
from kvstore.node.store import NO_ACKS, Acks
from kvstore.node.writes.awaited_writes import submit_future
from kvstore.service import Service, Store
from kvstore.service.authorization import write_in_rounds
from kvstore.service.guards import GuardedWatch
from tests.support.servers.memory_store import MemoryStore
from tests.support.steady import PATIENCE_S, deadline_in

# Arguments for every method of Store that can be awaited.
CALLS: dict[str, tuple[tuple[Any, ...], dict[str, Any]]] = {
    "write": ((commands.put(b"k", b"v"),), {}),
    "write_and_catch_up": ((commands.put(b"k", b"v"),), {}),
    "view": ((queries.get(b"k"),), {}),
    "wait_for_events": (({b"s": bytes(16)},), {}),
    "watch": ((b"k",), {"prefix": False, "start": None}),
    "backup": ((), {"level": Level.QUORUM}),
    "keep_alive": (([1],), {}),
    "lease": ((1,), {}),
    "add_member": (("n2", "n2:1"), {}),
    "remove_member": (("n2",), {"force": False}),
    "transfer_leader": ((None,), {}),
}
OPEN_TO_ALL_USERS = {
    "receipt": (("n1.1.1",), {}),
    "remaining_ms": (([1],), {}),
    "cluster": ((), {}),
    "check_session": ((1,), {}),
}


def change_auth(node: MemoryStore, *change: Any) -> None:
    assert node.apply(commands.checked(commands.auth(*change), node.auth.revision)).status == APPLIED


@pytest.fixture
def node() -> MemoryStore:
    """A store with two users: alice may write the keys that begin with "a", and bob has no role."""
    node = MemoryStore()
    for change in (
        (AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), b"record"),
        (USER_ADD, "alice", b""),
        (USER_ADD, "bob", b""),
        (ROLE_ADD, "writer"),
        (ROLE_GRANT, "writer", WRITE, b"a", b"b"),
        (USER_GRANT, "alice", "writer"),
    ):
        change_auth(node, *change)
    return node


@pytest.fixture
def service(node: MemoryStore) -> Iterator[Service]:
    service = Service("http", node, None)
    yield service
    service.authenticator.close()


def store_of(service: Service, user: str) -> Store:
    return service.store(Caller(user, "password"))


def test_call_tables_cover_every_store_method() -> None:
    methods = {name for name, _ in inspect.getmembers(Store, inspect.isfunction) if not name.startswith("_")}
    only_for_planning = "is_near_lease_limit"  # no caller sees its result
    assert methods == {*CALLS, *OPEN_TO_ALL_USERS, "submit", "read", "trace_lines", only_for_planning}


@pytest.mark.parametrize("name", CALLS)
async def test_a_user_without_a_role_does_not_reach_the_node(node: MemoryStore, service: Service, name: str) -> None:
    arguments, options = CALLS[name]
    with pytest.raises(Forbidden):
        await getattr(store_of(service, "bob"), name)(*arguments, **options, timeout_s=5.0)
    assert node.calls == []
    assert service.authenticator.denied_total == 1


@pytest.mark.parametrize("name", [*CALLS, *OPEN_TO_ALL_USERS])
async def test_the_anonymous_store_is_closed_while_auth_is_enabled(service: Service, name: str) -> None:
    arguments, options = (CALLS | OPEN_TO_ALL_USERS)[name]
    timeout = {} if name == "cluster" else {"timeout_s": 5}
    with pytest.raises(AuthChanged):
        await getattr(service.anonymous, name)(*arguments, **options, **timeout)


async def test_each_operation_of_a_submission_is_checked_separately(node: MemoryStore, service: Service) -> None:
    ops = [commands.put(key, b"v") for key in (b"a1", b"b1", b"a2")]
    deadline = asyncio.get_running_loop().time() + 60
    results, _ = await submit_future(store_of(service, "alice"), ops, Level.QUORUM, deadline)
    assert [type(each) for each in results] == [OpResult, Forbidden, OpResult]
    assert list(node.records) == [b"a1", b"a2"]


@pytest.mark.parametrize(
    ("change", "applied"),
    [((ROLE_ADD, "other"), True), ((USER_REVOKE, "alice", "writer"), False)],
    ids=["kept", "lost"],
)
async def test_write_is_checked_again_after_a_concurrent_role_change(
    node: MemoryStore, service: Service, change: tuple[Any, ...], applied: bool
) -> None:
    node.gate = asyncio.Event()
    writing = asyncio.ensure_future(store_of(service, "alice").write(commands.put(b"a", b"v"), timeout_s=60))
    await node.entered.wait()

    change_auth(node, *change)
    node.gate.set()
    (result,) = await asyncio.gather(writing, return_exceptions=True)

    assert (isinstance(result, Forbidden), b"a" in node.records) == (not applied, applied)
    assert isinstance(result, KvError) is not applied


async def test_a_write_gives_up_when_roles_change_in_every_round(node: MemoryStore, service: Service) -> None:
    def after_another_change(op: commands.Op) -> OpResult:
        change_auth(node, ROLE_ADD, f"role{node.auth.revision}")
        return node.apply(op)

    node.apply_submitted = after_another_change
    with pytest.raises(AuthChanged):
        await store_of(service, "alice").write(commands.put(b"a", b"v"), timeout_s=60)
    assert (len(node.calls), node.records) == (1 + limits.AUTH_ROUNDS_MAX, {})


async def test_cached_permissions_expire_with_the_token(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    store = service.store(Caller("alice", "token", expires_s=10.0))
    now_s = 9.9
    for clock in ("now_s", "monotonic"):
        monkeypatch.setattr(service.authenticator, clock, lambda: now_s)
    await store.write(commands.put(b"a", b"v"), timeout_s=60)

    now_s = 10.1
    with pytest.raises(Unauthenticated):
        await store.write(commands.put(b"a", b"v"), timeout_s=60)


async def test_watch_that_loses_its_permission_names_the_first_undelivered_revision():
    node = MemoryStore()
    check = Mock()
    unguarded = await node.watch(b"k", prefix=False, start=None, timeout_s=PATIENCE_S)
    watch = GuardedWatch(unguarded, Authenticator(node), check)

    node.apply(commands.put(b"k", b"delivered"))
    assert len(await watch.changes(deadline_in(PATIENCE_S))) == 1

    withheld = node.apply(commands.put(b"k", b"withheld"))
    check.side_effect = [None, Forbidden("revoked during the wait")]
    assert await watch.changes(deadline_in(PATIENCE_S)) == ("closed", withheld.revision)


async def test_batch_reports_its_committed_entry_although_a_later_round_is_refused():
    applied = OpResult(APPLIED, revision=1, version=1)
    refused = NoQuorum("no leader")
    acks = Acks(at_index=7, required=2, acked=2, leader="n1")
    rounds = [([applied, OpResult(AUTH_OLD, revision=0, version=0)], 0, acks), ([refused], 0, NO_ACKS)]

    class Node(MemoryStore):
        def submit(self, pending, ops, level, at):
            pending.count = len(ops)
            pending.on_result(*rounds.pop(0))

        async def wait_for_auth_revision(self, auth_revision, *, timeout_s):
            assert auth_revision <= self.auth.revision, "the batch would wait until its deadline"

    authorizer = Mock(node=Node(), authorize=lambda op, **_: op)
    ops = [commands.put(key, b"v") for key in (b"a", b"b")]
    assert await write_in_rounds(authorizer, ops, Level.QUORUM, deadline_in(PATIENCE_S)) == ([applied, refused], acks)
