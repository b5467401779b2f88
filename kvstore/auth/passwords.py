"""Password hashing, off the event loop.

A record is `1, log2 N, r, p, salt (16), hash (32)`: scrypt (RFC 7914) with its cost parameters, so that they can be
raised later. Hashing takes tens of milliseconds and 16 MiB on purpose; it runs in a few threads with a bounded queue.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from struct import Struct
from typing import Final

from kvstore import limits
from kvstore.errors import BadRequest, Overloaded

_VERSION: Final = 1
_LOG2_N: Final = 14
_R: Final = 8
_P: Final = 1
_SALT_BYTES: Final = 16
_HASH_BYTES: Final = 32
_FORM: Final = Struct(f"<BBBB{_SALT_BYTES}s{_HASH_BYTES}s")
# Checked for an unknown user, so that the response takes equally long.
_UNKNOWN_USER: Final = _FORM.pack(_VERSION, _LOG2_N, _R, _P, bytes(_SALT_BYTES), bytes(_HASH_BYTES))


def hash_password(password: str) -> bytes:
    """A new salted hash record of `password`. Slow. Raises BadRequest if it is too short or too long."""
    data = password.encode()
    if not limits.PASSWORD_BYTES_MIN <= len(data) <= limits.PASSWORD_BYTES_MAX:
        raise BadRequest(f"a password must have {limits.PASSWORD_BYTES_MIN} to {limits.PASSWORD_BYTES_MAX} bytes")
    salt = secrets.token_bytes(_SALT_BYTES)
    return _FORM.pack(_VERSION, _LOG2_N, _R, _P, salt, _hash(data, salt, _LOG2_N, _R, _P))


def verify_password(record: bytes, password: str) -> bool:
    """Whether `password` matches `record`; an empty record matches nothing. Always slow."""
    data = password.encode("utf-8", "surrogatepass")[: limits.PASSWORD_BYTES_MAX + 1]
    valid = len(record) == _FORM.size and record[0] == _VERSION
    _, log2_n, r, p, salt, expected = _FORM.unpack(record if valid else _UNKNOWN_USER)
    return hmac.compare_digest(_hash(data, salt, log2_n, r, p), expected) and valid


def _hash(data: bytes, salt: bytes, log2_n: int, r: int, p: int) -> bytes:
    n = 1 << log2_n
    return hashlib.scrypt(data, salt=salt, n=n, r=r, p=p, maxmem=256 * n * r, dklen=_HASH_BYTES)


class Passwords:
    """Hashes and verifies passwords in a small thread pool."""

    def __init__(self) -> None:
        self._workers: ThreadPoolExecutor | None = None
        self._waiting = 0
        self._key = secrets.token_bytes(_HASH_BYTES)
        self._verified: dict[bytes, bytes] = {}  # record -> the fingerprint of its password, oldest first

    async def hash_password(self, password: str) -> bytes:
        """Run `hash_password` in the pool. Also raises Overloaded."""
        return await self._run(lambda: hash_password(password))

    async def verify_password(self, record: bytes, password: str) -> bool:
        """Run `verify_password` in the pool. Raises Overloaded.

        Redis clients log in on every connection, and all at once after a failover. So a password that has matched is
        recognized by its HMAC under a key of this process. Any other one is hashed.
        """
        if self.has_matched(record, password):
            return True
        if not await self._run(lambda: verify_password(record, password)):
            return False

        self._verified[record] = self.fingerprint(password)
        if len(self._verified) > limits.TOKENS_CACHED_MAX:
            del self._verified[next(iter(self._verified))]
        return True

    def has_matched(self, record: bytes, password: str) -> bool:
        """Whether `password` is known to match `record`, without hashing it."""
        return hmac.compare_digest(self._verified.get(record, b""), self.fingerprint(password))

    def fingerprint(self, secret: str) -> bytes:
        """A value by which this process can recognize `secret` without keeping it."""
        return hmac.digest(self._key, secret.encode("utf-8", "surrogatepass"), "sha256")

    async def _run[T](self, work: Callable[[], T]) -> T:
        if self._waiting >= limits.PASSWORDS_WAITING_MAX:
            raise Overloaded("too many passwords are being checked already", retry_after_s=1.0)
        if self._workers is None:
            self._workers = ThreadPoolExecutor(limits.PASSWORD_WORKERS_MAX, thread_name_prefix="password")

        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._workers, work)
        finally:
            self._waiting -= 1

    def close(self) -> None:
        """Stop the threads."""
        if self._workers is not None:
            self._workers.shutdown(wait=False, cancel_futures=True)
