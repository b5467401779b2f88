"""Users, roles and signing keys in the state machine (`kvstore.state.auth`): rules, snapshots, digest, redaction."""

from typing import Any

import msgpack
import pytest

from kvstore.model import commands
from kvstore.model.auth import (
    ADMIN,
    AUTH_DISABLE,
    AUTH_ENABLE,
    KEY_ADD,
    READ,
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GRANT,
    ROLE_REVOKE,
    USER_ADD,
    USER_DELETE,
    USER_GRANT,
    USER_PASSWORD,
    USER_REVOKE,
    WRITE,
)
from kvstore.model.commands import Op, UnknownCommand, checked, compact, expire, grant, put, set_setting
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.operations import frees_room, is_well_formed, op_bytes, within_limits
from kvstore.model.results import APPLIED, AUTH_NOT_FOUND, AUTH_OLD, AUTH_REFUSED, INVALID, OpResult
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store import wire
from tests.support.store.machines import apply, contents_of, header_of, load, new_machine, with_header, with_settings

PASSWORD_RECORD = b"\x01record of a password"
SIGNING_KEY = bytes(range(32))
AUTH_FRAME = 9  # the kind of the snapshot frames with users, roles and keys


def change(machine: Machine, action: int, *arguments: Any) -> OpResult:
    """Apply an auth change as a node does, checked at the current auth revision."""
    (result,) = apply(machine, checked(commands.auth(action, *arguments), machine.auth.revision))
    return result


def auth_machine() -> Machine:
    """A machine with auth enabled, root, and user `app`, who may read and write keys under a/."""
    machine = new_machine()
    for action, *arguments in (
        (USER_ADD, "app", PASSWORD_RECORD),
        (ROLE_ADD, "apps"),
        (ROLE_GRANT, "apps", READ | WRITE, b"a/", b"a0"),
        (USER_GRANT, "app", "apps"),
        (AUTH_ENABLE, SIGNING_KEY, PASSWORD_RECORD),
    ):
        assert change(machine, action, *arguments).status == APPLIED
    return machine


def test_change_raises_auth_revision_but_not_store_revision() -> None:
    machine = auth_machine()
    assert (machine.auth.revision, machine.revision) == (5, 0)
    assert change(machine, USER_GRANT, "app", "apps") == OpResult(APPLIED, 5, 0)  # already granted
    assert change(machine, ROLE_GRANT, "apps", READ, b"a/", b"a0") == OpResult(APPLIED, 5, 0)
    assert change(machine, ROLE_GRANT, "apps", READ, b"b", None) == OpResult(APPLIED, 6, 1)


def test_rights_are_the_union_of_all_roles() -> None:
    machine = auth_machine()
    rights = machine.auth.rights("app")
    assert rights.on_key(READ, b"a/1")
    assert not rights.on_key(READ, b"b")
    assert not rights.anywhere(ADMIN)

    change(machine, ROLE_ADD, "more")
    change(machine, ROLE_GRANT, "more", READ, b"a0", b"a1")
    change(machine, USER_GRANT, "app", "more")
    assert machine.auth.rights("app").on_range(READ, b"a/", b"a1")
    assert not machine.auth.rights("app").on_range(WRITE, b"a/", b"a1")
    assert machine.auth.rights("root").on_range(ADMIN, b"", None)
    assert not machine.auth.rights("nobody").anywhere(READ)


def test_operation_applies_only_at_the_auth_revision_that_authorized_it() -> None:
    machine = auth_machine()
    auth_revision = machine.auth.revision
    assert apply(machine, checked(put(b"a/1", b"v"), auth_revision))[0].status == APPLIED

    # In one entry: the put after the revocation was authorized before it.
    revocation = checked(commands.auth(USER_REVOKE, "app", "apps"), auth_revision)
    before = checked(put(b"a/2", b"v"), auth_revision)
    after = checked(put(b"a/3", b"v"), auth_revision)
    results = apply(machine, before, revocation, after)
    assert [each.status for each in results] == [APPLIED, APPLIED, AUTH_OLD]
    assert results[2].revision == auth_revision + 1
    assert [machine.get(key) is not None for key in (b"a/1", b"a/2", b"a/3")] == [True, True, False]
    assert machine.revision == 2
    assert apply(machine, checked(put(b"a/3", b"v"), auth_revision + 2))[0].status == AUTH_OLD


@pytest.mark.parametrize(
    "op",
    [put(b"a/1", b"v"), put(b"a/1", b"v", condition=0), grant(1_000), compact(1)],
    ids=["put", "conditional put", "grant", "compact"],
)
def test_operation_without_an_auth_check_is_refused_while_auth_is_enabled(op: Op) -> None:
    machine = auth_machine()
    assert apply(machine, op)[0].status == AUTH_OLD
    change(machine, AUTH_DISABLE)
    assert apply(machine, put(b"a/1", b"v"))[0].status == APPLIED


def test_internal_operations_of_the_leader_need_no_authorization() -> None:
    machine = auth_machine()
    lease = apply(machine, checked(grant(1_000), machine.auth.revision))[0].revision
    assert apply(machine, set_setting(FEATURE_LEVEL, LEVEL), expire(machine.applied_term, [lease]))[1].status == APPLIED


def test_retry_gets_original_result_after_auth_changes() -> None:
    machine = auth_machine()
    session = apply(machine, checked(commands.open_session(), machine.auth.revision))[0].revision
    auth_revision = machine.auth.revision

    for idempotency_token in (b"name", (session, 1, 1)):
        op = checked(put(b"a/1", b"v", idempotency_token=idempotency_token), auth_revision)
        (first,) = apply(machine, op)
        change(machine, ROLE_ADD, f"r{auth_revision}-{type(idempotency_token).__name__}")
        assert apply(machine, op) == [first]

        other_token = b"other" if idempotency_token == b"name" else (session, 2, 1)
        fresh = checked(put(b"a/1", b"w", idempotency_token=other_token), auth_revision)
        assert apply(machine, fresh)[0].status == AUTH_OLD

        auth_revision = machine.auth.revision
        assert apply(machine, checked(fresh.op, auth_revision))[0].status == APPLIED  # a refusal is not remembered


@pytest.mark.parametrize(
    ("change_", "status"),
    [
        pytest.param((AUTH_ENABLE, SIGNING_KEY, b""), AUTH_REFUSED, id="enable twice"),
        pytest.param((USER_DELETE, "root"), AUTH_REFUSED, id="delete root"),
        pytest.param((USER_PASSWORD, "root", b""), AUTH_REFUSED, id="root without a password"),
        pytest.param((USER_ADD, "app", b""), AUTH_REFUSED, id="user exists"),
        pytest.param((ROLE_ADD, "apps"), AUTH_REFUSED, id="role exists"),
        pytest.param((USER_DELETE, "x"), AUTH_NOT_FOUND, id="delete unknown user"),
        pytest.param((USER_PASSWORD, "x", b""), AUTH_NOT_FOUND, id="password of unknown user"),
        pytest.param((USER_GRANT, "x", "apps"), AUTH_NOT_FOUND, id="grant to unknown user"),
        pytest.param((USER_GRANT, "app", "x"), AUTH_NOT_FOUND, id="grant unknown role"),
        pytest.param((USER_REVOKE, "root", "apps"), AUTH_NOT_FOUND, id="revoke role not held"),
        pytest.param((ROLE_DELETE, "x"), AUTH_NOT_FOUND, id="delete unknown role"),
        pytest.param((ROLE_GRANT, "x", READ, b"", None), AUTH_NOT_FOUND, id="permit unknown role"),
        pytest.param((ROLE_REVOKE, "apps", READ, b"a/", b"a1"), AUTH_NOT_FOUND, id="revoke another range"),
        pytest.param((ROLE_REVOKE, "apps", ADMIN, b"a/", b"a0"), AUTH_NOT_FOUND, id="revoke another verb"),
    ],
)
def test_refused_auth_change_has_no_effect(change_: tuple[Any, ...], status: int) -> None:
    machine = auth_machine()
    before = contents_of(machine.snapshot())["auth"], machine.digest

    result = change(machine, *change_)

    assert (result.status, result.revision) == (status, machine.auth.revision)
    assert result.detail.decode().isprintable()
    assert (contents_of(machine.snapshot())["auth"], machine.digest) == before


def test_enabling_auth_needs_root_with_a_password() -> None:
    machine = new_machine()
    assert change(machine, AUTH_ENABLE, SIGNING_KEY, b"").status == AUTH_REFUSED
    change(machine, USER_ADD, "root", b"")
    assert change(machine, AUTH_ENABLE, SIGNING_KEY, b"").status == AUTH_REFUSED
    change(machine, USER_PASSWORD, "root", PASSWORD_RECORD)
    assert change(machine, AUTH_ENABLE, SIGNING_KEY, b"").status == APPLIED
    assert machine.auth.enabled


def test_deleted_role_is_revoked_even_if_recreated() -> None:
    machine = auth_machine()
    change(machine, ROLE_DELETE, "apps")
    change(machine, ROLE_ADD, "apps")
    assert machine.auth.users["app"].roles == ()
    assert not machine.auth.rights("app").anywhere(READ)


def test_recreating_user_or_changing_password_invalidates_tokens() -> None:
    machine = auth_machine()
    since = machine.auth.users["app"].since

    change(machine, USER_DELETE, "app")
    change(machine, USER_ADD, "app", PASSWORD_RECORD)
    again = machine.auth.users["app"].since

    change(machine, USER_PASSWORD, "app", PASSWORD_RECORD)
    assert since < again < machine.auth.users["app"].since


def test_at_most_two_signing_keys_are_kept_with_rising_numbers() -> None:
    machine = auth_machine()
    (first,) = machine.auth.keys
    change(machine, KEY_ADD, bytes(32), 0)
    assert machine.auth.keys == [first, (6, bytes(32))]

    change(machine, KEY_ADD, b"\x01" * 32, 0)
    assert [number for number, _ in machine.auth.keys] == [6, 7]

    change(machine, KEY_ADD, b"\x02" * 32, 1)
    assert machine.auth.keys == [(8, b"\x02" * 32)]


def test_auth_limits_are_replicated_settings() -> None:
    bounds = {"auth_users_max": 2, "auth_roles_max": 1, "auth_user_roles_max": 1, "auth_role_ranges_max": 1}
    machine = with_settings(auth_machine(), **bounds)
    assert change(machine, USER_ADD, "third", b"").status == AUTH_REFUSED
    assert change(machine, ROLE_ADD, "second").status == AUTH_REFUSED
    assert change(machine, ROLE_GRANT, "apps", READ, b"x", None).status == AUTH_REFUSED
    assert change(machine, ROLE_GRANT, "apps", ADMIN, b"a/", b"a0").status == APPLIED


def test_snapshot_includes_auth_state_only_if_used() -> None:
    assert "auth" not in header_of(list(new_machine().snapshot()))

    machine = auth_machine()
    apply(machine, checked(put(b"a/1", b"v"), machine.auth.revision))

    frames = list(machine.snapshot())
    restored = load(frames)

    assert list(restored.snapshot()) == frames
    assert restored.digest == machine.digest
    assert restored.auth.rights("app").on_key(WRITE, b"a/1")
    assert (restored.auth.enabled, restored.auth.keys) == (True, [(5, SIGNING_KEY)])
    assert header_of(frames)["auth"] == {"enabled": True, "revision": 5, "users": 2, "roles": 1}
    assert SIGNING_KEY not in msgpack.packb(header_of(frames))


def test_snapshot_ignores_later_auth_changes() -> None:
    machine = auth_machine()
    frames = machine.snapshot()
    change(machine, USER_DELETE, "app")
    assert "app" in load(list(frames)).auth.users


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([(0, "app", b"", 1, ("nothing",)), (0, "root", b"r", 1, ())], id="unknown role"),
        pytest.param([(0, "app", b"", 9, ()), (0, "root", b"r", 1, ())], id="future revision"),
        pytest.param([(0, "app", b"", 1, ())], id="no root"),
        pytest.param([(0, "root", b"r", 1, ()), (0, "root", b"r", 1, ())], id="user twice"),
        pytest.param([(0, "root", b"r", 1, ()), (1, "x", [(0, b"", None)])], id="no verbs"),
        pytest.param([(0, "root", b"r", 1, ()), (2, 1, b"short")], id="short key"),
        pytest.param([(0, "root", b"r", 1, ()), (3, 1, bytes(32))], id="unknown kind"),
        pytest.param([(0, "a b", b"r", 1, ()), (0, "root", b"r", 1, ())], id="invalid name"),
        pytest.param(["junk"], id="junk"),
    ],
)
def test_snapshot_with_invalid_auth_rows_is_refused(rows: list[Any]) -> None:
    frames = [frame for frame in auth_machine().snapshot() if msgpack.unpackb(frame)[0] != AUTH_FRAME]
    header = {"enabled": True, "revision": 5, "users": len(rows), "roles": 0}

    with pytest.raises(CorruptSnapshot):
        load([*with_header(frames, auth=header), msgpack.packb((AUTH_FRAME, rows))])


def test_digest_covers_users() -> None:
    one = auth_machine()
    other = auth_machine()
    assert one.digest == other.digest != new_machine().digest

    change(other, USER_REVOKE, "app", "apps")
    assert one.digest != other.digest


def test_restored_cluster_keeps_users_drops_signing_keys_and_may_disable_auth() -> None:
    for disable_auth in (False, True):
        machine = auth_machine()
        since = machine.auth.users["app"].since
        revision = machine.auth.revision

        machine.reset_for_new_cluster(without_auth=disable_auth)

        assert machine.auth.keys == []
        assert machine.auth.enabled != disable_auth
        assert machine.auth.users["app"].since == since
        assert machine.auth.revision > revision
        restored = load(list(machine.snapshot()))
        assert restored.digest == machine.digest

    plain = new_machine()
    plain.reset_for_new_cluster(without_auth=True)
    assert plain.auth.revision == 0


@pytest.mark.parametrize(
    "op",
    [
        pytest.param((commands.OP_AUTH, USER_ADD, ("app",)), id="no password"),
        pytest.param((commands.OP_AUTH, USER_ADD, ("app", "text")), id="password as text"),
        pytest.param((commands.OP_AUTH, USER_ADD, ("a b", b"")), id="invalid name"),
        pytest.param((commands.OP_AUTH, ROLE_GRANT, ("r", 0, b"", None)), id="no verbs"),
        pytest.param((commands.OP_AUTH, ROLE_GRANT, ("r", 512, b"", None)), id="unknown verb"),
        pytest.param((commands.OP_AUTH, ROLE_GRANT, ("r", 1, b"b", b"a")), id="reversed range"),
        pytest.param((commands.OP_AUTH, KEY_ADD, (b"short", 0)), id="short key"),
        pytest.param((commands.OP_AUTH, KEY_ADD, (bytes(32), True)), id="boolean flag"),
        pytest.param((commands.OP_CHECKED, 0, put(b"k", b"v")), id="revision zero"),
        pytest.param((commands.OP_CHECKED, 1, (commands.OP_CHECKED, 1, put(b"k", b"v"))), id="checked twice"),
        pytest.param((commands.OP_CHECKED, 1, expire(1, [1])), id="checked expiry"),
        pytest.param((commands.OP_CHECKED, True, put(b"k", b"v")), id="boolean revision"),
    ],
)
def test_malformed_auth_operations_are_rejected(op: Any) -> None:
    assert not wire.is_accepted(op)
    assert apply(new_machine(), op)[0].status == INVALID


def test_wrapping_an_operation_with_its_auth_revision_preserves_its_properties() -> None:
    op = checked(put(b"k", b"v", idempotency_token=b"name"), 7)
    assert is_well_formed(op)
    assert commands.is_repeatable(op)
    assert frees_room(checked(commands.delete(b"k"), 7))
    assert not frees_room(op)
    assert op_bytes(op) > op_bytes(op.op)
    assert not within_limits(checked(put(b"k" * 5_000, b"v"), 7))
    assert checked(op, 8) is op
    assert checked(put(b"k", b"v"), 0) == put(b"k", b"v")


def test_no_message_shows_a_secret() -> None:
    marker = b"MARKER" + bytes(26)
    secret = commands.auth(KEY_ADD, marker, 0)
    for op in (secret, checked(secret, 3)):
        assert "MARKER" not in commands.redact_op(op)
        data = commands.encode([put(b"k", b"v"), op], new_machine().last_stamp)
        assert "MARKER" not in commands.redact_command(data)

    with pytest.raises(UnknownCommand) as raised:
        apply(new_machine(), (commands.OP_AUTH, 99, (marker, 7)))
    assert "MARKER" not in str(raised.value)
    assert "poison" in commands.redact_command(commands.encode([put(b"k", b"poison")], new_machine().last_stamp))
