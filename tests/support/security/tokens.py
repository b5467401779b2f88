"""Signing keys, JSON Web Tokens and a clock for tests of authentication, and the encodings of a leaked secret."""

import base64
import json
import time
from typing import Any

import jwt

SECRET = b"MARKER-secret-of-at-least-48-bytes-as-HS384-requires"


def b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def oct_key(kid: str, secret: bytes = SECRET) -> dict[str, Any]:
    return {"kid": kid, "alg": "HS256", "kty": "oct", "k": b64(secret)}


def key_set(*keys: dict[str, Any]) -> bytes:
    return json.dumps({"keys": keys}).encode()


def make_token(key: Any = SECRET, algorithm: str = "HS256", kid: str | None = "h", **claims: Any) -> str:
    payload = {"sub": "app", "aud": "kvstore", "exp": time.time() + 60} | claims
    payload = {name: value for name, value in payload.items() if value is not None}
    signing_key = None if key is None else jwt.Key.load(key, algorithm)
    return jwt.encode(payload, signing_key, algorithm, headers={} if kid is None else {"kid": kid})


class FakeClock:
    """A monotonic and a wall clock that advance together when a test changes `s`."""

    def __init__(self) -> None:
        self.s = 1_000.0

    def monotonic(self) -> float:
        return self.s

    def wall_ms(self) -> int:
        return int((time.time() + self.s - 1_000.0) * 1000)


def secret_encodings(secret: bytes) -> list[bytes]:
    """The encodings in which the secret might appear."""
    return [secret, secret.hex().encode(), base64.b64encode(secret), repr(secret).encode()]
