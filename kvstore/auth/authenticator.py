"""Identifies callers by token, password or client certificate.

A verified token is cached, so that a request on the hot path needs no signature check. Whether it is still valid (not
expired; user, password and key unchanged) is checked again by `rights`.

A refusal is final: clients do not try another node. So a node that may lack the latest users, roles or signing keys
raises NodeOutdated in place of a refusal that depends on them.
"""

import asyncio
import secrets
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from kvstore import limits
from kvstore.auth import jwt_tokens, tokens
from kvstore.auth.jwt_key_file import KeyFile
from kvstore.auth.login_throttle import LoginThrottle
from kvstore.auth.passwords import Passwords
from kvstore.auth.tokens import BadToken, ShortToken, UnknownKey
from kvstore.errors import (
    AuthChanged,
    AuthRefused,
    Forbidden,
    KvError,
    NodeOutdated,
    Overloaded,
    Unauthenticated,
    Unavailable,
)
from kvstore.model import commands, permissions
from kvstore.model.auth import ADMIN, KEY_ADD, Rights, is_name
from kvstore.model.permissions import Need
from kvstore.node import queries
from kvstore.node.local.token_renewals import TokenId
from kvstore.node.store import NodeStore
from kvstore.state.auth import Auth
from kvstore.telemetry.audit import AuditSink
from kvstore.util.clock import Clock, SystemClock


def signing_key() -> bytes:
    """A new random key for signing tokens."""
    return secrets.token_bytes(limits.SIGNING_KEY_BYTES)


def awaits_auth(auth: Auth) -> bool:
    """Whether auth has never been enabled in this cluster. Enabling adds a signing key, and disabling keeps it."""
    return not auth.enabled and not auth.keys


_ALT_NAME_KINDS: Final = ("DNS", "email")


def user_of(certificate: Mapping[str, Any] | None) -> str | None:
    """The user that a verified certificate names, given as `ssl.SSLObject.getpeercert()` returns it; None for none.

    That is the common name or, without one, the subject's only alternative name (DNS or email). A name that is not a
    valid user name identifies no user.
    """
    if not certificate:
        return None
    common_names = [value for name, value in _subject(certificate) if name == "commonName"]
    names = common_names or [value for kind, value in certificate.get("subjectAltName", ()) if kind in _ALT_NAME_KINDS]
    return str(names[0]) if len(names) == 1 and is_name(names[0]) else None


def _subject(certificate: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for part in certificate.get("subject", ()):
        yield from part


_SCHEME: Final = "bearer "
_FOREVER: Final = float("inf")
_CATCH_UP_S: Final = 1.0
_RENEWALS_PER_LIFETIME: Final = 10
_DROP_OTHER_KEYS: Final = 1  # the flag `alone` of `AddSigningKey`
# The same for every cause, so that it does not reveal whether a user exists.
_OUTDATED: Final = "this node cannot admit the request, but its users and roles may be out of date; try another node"


class Caller(NamedTuple):
    """An authenticated user."""

    user: str
    source: str
    """token, jwt, password or certificate."""
    expires_s: float = _FOREVER
    since: int | None = None
    """The version of the password, if one was used: the auth revision that set it (AU6 of `kvstore.state.auth`)."""
    generation: int | None = None
    """For a JWT, the generation of the key file."""
    key: int | None = None
    """For a token of this cluster, the number of its signing key."""
    sliding_token: TokenId | None = None
    """The token, if it expires only when unused. `expires_s` does not apply to it."""
    outlasts_rotations: bool = False
    """Whether it stays valid when its signing key is rotated out; see `lasting`."""

    def lasting(self) -> Caller:
        """This caller for an open stream, which counts as a use of a sliding token and outlasts rotations of the
        signing key. A fixed lifetime and revocations still apply.
        """
        return self._replace(sliding_token=None, outlasts_rotations=True)


def _caller_of(token: ShortToken) -> Caller:
    if token.sliding:
        token_id = (token.key, token.user, token.since, int(token.expires_s))
        return Caller(token.user, "token", _FOREVER, token.since, key=token.key, sliding_token=token_id)
    return Caller(token.user, "token", token.expires_s, token.since, key=token.key)


class Guard(Protocol):
    """Ends a long-lived request, such as a watch, when its caller loses the permission for it."""

    def recheck(self) -> None:
        """Users or roles have changed."""


class Authenticator:
    """Authenticates the callers of one node. `keys` and `audience` verify JWTs, if any are accepted. `token_s`: the
    lifetime of its tokens. `required`: admit no client until auth has been enabled (`kvstore.auth.first_start`).
    """

    def __init__(
        self,
        store: NodeStore,
        *,
        keys: KeyFile | None = None,
        audience: str = "kvstore",
        token_s: float = 900.0,
        metrics_private: bool = False,
        required: bool = False,
        clock: Clock | None = None,
        audit: AuditSink | None = None,
    ) -> None:
        self.store = store
        self._required = required
        self.enabled = self._needs_credentials()
        """Whether auth is enabled in the applied state, or this node admits no client yet."""
        self.metrics_private = metrics_private
        self.passwords = Passwords()
        # Not a WeakSet: the simulator needs the guards in a fixed order.
        self._guards: WeakKeyDictionary[Guard, None] = WeakKeyDictionary()
        self.denied_total = 0
        self.audit = audit

        self._keys = keys
        self._audience = audience
        self._token_s = token_s
        self.renewal_interval_s = token_s / _RENEWALS_PER_LIFETIME
        """How often a sliding token in constant use is renewed."""
        self._clock = clock or SystemClock()
        self.monotonic = self._clock.monotonic

        self._tries = LoginThrottle(self.monotonic)
        self._wrong_guesses: dict[bytes, dict[int, bytes]] = {}
        """The records that each recent wrong password was checked against, by its fingerprint."""

        self.known: dict[str, Caller] = {}
        """The caller of each verified Authorization header. The token may have expired since."""
        # Both are kept current by `_track_signing_keys`.
        self._key_numbers = {number for number, _ in store.auth.keys}
        self._oldest_unrevoked_key = 0
        store.on_auth_changed(self._on_auth_changed)

    def _needs_credentials(self) -> bool:
        return self.store.auth.enabled or self._why_closed() is not None

    def not_ready(self) -> str | None:
        """Why this node cannot serve clients, or None."""
        unready_reason = self.store.ready()
        return unready_reason or self._why_closed()

    def _why_closed(self) -> str | None:
        """Why the state of auth keeps this node from admitting any client, or None."""
        if self.store.awaited_auth_change is not None:
            return "it has not applied the last change of users and roles after its start"
        if self._required and awaits_auth(self.store.auth):
            return "auth is being enabled"
        return None

    def _check_open(self) -> None:
        """Raises Unavailable while this node admits no client; not Unauthenticated, so that the client tries another
        node.
        """
        if self._why_closed() is not None:
            raise Unavailable(f"this node does not accept clients yet: {self.not_ready()}")

    def check_current(self) -> None:
        """Raises NodeOutdated if this node's users and roles may be too old to justify a refusal."""
        if self.store.may_be_outdated():
            raise NodeOutdated(_OUTDATED) from None

    def add_guard(self, guard: Guard) -> None:
        """Notify `guard` of each change of users or roles. Only a weak reference to it is kept."""
        self._guards[guard] = None

    def remove_guard(self, guard: Guard) -> None:
        """Stop notifying `guard`. Idempotent."""
        self._guards.pop(guard, None)

    def _on_auth_changed(self) -> None:
        was_enabled = self.enabled
        self.enabled = self._needs_credentials()
        self.known.clear()
        self._track_signing_keys()

        if self.enabled and not was_enabled:
            self.store.end_watches()  # they were opened without credentials
        for guard in list(self._guards):
            guard.recheck()

    def _track_signing_keys(self) -> None:
        """Note which signing keys were revoked, as opposed to rotated out.

        A rotation keeps the previous key, unless it revokes all tokens. Several rotations that arrive together, as
        in a snapshot, count as a revocation, because one of them may have been.
        """
        numbers = {number for number, _ in self.store.auth.keys}
        if numbers and numbers.isdisjoint(self._key_numbers):
            self._oldest_unrevoked_key = min(numbers)
        self._key_numbers = numbers

    def close(self) -> None:
        """Stops the threads that hash passwords."""
        self.passwords.close()

    def now_s(self) -> float:
        """Seconds since 1970."""
        return self._clock.wall_ms() / 1000

    # -- tokens and certificates

    def caller(self, authorization: str | None, certificate: Mapping[str, Any] | None = None) -> Caller:
        """The caller with this Authorization header or, without one, this certificate. Raises Unauthenticated,
        and Unavailable while this node admits no client.
        """
        if authorization is None:
            self._check_open()
            user = user_of(certificate)
            if user is None:
                raise Unauthenticated(
                    "auth is enabled and the request has no credentials; send a token (Authorization: Bearer TOKEN)"
                )
            return self._require_valid(Caller(user, "certificate"))

        caller = self.known.get(authorization)
        if caller is None:
            if authorization[: len(_SCHEME)].lower() != _SCHEME:
                raise Unauthenticated("the Authorization header must have the form Bearer TOKEN")
            caller = self.authenticate_token(authorization[len(_SCHEME) :].strip())
            if len(self.known) >= limits.TOKENS_CACHED_MAX:
                del self.known[next(iter(self.known))]  # the oldest
            self.known[authorization] = caller
        return self._require_valid(caller)

    def authenticate_token(self, text: str) -> Caller:
        """The caller that a token identifies. Raises Unauthenticated, Unavailable."""
        self._check_open()
        try:
            if text.startswith(tokens.PREFIX):
                return self._require_valid(_caller_of(tokens.read_token(text, self.store.auth.keys)))

            if self._keys is None:
                raise BadToken("the token was not issued by this cluster, which accepts no external tokens")
            generation = self._keys.refresh()
            claims = jwt_tokens.read_jwt(text, self._keys.keys, self._audience)
        except BadToken as error:
            if isinstance(error, UnknownKey):
                self.check_current()  # the key may be one that this node has yet to apply
            raise Unauthenticated(str(error)) from None

        expires_s = claims.expires_s + limits.TOKEN_CLOCK_S_MAX
        return self._require_valid(Caller(claims.user, "jwt", expires_s, generation=generation))

    def _require_valid(self, caller: Caller) -> Caller:
        """Returns `caller` if its credentials are still valid. That counts as a use of a sliding token."""
        auth = self.store.auth
        account = auth.users.get(caller.user)
        password_version = caller.since
        # Credentials that rest on a password are valid only while that version of it is accepted: it is the current
        # one, or the previous one during a rotation.
        is_valid = account is not None and (
            password_version in (None, account.since) or password_version in self._valid_records(caller.user)
        )
        if not is_valid:
            if password_version is None:
                self.check_current()  # the user may be one that this node has yet to apply
            elif password_version > auth.revision:  # the token is for a password that this node has yet to apply
                raise NodeOutdated(_OUTDATED)
            # The message must not reveal whether the user exists.
            raise Unauthenticated("the credentials are invalid or were revoked; log in again")

        if caller.expires_s <= self.now_s():
            raise Unauthenticated("the token has expired")
        if caller.key is not None and caller.key not in dict(auth.keys):
            is_revoked = caller.key < self._oldest_unrevoked_key
            if is_revoked or not caller.outlasts_rotations:
                raise Unauthenticated("the key that signed the token has been removed; request a new token")
        # A JWT must be verified again if the key file has changed since.
        if caller.generation is not None and self._keys is not None and self._keys.refresh() != caller.generation:
            self.known.clear()
            raise Unauthenticated("the token signing keys have changed; send the request again")

        if caller.sliding_token is not None:
            self._renew(caller.sliding_token)
        return caller

    def _renew(self, token: TokenId) -> None:
        """Make a sliding token valid for a whole lifetime from now, unless it has expired."""
        renewals = self.store.token_renewals
        now_s = self.now_s()
        left_s = renewals.expires_s(token) - now_s
        if left_s <= 0:
            self.check_current()  # it may have been renewed at a member that this node is cut off from
            raise Unauthenticated("the token has expired")
        if left_s < self._token_s:
            # Each renewal is sent to every member, so it covers the uses of the next interval too.
            renewals.merge([(token, now_s + self._token_s + self.renewal_interval_s)])

    def rights(self, caller: Caller) -> Rights:
        """The present rights of `caller`. Raises Unauthenticated if its credentials are no longer valid."""
        self._require_valid(caller)
        return self.store.auth.rights(caller.user)

    # -- passwords

    async def authenticate_password(self, user: str, password: str, address: str, timeout_s: float) -> Caller:
        """The caller with this password. Raises Unauthenticated, Unavailable, TooManyTries, Overloaded. A password that
        is still queued after `timeout_s` is not checked: its client has moved to another node by then.
        """
        self._check_open()
        try:
            async with asyncio.timeout(timeout_s):
                caller = await self._throttled_check(user, password, address)
        except TimeoutError:
            overloaded = Overloaded(
                "the password could not be checked in time: too many logins are in progress", retry_after_s=1.0
            )
            self._audit_login(user, address, overloaded.code)
            raise overloaded from None
        except KvError as error:
            self._audit_login(user, address, error.code)
            raise

        self._audit_login(user, address, code=None)
        return caller

    def _audit_login(self, user: str, address: str, code: str | None) -> None:
        """Audits every password attempt, over any protocol. `code` is that of its error, or None after a success."""
        if self.audit is not None and self.audit.wants("auth", refused=code is not None):
            # An unknown name is not logged: it may be a password in the wrong field.
            logged_user = user if user in self.store.auth.users else None
            self.audit.note(user=logged_user, source="password", address=address, kind="auth", what="login", code=code)

    async def _throttled_check(self, user: str, password: str, address: str) -> Caller:
        """Check a password within the rate limit of logins.

        The same wrong password counts only once, or a program with an outdated one would lock out others on its host.
        """
        guess = self.passwords.fingerprint(repr((user, address, password)))
        await self._tries.acquire(user, address)

        matched_version = None
        try:
            matched_version, records = await self._check_password(
                user, password, known_wrong=self._wrong_guesses.get(guess)
            )
            if matched_version is None:
                # The password may be a new one that this node has not applied yet, so catch up and check again.
                is_current = await self.catch_up()
                matched_version, records = await self._check_password(user, password, known_wrong=records)
        finally:
            self._end_attempt(user, address, guess, failed=matched_version is None)
        if matched_version is not None:
            return Caller(user, "password", since=matched_version)

        self._wrong_guesses[guess] = records
        if len(self._wrong_guesses) > limits.LOGIN_TRIES_KEPT_MAX:
            del self._wrong_guesses[next(iter(self._wrong_guesses))]  # the oldest
        if not is_current:
            raise NodeOutdated(_OUTDATED)
        raise Unauthenticated("the user or the password is wrong")

    def _end_attempt(self, user: str, address: str, guess: bytes, *, failed: bool) -> None:
        """Ends a login attempt, which the throttle charged at its start. Only a new wrong guess stays charged."""
        if failed and guess in self._wrong_guesses:
            self._tries.refund(user, address)
        self._tries.end(user, address, counts=failed)

    async def catch_up(self) -> bool:
        """Wait briefly until this node has applied every acknowledged change, and return whether it has."""
        why_not_ready = self.store.ready()
        if why_not_ready is not None and self.store.may_be_outdated():
            return False  # waiting would only keep the client from a better node
        try:
            await self.store.view(queries.revision(), timeout_s=_CATCH_UP_S)
        except KvError:
            return False
        return True

    async def _check_password(
        self, user: str, password: str, known_wrong: dict[int, bytes] | None
    ) -> tuple[int | None, dict[int, bytes]]:
        """The version of the record that `password` matches or None, and the records that it was checked against.
        `known_wrong` are those of an earlier check that failed.
        """
        records = self._valid_records(user)
        if records == known_wrong:
            return None, records

        version = await self._match(records, password)
        # The records are read again, because the password may have changed during the hashing.
        if version is not None and version in self._valid_records(user):
            return version, records
        return None, records

    def _valid_records(self, user: str) -> dict[int, bytes]:
        """The records (hashes) of the passwords that `user` may log in with now, by version. Never empty."""
        account = self.store.auth.users.get(user)
        if account is None:
            return {0: b""}  # it matches nothing, but takes as long to check as a real record

        records = {account.since: account.password}
        if old := account.old_password_at(self.now_s()):
            records[old.since] = old.password
        return records

    async def _match(self, records: dict[int, bytes], password: str) -> int | None:
        """The version of the record that `password` matches, or None."""
        # First look for a cached match with any record, because hashing is slow.
        for version, record in records.items():
            if self.passwords.has_matched(record, password):
                return version

        for version, record in records.items():
            if await self.passwords.verify_password(record, password):
                return version
        return None

    async def current_record(self, user: str, password: str) -> bytes | None:
        """The record of `user` if `password` is the current one. Only for a caller that may change it."""
        record = self._record(user)
        return record if await self.passwords.verify_password(record, password) else None

    async def new_record(self, caller: Caller | None, user: str, password: str | None, address: str) -> bytes:
        """The record of a new password that `caller` gives `user`. Hashing competes with logins, so the permission is
        checked first, and a change of one's own password counts as a login attempt. Raises Forbidden, BadRequest,
        TooManyTries, Overloaded.
        """
        if password is None:
            return b""  # the record of a user without a password
        if caller is None or not self.enabled:
            return await self.passwords.hash_password(password)

        rights = self.rights(caller)
        try:
            require_permission = self.permission_to_set_password(caller, user, given=True)
            require_permission(rights)
        except Forbidden:
            self.denied_total += 1
            self.check_current()
            raise
        if rights.anywhere(ADMIN):
            return await self.passwords.hash_password(password)

        self._tries.take(user, address)
        try:
            return await self.passwords.hash_password(password)
        finally:
            self._tries.end(user, address, counts=True)

    def permission_to_set_password(self, caller: Caller, user: str, *, given: bool) -> Need:
        """The permission that `caller` needs to set the password of `user` or, if none is `given`, to remove it."""
        return permissions.set_password(caller.user, user, has_password=bool(self._record(user)), removing=not given)

    def _record(self, user: str) -> bytes:
        account = self.store.auth.users.get(user)
        return b"" if account is None else account.password

    async def login(
        self, user: str, password: str, address: str, timeout_s: float, *, sliding: bool = False
    ) -> tuple[str, float]:
        """A token for a password, and its lifetime in seconds. Raises AuthRefused if auth is disabled."""
        if not self.enabled:
            # Without a leader there may be no better node, and the client needs this answer to go on at level ONE.
            if self.store.may_be_outdated() and (await self.store.cluster()).leader is not None:
                raise NodeOutdated(_OUTDATED)
            raise AuthRefused("auth is not enabled: no token is needed, and none is issued")

        caller = await self.authenticate_password(user, password, address, timeout_s)
        await self._ensure_signing_key(timeout_s)
        token = ShortToken(user, caller.since or 0, self.now_s() + self._token_s, sliding=sliding)
        return tokens.sign(token, self.store.auth.keys), self._token_s

    async def _ensure_signing_key(self, timeout_s: float) -> None:
        """Makes sure that there is a signing key: a cluster that was restored from a backup has none yet."""
        while not self.store.auth.keys:
            auth_revision = self.store.auth.revision
            try:
                op = commands.checked(commands.auth(KEY_ADD, signing_key(), _DROP_OTHER_KEYS), auth_revision)
                new_revision = (await self.store.write(op, timeout_s=timeout_s)).result.revision
            except AuthChanged:
                new_revision = auth_revision + 1  # another change came first, and may have added a key
            await self.store.wait_for_auth_revision(new_revision, timeout_s=timeout_s)
