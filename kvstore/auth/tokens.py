"""Tokens: the short-lived ones that this cluster signs, external ones (JWT), and the key file that verifies those."""

from __future__ import annotations

import base64
import binascii
import hmac
import json
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import structlog

from kvstore import limits
from kvstore.errors import LocalError
from kvstore.util.text_files import read_by_everybody

# Short-lived tokens: a user gets one for a password, and it is valid on every node of the cluster for some minutes.
#
#     kvt1.PAYLOAD.MAC      both in base64url without padding
#     PAYLOAD               [number of the signing key, user, since, expiry in seconds since 1970] in JSON
#     MAC                   HMAC-SHA256 over all that stands before it
#
# The signing keys are random and replicated (`kvstore.state.auth`, rules AU6 and AU7, which also say what `since` is).

PREFIX: Final = "kvt1."


class BadToken(Exception):
    """An invalid token. The message gives the reason and contains nothing of the token."""


class ShortToken(NamedTuple):
    """The content of a token. `since`: the version of the password that it was issued for. `key`: the number of its
    signing key; 0 before it is signed.
    """

    user: str
    since: int
    expires_s: float
    key: int = 0


def sign(token: ShortToken, keys: Sequence[tuple[int, bytes]]) -> str:
    """`token`, signed with the newest of `keys`, which must not be empty."""
    number, secret = keys[-1]
    body = PREFIX + _encode_base64(json.dumps([number, token.user, token.since, int(token.expires_s)]).encode())
    return f"{body}.{_encode_base64(_mac(secret, body))}"


def read_token(text: str, keys: Sequence[tuple[int, bytes]]) -> ShortToken:
    """The content of a token that one of `keys` has signed. Raises BadToken. Expiry is not checked."""
    if len(text) > limits.TOKEN_CHARS_MAX or not text.isascii():
        raise BadToken("the token is malformed")
    body, _, mac = text.rpartition(".")
    try:
        number, user, since, expires_s = json.loads(_decode_base64(body.removeprefix(PREFIX)))
        presented = _decode_base64(mac)
    except (ValueError, binascii.Error, RecursionError, TypeError):
        raise BadToken("the token is malformed") from None
    if not (type(number) is type(since) is type(expires_s) is int and type(user) is str):
        raise BadToken("the token is malformed")
    for known, secret in keys:
        if known == number and hmac.compare_digest(_mac(secret, body), presented):
            return ShortToken(user, since, float(expires_s), number)
    raise BadToken("the token is not signed with a key of this cluster")


def _mac(secret: bytes, body: str) -> bytes:
    return hmac.digest(secret, body.encode(), "sha256")


def _encode_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _decode_base64(text: str) -> bytes:
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)


# External tokens: JWT (RFC 7519). This is the only file that imports PyJWT, which the extra `auth` installs.
#
# A token names its key (`kid`), user (`sub`), audience (`aud`) and expiry (`exp`); `nbf` is honoured if present. The
# key decides the algorithm, never the token.

_SECRET_BYTES_MIN: Final = 32


class BadKey(ValueError):
    """An unusable key. The message gives the reason and contains nothing of the key."""


class Key(NamedTuple):
    """A key to check signatures with."""

    algorithm: str
    value: Any

    def __repr__(self) -> str:
        return f"Key({self.algorithm})"

    @property
    def is_secret(self) -> bool:
        """Whether it can also sign."""
        return self.algorithm == "HS256"


class Claims(NamedTuple):
    """The content of a JWT."""

    user: str
    expires_s: float


def installed() -> bool:
    """Whether the extra `auth` is installed."""
    try:
        import jwt  # noqa: F401
    except ImportError:
        return False
    return True


def key_of(described: Mapping[str, Any]) -> Key:
    """Parses a key in JSON (RFC 7517): `oct` for HS256, or the public half of `OKP` Ed25519 for EdDSA.
    Raises BadKey.
    """
    import jwt

    algorithm, kind = described.get("alg"), described.get("kty")
    if (algorithm, kind) not in (("HS256", "oct"), ("EdDSA", "OKP")):
        raise BadKey("alg and kty must be HS256 and oct, or EdDSA and OKP")
    if kind == "OKP" and ("d" in described or described.get("crv") != "Ed25519"):
        raise BadKey("an EdDSA key must use the curve Ed25519, and must not include its private part (d)")
    try:
        value = jwt.PyJWK(dict(described), algorithm=algorithm).key
    except Exception as error:  # the library's message may show the key
        raise BadKey(f"the key cannot be read ({type(error).__name__})") from None
    if kind == "oct" and len(value) < _SECRET_BYTES_MIN:
        raise BadKey(f"a secret for HS256 must have at least {_SECRET_BYTES_MIN} bytes")
    return Key(str(algorithm), value)


def read_jwt(text: str, keys: Mapping[str, Key], audience: str) -> Claims:
    """The claims of a token. Raises BadToken unless it is valid now, signed by one of `keys`, and meant
    for `audience`.
    """
    import jwt

    if len(text) > limits.TOKEN_CHARS_MAX:
        raise BadToken("the token is too long")
    try:
        kid = jwt.get_unverified_header(text).get("kid")
        key = keys.get(kid) if isinstance(kid, str) else None
        if key is None:
            raise BadToken("the token's kid names no configured key")
        claims = jwt.decode(
            text,
            key.value,
            algorithms=[key.algorithm],
            audience=audience,
            leeway=limits.TOKEN_CLOCK_S_MAX,
            options={"require": ["exp", "aud", "sub"]},
        )
        return Claims(str(claims["sub"]), float(claims["exp"]))  # a number may be larger than any float
    except jwt.PyJWTError as error:
        raise BadToken(f"the token is not valid ({type(error).__name__})") from None
    except (ValueError, TypeError, RecursionError, OverflowError):
        raise BadToken("the token is malformed") from None


# The key file for external tokens is a key set in JSON (RFC 7517), `{"keys": [{"kid", "alg", "kty", ...}]}`.
#
# It is checked at most once a second, when a token is presented, and reloaded if it has changed. So keys are added and
# removed without a restart, and several are valid at a time. A file that has become unusable is logged, and the
# previous keys stay in force.

log = structlog.get_logger("kvstore.auth")


class BadKeyFile(LocalError):
    """A file of keys that cannot be used."""

    exit_code = 7


class KeyFile:
    """The keys in the file at `path`; `generation` rises whenever they change. Raises BadKeyFile."""

    def __init__(self, path: str, now: Callable[[], float]) -> None:
        self.generation = 0
        self.keys: Mapping[str, Key] = {}
        self._path = path
        self._now = now
        self._checked_at = now()
        self._seen = self._file_signature()
        self.keys = parse(self._read())
        self._warn_if_readable()

    def refresh(self) -> int:
        """Reloads the file if it has changed, checking at most once a second. Returns the generation."""
        if self._now() - self._checked_at < limits.TOKEN_KEYS_LOOK_S:
            return self.generation
        self._checked_at = self._now()
        try:
            marks = self._file_signature()
            if marks != self._seen:
                self._seen = marks
                self.keys = parse(self._read())
                self.generation += 1
                log.info("token_keys_read", file=self._path, keys=sorted(self.keys))
                self._warn_if_readable()
        except BadKeyFile as error:
            log.error("token_keys_kept", file=self._path, error=str(error))
        return self.generation

    def _warn_if_readable(self) -> None:
        """Anyone who can read a secret key can sign tokens for every user. Public keys may be readable."""
        if any(key.is_secret for key in self.keys.values()) and read_by_everybody(self._path):
            log.warning("key_readable_by_everybody", key=self._path, advice="chmod 600")

    def _file_signature(self) -> tuple[int, int, int]:
        try:
            status = os.stat(self._path)
        except OSError as error:
            self._seen = (0, 0, 0)
            raise BadKeyFile(f"{self._path}: {error.strerror}") from None
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _read(self) -> bytes:
        try:
            with open(self._path, "rb") as file:
                return file.read(limits.TOKEN_KEYS_FILE_BYTES_MAX + 1)
        except OSError as error:
            raise BadKeyFile(f"{self._path}: {error.strerror}") from None


def parse(data: bytes) -> dict[str, Key]:
    """The keys of a key set, by their ids. Unusable ones are logged and ignored (RFC 7517, section 5). Raises
    BadKeyFile, also if no key is left.
    """
    try:
        if len(data) > limits.TOKEN_KEYS_FILE_BYTES_MAX:
            raise BadKey(f"the file is larger than {limits.TOKEN_KEYS_FILE_BYTES_MAX} bytes")
        described: Any = json.loads(data)
        rows = described.get("keys") if isinstance(described, dict) else None
        if not isinstance(rows, list) or not all(isinstance(row, dict) for row in rows):
            raise BadKey('it is not of the form {"keys": [{...}]}')
        if len(rows) > limits.TOKEN_KEYS_MAX:
            raise BadKey(f"it has more than {limits.TOKEN_KEYS_MAX} keys")
        keys: dict[str, Key] = {}
        ignored: dict[int, BadKey] = {}
        for position, row in enumerate(rows, 1):
            try:
                if not isinstance(kid := row.get("kid"), str) or not kid:
                    raise BadKey("each key must have a unique kid")
                key = key_of(row)
            except BadKey as error:
                ignored[position] = error
                continue
            if keys.setdefault(kid, key) is not key:
                raise BadKey("each key must have a unique kid")
        for position, reason in ignored.items():
            if not keys:
                raise reason
            log.warning("token_key_ignored", position=position, reason=str(reason))
    except (BadKey, ValueError, RecursionError) as error:
        # The message about invalid JSON shows only a position.
        raise BadKeyFile(f"the token key file cannot be used: {error}") from None
    return keys
