"""Short-lived tokens: a user gets one for a password, and it is valid on every node of the cluster for some minutes.

    kvt1.PAYLOAD.MAC      both in base64url without padding
    PAYLOAD               [number of the signing key, user, since, expiry in seconds since 1970] in JSON
    MAC                   HMAC-SHA256 over everything before it

The signing keys are random and replicated (`kvstore.state.auth`, rules AU6 and AU7, which also say what `since` is).

The expiry of a *sliding* token is postponed whenever it is used (`kvstore.node.local.token_renewals`), as etcd's
clients expect. Its JSON is followed by a newline.
"""

import hmac
import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.util import base64url

PREFIX: Final = "kvt1."
_SLIDING_MARK: Final = b"\n"


class BadToken(Exception):
    """An invalid token. The message gives the reason and contains nothing of the token."""


class UnknownKey(BadToken):
    """None of the given keys has signed the token."""


class ShortToken(NamedTuple):
    """The content of a token. `since`: the version of the password that it was issued for. `key`: the number of its
    signing key; 0 before it is signed.
    """

    user: str
    since: int
    expires_s: float
    key: int = 0
    sliding: bool = False


def sign(token: ShortToken, keys: Sequence[tuple[int, bytes]]) -> str:
    """`token`, signed with the newest of `keys`, which must not be empty."""
    number, secret = keys[-1]
    payload = json.dumps([number, token.user, token.since, int(token.expires_s)]).encode()
    if token.sliding:
        payload += _SLIDING_MARK
    body = PREFIX + base64url.encode(payload)
    return f"{body}.{base64url.encode(_mac(secret, body))}"


def read_token(text: str, keys: Sequence[tuple[int, bytes]]) -> ShortToken:
    """The content of a token that one of `keys` has signed. Raises BadToken. Expiry is not checked."""
    if len(text) > limits.TOKEN_CHARS_MAX or not text.isascii():
        raise BadToken("the token is malformed")

    body, _, mac = text.rpartition(".")
    try:
        payload = base64url.decode(body.removeprefix(PREFIX).encode())
        number, user, since, expires_s = json.loads(payload)
        presented_mac = base64url.decode(mac.encode())
    except ValueError, RecursionError, TypeError:
        raise BadToken("the token is malformed") from None
    if not (type(number) is type(since) is type(expires_s) is int and type(user) is str):
        raise BadToken("the token is malformed")

    for key_number, secret in keys:
        if key_number == number and hmac.compare_digest(_mac(secret, body), presented_mac):
            return ShortToken(user, since, float(expires_s), number, payload.endswith(_SLIDING_MARK))
    raise UnknownKey("the token is not signed with a key of this cluster")


def _mac(secret: bytes, body: str) -> bytes:
    return hmac.digest(secret, body.encode(), "sha256")
