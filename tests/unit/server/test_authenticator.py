"""Authentication: external tokens and their keys, login attempts, certificates, and caching."""

import asyncio
import contextlib
import json
import os
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.auth import Authenticator, Caller, jwt_tokens, passwords, tokens
from kvstore.auth.authenticator import user_of
from kvstore.auth.jwt_key_file import BadKeyFile, KeyFile, parse
from kvstore.auth.login_throttle import LoginThrottle
from kvstore.auth.tokens import BadToken, ShortToken
from kvstore.errors import Forbidden, TooManyTries, Unauthenticated
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, USER_ADD, USER_DELETE, USER_PASSWORD
from kvstore.model.commands import checked
from kvstore.service.guards import GuardedWatch
from tests.support.security.tokens import SECRET, FakeClock, b64, key_set, make_token, oct_key
from tests.support.servers.accounts import Accounts
from tests.support.servers.memory_store import MemoryStore

PRIVATE_KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
OTHER_KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(1, 33)))


def okp_key(kid: str, key: Ed25519PrivateKey = PRIVATE_KEY) -> dict[str, Any]:
    public = key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    return {"kid": kid, "alg": "EdDSA", "kty": "OKP", "crv": "Ed25519", "x": b64(public)}


KEYS = parse(key_set(oct_key("h"), okp_key("e")))

# The cases below are made at collection. If they expired before their test, they would be refused for the wrong reason.
DAY_S = 86_400
lasting_token = partial(make_token, exp=time.time() + DAY_S)


def unsigned_token(header: dict[str, Any]) -> str:
    claims = {"sub": "app", "aud": "kvstore", "exp": time.time() + DAY_S}
    return ".".join([b64(json.dumps(header).encode()), b64(json.dumps(claims).encode()), ""])


def test_both_signature_types_are_accepted() -> None:
    assert jwt_tokens.read_jwt(lasting_token(), KEYS, "kvstore").user == "app"
    assert jwt_tokens.read_jwt(lasting_token(PRIVATE_KEY, "EdDSA", "e"), KEYS, "kvstore").user == "app"
    assert (
        jwt_tokens.read_jwt(lasting_token(aud=["other", "kvstore"], nbf=time.time() - 5), KEYS, "kvstore").user == "app"
    )


PUBLIC_PEM = PRIVATE_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


@pytest.mark.parametrize(
    "token",
    [
        pytest.param(lasting_token(exp=None), id="no expiry"),
        pytest.param(lasting_token(exp=time.time() - limits.TOKEN_CLOCK_S_MAX - 5), id="expired"),
        pytest.param(lasting_token(exp=10**400), id="huge expiry"),
        pytest.param(lasting_token(exp=float("inf")), id="infinite expiry"),
        pytest.param(lasting_token(nbf=time.time() + DAY_S / 2), id="not yet valid"),
        pytest.param(lasting_token(nbf=10**400), id="huge start"),
        pytest.param(lasting_token(iat=10**400), id="huge issue time"),
        pytest.param(lasting_token(aud=None), id="no audience"),
        pytest.param(lasting_token(aud="other"), id="other audience"),
        pytest.param(lasting_token(sub=None), id="no subject"),
        pytest.param(lasting_token(kid=None), id="no key id"),
        pytest.param(lasting_token(kid="unknown"), id="unknown key id"),
        pytest.param(lasting_token(b"another secret of at least 32 bytes"), id="other secret"),
        pytest.param(lasting_token(OTHER_KEY, "EdDSA", "e"), id="other private key"),
        # The key determines the algorithm, not the token's header.
        pytest.param(lasting_token(PRIVATE_KEY, "EdDSA", "h"), id="EdDSA with an HMAC key"),
        pytest.param(lasting_token(SECRET, "HS256", "e"), id="HMAC with an EdDSA key"),
        pytest.param(lasting_token(SECRET, "HS384", "h"), id="other hash"),
        pytest.param(unsigned_token({"alg": "none", "kid": "h"}), id="none with an HMAC key"),
        pytest.param(unsigned_token({"alg": "none", "kid": "e"}), id="none with an EdDSA key"),
        pytest.param(unsigned_token({"alg": "HS256", "kid": "h"}), id="no signature"),
        pytest.param("a.b.c", id="malformed"),
        pytest.param("", id="empty"),
        pytest.param("x" * (limits.TOKEN_CHARS_MAX + 1), id="too long"),
    ],
)
def test_invalid_token_is_refused_and_not_revealed(token: str) -> None:
    with pytest.raises(BadToken) as raised:
        jwt_tokens.read_jwt(token, KEYS, "kvstore")
    assert not token or token not in str(raised.value)
    assert "MARKER" not in str(raised.value)


def test_public_key_is_not_accepted_as_a_signing_secret() -> None:
    """The classic confusion: HMAC with the public key as its secret."""
    import hashlib
    import hmac

    header = b64(json.dumps({"alg": "HS256", "kid": "e"}).encode())
    claims = b64(json.dumps({"sub": "app", "aud": "kvstore", "exp": time.time() + 60}).encode())
    signature = hmac.new(PUBLIC_PEM, f"{header}.{claims}".encode(), hashlib.sha256).digest()

    with pytest.raises(BadToken):
        jwt_tokens.read_jwt(f"{header}.{claims}.{b64(signature)}", KEYS, "kvstore")


def private_jwk() -> dict[str, Any]:
    raw = PRIVATE_KEY.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
    return okp_key("e") | {"d": b64(raw)}


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"[]", id="a list"),
        pytest.param(b'{"keys": 1}', id="keys not a list"),
        pytest.param(b'{"keys": [1]}', id="key not an object"),
        pytest.param(key_set(oct_key("a"), oct_key("a")), id="repeated id"),
        pytest.param(key_set(oct_key("")), id="empty id"),
        pytest.param(
            key_set({name: value for name, value in oct_key("a").items() if name != "alg"}), id="no algorithm"
        ),
        pytest.param(key_set(oct_key("a") | {"alg": "none"}), id="algorithm none"),
        pytest.param(key_set(oct_key("a") | {"alg": "EdDSA"}), id="wrong algorithm"),
        pytest.param(key_set(oct_key("a", b"MARKER short")), id="short secret"),
        pytest.param(key_set(private_jwk()), id="private key"),
        pytest.param(key_set(okp_key("a") | {"crv": "Ed448"}), id="other curve"),
        pytest.param(key_set(okp_key("a") | {"x": "MARKER"}), id="invalid public key"),
        pytest.param(
            key_set(*(oct_key(f"k{number}") for number in range(limits.TOKEN_KEYS_MAX + 1))), id="too many keys"
        ),
    ],
)
def test_keys_that_cannot_be_used_are_refused_and_not_shown(data: bytes) -> None:
    with pytest.raises(BadKeyFile) as raised:
        parse(data)
    assert "MARKER" not in str(raised.value)
    assert "MARKER" not in repr(KEYS)


def test_unsupported_keys_are_ignored_if_one_is_usable() -> None:
    rsa = {"kid": "h", "kty": "RSA", "alg": "RS256", "n": "MARKER", "e": "AQAB"}
    with capture_logs() as logs:
        assert set(parse(key_set(rsa, oct_key("h"), oct_key("short", b"MARKER")))) == {"h"}
    assert [each["position"] for each in logs] == [1, 3]
    assert "MARKER" not in repr(logs)


def test_keys_are_reloaded_from_their_file(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    clocks = FakeClock()
    path.write_bytes(key_set(oct_key("h")))
    keys = KeyFile(str(path), clocks.monotonic)

    path.write_bytes(key_set(oct_key("h"), okp_key("e")))
    assert (keys.refresh(), set(keys.keys)) == (0, {"h"})  # the file was checked less than a second ago

    clocks.s += 1
    assert (keys.refresh(), set(keys.keys)) == (1, {"h", "e"})

    for broken in (lambda: path.write_bytes(b"junk"), path.unlink):
        broken()
        clocks.s += 1
        assert (keys.refresh(), set(keys.keys)) == (1, {"h", "e"})

    path.write_bytes(key_set(okp_key("e")))
    os.utime(path, ns=(1, 1))
    clocks.s += 1
    assert (keys.refresh(), set(keys.keys)) == (2, {"e"})

    with pytest.raises(BadKeyFile):
        KeyFile(str(tmp_path / "absent"), clocks.monotonic)


@pytest.mark.parametrize(("key", "mode", "warnings"), [("h", 0o604, 1), ("h", 0o640, 0), ("e", 0o644, 0)])
def test_world_readable_secrets_file_causes_a_warning(tmp_path: Path, key: str, mode: int, warnings: int) -> None:
    path = tmp_path / "keys.json"
    clocks = FakeClock()
    path.write_bytes(key_set(oct_key("h") if key == "h" else okp_key("e")))
    path.chmod(mode)

    with capture_logs() as logs:
        keys = KeyFile(str(path), clocks.monotonic)
        assert [each["event"] for each in logs] == ["key_readable_by_everybody"] * warnings

        os.utime(path, ns=(1, 1))
        clocks.s += 1
        assert keys.refresh() == 1
    assert [each["event"] for each in logs].count("key_readable_by_everybody") == 2 * warnings


class AuthFixture:
    """An authenticator with the user `app`, and the keys of an external issuer in a file."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(key_set(oct_key("h")))
        self.path = path
        self.clocks = FakeClock()
        self.store = MemoryStore()
        self.gate = Authenticator(self.store, keys=KeyFile(str(path), self.clocks.monotonic), clock=self.clocks)
        self.change(USER_ADD, "app", b"record")
        self.change(AUTH_ENABLE, bytes(32), b"record")

    def change(self, action: int, *arguments: Any) -> None:
        op = checked(commands.auth(action, *arguments), self.store.auth.revision)
        assert self.store.apply(op).status == 0

    def bearer(self, ttl_s: float = 60.0) -> str:
        token = ShortToken("app", self.store.auth.users["app"].since, self.gate.now_s() + ttl_s)
        return "Bearer " + tokens.sign(token, self.store.auth.keys)


@pytest.fixture
def auth_fixture(tmp_path: Path) -> AuthFixture:
    return AuthFixture(tmp_path / "keys.json")


def test_verified_credentials_are_cached(auth_fixture: AuthFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    for module, name in ((tokens, "read_token"), (jwt_tokens, "read_jwt")):
        real = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *arguments, real=real: calls.append(arguments[0]) or real(*arguments))

    for header in (auth_fixture.bearer(), f"Bearer {make_token()}"):
        for _ in range(5):
            assert auth_fixture.gate.caller(header).user == "app"
    assert len(calls) == 2


def test_cache_is_bounded_and_invalidated_by_expiry_and_credential_changes(
    auth_fixture: AuthFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOKENS_CACHED_MAX", 3)
    headers = [auth_fixture.bearer(60 + number) for number in range(9)]
    for header in headers:
        auth_fixture.gate.caller(header)
    assert len(auth_fixture.gate.known) == 3

    expiring = auth_fixture.bearer(ttl_s=5)
    lasting = auth_fixture.bearer(ttl_s=500)
    external = f"Bearer {make_token()}"
    for header in (expiring, lasting, external):
        auth_fixture.gate.caller(header)

    auth_fixture.clocks.s += 6
    with pytest.raises(Unauthenticated, match="expired"):
        auth_fixture.gate.caller(expiring)

    auth_fixture.path.write_bytes(key_set(oct_key("other")))
    os.utime(auth_fixture.path, ns=(1, 1))
    auth_fixture.clocks.s += 1
    for _ in range(2):
        with pytest.raises(Unauthenticated):
            auth_fixture.gate.caller(external)
    assert auth_fixture.gate.caller(lasting).user == "app"

    auth_fixture.change(USER_PASSWORD, "app", b"another")
    with pytest.raises(Unauthenticated):
        auth_fixture.gate.caller(lasting)

    renewed = auth_fixture.bearer()
    auth_fixture.gate.caller(renewed)
    auth_fixture.change(USER_DELETE, "app")
    with pytest.raises(Unauthenticated):
        auth_fixture.gate.caller(renewed)


def test_certificate_authenticates_only_an_existing_user(auth_fixture: AuthFixture) -> None:
    named = {"subject": ((("commonName", "app"),),)}
    assert auth_fixture.gate.caller(None, named) == Caller("app", "certificate")

    for certificate in (None, {}, {"subject": ((("commonName", "stranger"),),)}):
        with pytest.raises(Unauthenticated):
            auth_fixture.gate.caller(None, certificate)

    # A token takes precedence over the certificate.
    with pytest.raises(Unauthenticated):
        auth_fixture.gate.caller("Bearer junk", named)


@pytest.mark.parametrize(
    ("certificate", "user"),
    [
        pytest.param(None, None, id="none"),
        pytest.param({}, None, id="empty"),
        pytest.param({"subject": ((("countryName", "DE"),), (("commonName", "app-1"),))}, "app-1", id="common name"),
        pytest.param({"subject": ((("commonName", "a"),), (("commonName", "b"),))}, None, id="two common names"),
        pytest.param({"subject": ((("commonName", "with space"),),)}, None, id="invalid name"),
        pytest.param({"subject": (), "subjectAltName": (("DNS", "app.example"),)}, "app.example", id="dns name"),
        pytest.param({"subjectAltName": (("email", "me@example.org"), ("URI", "x:y"))}, "me@example.org", id="email"),
        pytest.param({"subjectAltName": (("DNS", "a"), ("DNS", "b"))}, None, id="two dns names"),
        pytest.param({"subjectAltName": (("DNS", "*.example"),)}, None, id="wildcard"),
        pytest.param(
            {"subject": ((("commonName", "cn"),),), "subjectAltName": (("DNS", "san"),)}, "cn", id="common name first"
        ),
    ],
)
def test_user_name_is_derived_from_the_certificate(certificate: Any, user: str | None) -> None:
    assert user_of(certificate) == user


def test_login_attempts_are_refilled_by_time_and_by_success() -> None:
    clocks = FakeClock()
    throttle = LoginThrottle(clocks.monotonic)
    for _ in range(limits.LOGIN_TRIES_MAX):
        throttle.take("u", "1.2.3.4")

    with pytest.raises(TooManyTries) as raised:
        throttle.take("u", "1.2.3.4")
    assert raised.value.retry_after_s == pytest.approx(limits.LOGIN_TRY_EVERY_S)
    assert not raised.value.retry_safe

    throttle.take("u", "5.6.7.8")  # failures at one address do not lock the user out at another
    throttle.take("v", "1.2.3.4")

    clocks.s += limits.LOGIN_TRY_EVERY_S
    throttle.take("u", "1.2.3.4")
    with pytest.raises(TooManyTries):
        throttle.take("u", "1.2.3.4")

    for _ in range(limits.LOGIN_TRIES_MAX):
        throttle.end("u", "1.2.3.4", counts=True)
    throttle.end("u", "1.2.3.4", counts=False)
    for _ in range(limits.LOGIN_TRIES_MAX):
        throttle.take("u", "1.2.3.4")


def test_correct_password_does_not_lock_out_other_clients() -> None:
    """After each successful login, the test starts as many further attempts as the throttle allows."""
    throttle = LoginThrottle(FakeClock().monotonic)
    in_flight = 0
    for _ in range(limits.PASSWORDS_WAITING_MAX):
        with contextlib.suppress(TooManyTries):
            while True:
                throttle.take("u", "1.2.3.4")
                in_flight += 1
        throttle.end("u", "1.2.3.4", counts=False)
        in_flight -= 1

    assert in_flight == limits.PASSWORDS_USER_WAITING_MAX - 1
    assert max(limits.PASSWORDS_USER_WAITING_MAX, limits.LOGIN_ADDRESS_TRIES_MAX) < limits.PASSWORDS_WAITING_MAX
    throttle.take("v", "1.2.3.4")


def test_one_address_cannot_try_all_users(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = FakeClock()
    throttle = LoginThrottle(clocks.monotonic)
    for number in range(limits.LOGIN_ADDRESS_TRIES_MAX):
        throttle.take(f"u{number}", "1.2.3.4")
    with pytest.raises(TooManyTries):
        throttle.take("another", "1.2.3.4")

    monkeypatch.setattr(limits, "LOGIN_TRIES_KEPT_MAX", 10)
    throttle.take("u", "5.6.7.8")
    assert len(throttle) == 10


async def log_in_concurrently(users: list[str], *, right: bool) -> list[bool]:
    """Whether each login had its password checked."""
    throttle = LoginThrottle(FakeClock().monotonic)

    async def log_in(user: str) -> bool:
        try:
            await throttle.acquire(user, "1.2.3.4")
        except TooManyTries:
            return False
        await asyncio.sleep(0)
        throttle.end(user, "1.2.3.4", counts=not right)
        return True

    return await asyncio.wait_for(asyncio.gather(*map(log_in, users)), 60)


@pytest.mark.parametrize("users", [["app"] * 100, [f"u{number}" for number in range(100)]], ids=["one", "many"])
async def test_simultaneous_logins_with_the_right_password_are_all_checked(users: list[str]) -> None:
    assert all(await log_in_concurrently(users, right=True))


async def test_simultaneous_guesses_get_no_extra_attempts() -> None:
    assert sum(await log_in_concurrently(["app"] * 100, right=False)) == limits.LOGIN_TRIES_MAX
    assert sum(await log_in_concurrently([f"u{n}" for n in range(100)], right=False)) == limits.LOGIN_ADDRESS_TRIES_MAX


def test_throttle_forgets_the_bucket_that_was_used_longest_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGIN_TRIES_KEPT_MAX", 4)
    throttle = LoginThrottle(FakeClock().monotonic)
    for number in range(limits.LOGIN_TRIES_MAX):
        throttle.take("root", "1.2.3.4")
        throttle.take(f"other-{number}", "1.2.3.4")

    assert len(throttle) == 4
    with pytest.raises(TooManyTries):
        throttle.take("root", "1.2.3.4")


@pytest.mark.parametrize("one_user", [True, False])
async def test_login_waits_only_while_attempts_in_progress_use_up_the_limit(one_user: bool) -> None:
    throttle = LoginThrottle(FakeClock().monotonic)
    users = ["u"] * limits.LOGIN_TRIES_MAX if one_user else [f"u{n}" for n in range(limits.LOGIN_ADDRESS_TRIES_MAX)]
    logins = [asyncio.create_task(throttle.acquire(user, "1.2.3.4")) for user in (*users, "u")]
    await asyncio.sleep(0)
    assert [login.done() for login in logins] == [True] * len(users) + [False]

    for user in users[1:]:
        throttle.end(user, "1.2.3.4", counts=True)
    await asyncio.sleep(0)
    assert not logins[-1].done()

    throttle.end(users[0], "1.2.3.4", counts=False)
    await asyncio.gather(*logins)


async def test_password_that_this_node_has_not_applied_yet_is_accepted() -> None:
    accounts = Accounts()
    store = accounts.store
    store.gate = asyncio.Event()

    with contextlib.closing(accounts.gate) as gate:
        login = asyncio.create_task(gate.authenticate_password("root", "the new password", "1.2.3.4", timeout_s=60))
        await asyncio.wait_for(store.entered.wait(), 60)  # it has started to catch up
        accounts.change(USER_PASSWORD, "root", passwords.hash_password("the new password"))
        store.gate.set()
        assert (await login).user == "root"


def test_external_token_is_refused_without_a_key_file() -> None:
    with pytest.raises(Unauthenticated, match="accepts no external tokens"):
        Accounts().gate.caller(f"Bearer {make_token()}")


def test_oversized_token_is_refused_although_it_is_signed() -> None:
    keys = [(1, bytes(32))]
    with pytest.raises(BadToken, match="malformed"):
        tokens.read_token(tokens.sign(ShortToken("u" * limits.TOKEN_CHARS_MAX, since=1, expires_s=60), keys), keys)


def test_key_file_is_bounded_in_size() -> None:
    largest = key_set(oct_key("h")).ljust(limits.TOKEN_KEYS_FILE_BYTES_MAX)
    assert set(parse(largest)) == {"h"}
    with pytest.raises(BadKeyFile, match="larger"):
        parse(largest + b" ")


@pytest.mark.parametrize("kid", ["", 7, None])
def test_key_without_a_usable_id_is_ignored(kid: object) -> None:
    assert set(parse(key_set(oct_key("h"), oct_key("other") | {"kid": kid}))) == {"h"}


async def test_refused_change_of_a_password_is_counted(auth_fixture):
    gate = auth_fixture.gate
    with pytest.raises(Forbidden):
        await gate.new_record(gate.caller(auth_fixture.bearer()), "root", "long enough", "127.0.0.1")
    assert gate.denied_total == 1


async def test_known_password_is_not_hashed_against_the_other_one_of_its_user(auth_fixture, monkeypatch):
    gate = auth_fixture.gate
    records = {2: passwords.hash_password("new password"), 1: passwords.hash_password("old password")}
    assert await gate._match(records, "old password") == 1

    monkeypatch.delattr(passwords, "verify_password")
    assert await gate._match(records, "old password") == 1
    gate.close()


def test_watches_are_rechecked_in_the_order_in_which_they_began(auth_fixture):
    """An order that depends on memory addresses would give one seed of the simulator several traces."""
    woken = []
    watches = [SimpleNamespace(wake=partial(woken.append, number)) for number in range(100)]
    guards = [GuardedWatch(watch, auth_fixture.gate, check=lambda: None) for watch in watches]

    auth_fixture.change(USER_ADD, "other", b"record")
    assert woken == list(range(len(guards)))
