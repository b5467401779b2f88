"""Users, roles and permissions match a simple model, and the parsers of tokens and keys reject arbitrary input."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvstore.auth import jwt_key_file, jwt_tokens, tokens
from kvstore.auth.authenticator import user_of
from kvstore.auth.tokens import ShortToken
from kvstore.errors import BadRequest
from kvstore.model import commands
from kvstore.model.auth import (
    AUTH_DISABLE,
    AUTH_ENABLE,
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
    VERBS,
    Rights,
)
from kvstore.model.commands import Command, checked, put
from kvstore.model.results import APPLIED, AUTH_OLD
from tests.support.store.machines import load, new_machine

FEW_EXAMPLES = settings(max_examples=40, deadline=None)

# A small keyspace, and range bounds between and around its keys.
KEYS = [bytes((a, b)) for a in b"abc" for b in b"xyz"]
BOUNDS = st.sampled_from([b"", b"a", b"ax", b"ay", b"b", b"bz", b"c", b"cz\x00", b"d"])
RANGES = st.tuples(BOUNDS, st.none() | BOUNDS).filter(lambda span: span[1] is None or span[0] < span[1])
VERB = st.sampled_from(list(VERBS.values()))
VERBSETS = st.integers(1, sum(VERBS.values()))


def includes(verbs: int, verb: int) -> bool:
    parts = {"write": ["publish"], "watch": ["subscribe", "consume"]}
    return any(verb == VERBS[each] for name in VERBS if verbs & VERBS[name] for each in (name, *parts.get(name, ())))


def in_range(key: bytes, span: tuple[bytes, bytes | None]) -> bool:
    return span[0] <= key and (span[1] is None or key < span[1])


@FEW_EXAMPLES
@given(st.lists(st.tuples(VERBSETS, RANGES), max_size=8), VERB, RANGES)
def test_rights_match_a_key_by_key_check(
    permissions: list[tuple[int, tuple[bytes, bytes | None]]], verb: int, requested: tuple[bytes, bytes | None]
) -> None:
    rights = Rights((verbs, *span) for verbs, span in permissions)
    held = [span for verbs, span in permissions if includes(verbs, verb)]
    for key in KEYS:
        assert rights.on_key(verb, key) == any(in_range(key, span) for span in held)

    # Only at a bound can the answer change, so these points stand for all keys of a range.
    points = {
        b"",
        requested[0],
        *KEYS,
        b"cz\x01",
        b"\xff",
        *(each for span in held for each in span if each is not None),
    }
    wanted = all(any(in_range(point, span) for span in held) for point in points if in_range(point, requested))
    assert rights.on_range(verb, *requested) == wanted
    assert rights.anywhere(verb) == bool(held)


NAMES = st.sampled_from(["root", "app", "b", "c"])


class AuthAgainstModel(RuleBasedStateMachine):
    """Compares two replicas of one log, one sometimes restored from a snapshot, with a model of dicts."""

    def __init__(self) -> None:
        super().__init__()
        self.machine = new_machine()
        self.replica = new_machine()
        self.enabled = False
        self.users: dict[str, tuple[bytes, set[str]]] = {}
        self.roles: dict[str, dict[tuple[bytes, bytes | None], int]] = {}
        self.revision_before_change = 0

    def apply(self, op: commands.Op) -> Any:
        results = []
        for machine in (self.machine, self.replica):
            entry = Command(commands.KIND_OPS, [op], machine.last_stamp)
            results.append(machine.apply(machine.applied_index + 1, 1, entry))
        assert results[0] == results[1]
        return results[0][0]

    def change(self, action: int, *arguments: Any, accepted: bool) -> bool:
        self.revision_before_change = self.machine.auth.revision
        result = self.apply(checked(commands.auth(action, *arguments), self.revision_before_change))
        assert (result.status == APPLIED) == accepted, (action, arguments, result)
        return accepted

    @rule(record=st.sampled_from([b"", b"record"]))
    def enable(self, record: bytes) -> None:
        accepted = not self.enabled and (bool(record) or bool(self.users.get("root", (b"",))[0]))
        if self.change(AUTH_ENABLE, bytes(32), record, accepted=accepted):
            self.enabled = True
            if record:
                self.users["root"] = (record, self.users.get("root", (b"", set()))[1])

    @rule()
    def disable(self) -> None:
        self.change(AUTH_DISABLE, accepted=True)
        self.enabled = False

    @rule(name=NAMES, record=st.sampled_from([b"", b"record"]))
    def add_user(self, name: str, record: bytes) -> None:
        if self.change(USER_ADD, name, record, accepted=name not in self.users):
            self.users[name] = (record, set())

    @rule(name=NAMES)
    def delete_user(self, name: str) -> None:
        if self.change(USER_DELETE, name, accepted=name in self.users and not (name == "root" and self.enabled)):
            del self.users[name]

    @rule(name=NAMES, record=st.sampled_from([b"", b"other"]))
    def set_password(self, name: str, record: bytes) -> None:
        accepted = name in self.users and (bool(record) or not (name == "root" and self.enabled))
        if self.change(USER_PASSWORD, name, record, accepted=accepted):
            self.users[name] = (record, self.users[name][1])

    @rule(role=NAMES)
    def add_role(self, role: str) -> None:
        if self.change(ROLE_ADD, role, accepted=role not in self.roles):
            self.roles[role] = {}

    @rule(role=NAMES)
    def delete_role(self, role: str) -> None:
        if self.change(ROLE_DELETE, role, accepted=role in self.roles):
            del self.roles[role]
            for _, held in self.users.values():
                held.discard(role)

    @rule(role=NAMES, verbs=VERBSETS, span=RANGES)
    def grant(self, role: str, verbs: int, span: tuple[bytes, bytes | None]) -> None:
        if self.change(ROLE_GRANT, role, verbs, *span, accepted=role in self.roles):
            self.roles[role][span] = self.roles[role].get(span, 0) | verbs

    @rule(role=NAMES, verbs=VERBSETS, span=RANGES)
    def revoke(self, role: str, verbs: int, span: tuple[bytes, bytes | None]) -> None:
        accepted = bool(self.roles.get(role, {}).get(span, 0) & verbs)
        if self.change(ROLE_REVOKE, role, verbs, *span, accepted=accepted):
            self.roles[role][span] &= ~verbs

    @rule(name=NAMES, role=NAMES)
    def grant_role(self, name: str, role: str) -> None:
        if self.change(USER_GRANT, name, role, accepted=name in self.users and role in self.roles):
            self.users[name][1].add(role)

    @rule(name=NAMES, role=NAMES)
    def revoke_role(self, name: str, role: str) -> None:
        if self.change(USER_REVOKE, name, role, accepted=name in self.users and role in self.users[name][1]):
            self.users[name][1].discard(role)

    @rule(how=st.sampled_from(["now", "before", "never"]), key=st.sampled_from(KEYS))
    def write(self, how: str, key: bytes) -> None:
        current = self.machine.auth.revision
        checked_at = {"now": current, "before": self.revision_before_change, "never": 0}[how]
        result = self.apply(checked(put(key, b"v"), checked_at))
        accepted = checked_at == current if checked_at else not self.enabled
        assert result.status == (APPLIED if accepted else AUTH_OLD)

    @rule()
    def restore(self) -> None:
        self.replica = load(list(self.machine.snapshot()))

    @invariant()
    def matches_model(self) -> None:
        assert self.machine.digest == self.replica.digest
        auth = self.machine.auth
        assert auth.enabled == self.enabled
        assert {name: (user.password, set(user.roles)) for name, user in auth.users.items()} == self.users

        for name, (_, held) in self.users.items():
            rights = auth.rights(name)
            for verb in (READ, 32):
                for key in (b"ax", b"bz", b"cy"):
                    spans = [span for role in held for span, verbs in self.roles[role].items() if includes(verbs, verb)]
                    assert rights.on_key(verb, key) == (name == "root" or any(in_range(key, span) for span in spans))


AuthAgainstModel.TestCase.settings = settings(max_examples=20, stateful_step_count=25, deadline=None)
TestAuthAgainstModel = AuthAgainstModel.TestCase

SIGNING_KEYS = [(1, bytes(32)), (2, bytes(range(32)))]
VALID_TOKEN = tokens.sign(ShortToken("app", 3, 1_000.0), SIGNING_KEYS)


@FEW_EXAMPLES
@given(st.text(max_size=200) | st.builds("kvt1.{}.{}".format, st.text(max_size=60), st.text(max_size=60)))
def test_arbitrary_text_is_rejected_as_a_token(text: str) -> None:
    with pytest.raises(tokens.BadToken):
        tokens.read_token(text, SIGNING_KEYS)
    with pytest.raises(tokens.BadToken):
        jwt_tokens.read_jwt(text, {}, "kvstore")


@FEW_EXAMPLES
@given(st.integers(0, len(VALID_TOKEN) - 1), st.characters(codec="ascii"))
def test_modified_token_is_rejected(place: int, character: str) -> None:
    changed = VALID_TOKEN[:place] + character + VALID_TOKEN[place + 1 :]
    try:
        parsed = tokens.read_token(changed, SIGNING_KEYS)
    except tokens.BadToken:
        return
    # Base64 has spare bits at the end of the signature; what is signed is the same.
    assert parsed == ShortToken("app", 3, 1_000.0, key=SIGNING_KEYS[-1][0])
    assert changed.rpartition(".")[0] == VALID_TOKEN.rpartition(".")[0]


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["keys", "kid", "alg", "kty", "k", "x", "crv", "d"]), inner, max_size=5)
    ),
    max_leaves=12,
)


@FEW_EXAMPLES
@given(st.binary(max_size=100) | JSON.map(lambda made: json.dumps(made).encode()))
def test_arbitrary_json_is_rejected_as_a_key_set(data: bytes) -> None:
    with suppress(jwt_key_file.BadKeyFile):
        assert jwt_key_file.parse(data) == {}


@FEW_EXAMPLES
@given(
    st.none()
    | st.fixed_dictionaries(
        {},
        optional={
            "subject": st.lists(st.lists(st.tuples(st.sampled_from(["commonName", "o"]), st.text(max_size=9)))),
            "subjectAltName": st.lists(st.tuples(st.sampled_from(["DNS", "email", "URI"]), st.text(max_size=9))),
        },
    )
)
def test_any_certificate_yields_a_user_name_or_none(certificate: Any) -> None:
    named = user_of(certificate)
    assert named is None or (named and commands.auth(USER_ADD, named, b"").arguments[0] == named)


def test_a_password_out_of_bounds_is_refused() -> None:
    from kvstore.auth.passwords import hash_password, verify_password

    for wrong in ("", "short", "x" * 257):
        with pytest.raises(BadRequest):
            hash_password(wrong)

    record = hash_password("long enough")
    assert record != hash_password("long enough")
    assert verify_password(record, "long enough")
    assert not verify_password(record, "long enougH")
    assert not verify_password(b"", "long enough")
    assert not verify_password(record[:-1], "long enough")
