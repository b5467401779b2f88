"""External tokens: JWT (RFC 7519). This is the only file that imports PyJWT, which the extra `auth` installs.

A token names its key (`kid`), user (`sub`), audience (`aud`) and expiry (`exp`); `nbf` is honoured if present. The
key decides the algorithm, never the token.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.auth.tokens import BadToken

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
        """Whether the key can also sign tokens."""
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

    algorithm = described.get("alg")
    kind = described.get("kty")
    if (algorithm, kind) not in (("HS256", "oct"), ("EdDSA", "OKP")):
        raise BadKey("alg and kty must be HS256 and oct, or EdDSA and OKP")
    if kind == "OKP" and ("d" in described or described.get("crv") != "Ed25519"):
        raise BadKey("an EdDSA key must use the curve Ed25519, and must not include its private part (d)")

    try:
        value = jwt.PyJWK(dict(described), algorithm=algorithm)
    except Exception as error:  # the library's message may show the key
        raise BadKey(f"the key cannot be read ({type(error).__name__})") from None
    if kind == "oct" and len(value.key) < _SECRET_BYTES_MIN:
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
    except ValueError, TypeError, RecursionError, OverflowError:
        raise BadToken("the token is malformed") from None
