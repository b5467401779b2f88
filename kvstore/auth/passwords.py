"""Password hashing, off the event loop, and the rate limit of login attempts."""

import asyncio
import hashlib
import hmac
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from struct import Struct
from typing import Final, NamedTuple, TypeVar

from kvstore import limits
from kvstore.errors import BadRequest, Overloaded, TooManyTries

# A record is `1, log2 N, r, p, salt (16), hash (32)`: scrypt (RFC 7914) with its cost parameters, so that they can be
# raised later. Hashing takes tens of milliseconds and 16 MiB on purpose; it runs in a few threads with a bounded queue.

T = TypeVar("T")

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
        self._verified: dict[bytes, bytes] = {}

    async def hash_password(self, password: str) -> bytes:
        """Run `hash_password` in the pool. Also raises Overloaded."""
        return await self._run(lambda: hash_password(password))

    async def verify_password(self, record: bytes, password: str) -> bool:
        """Run `verify_password` in the pool. Raises Overloaded.

        Redis clients log in on every connection, and all at once after a failover. So a password that has matched is
        recognized by its HMAC under a key of this process. Any other one is hashed.
        """
        digest = hmac.digest(self._key, password.encode("utf-8", "surrogatepass"), "sha256")
        if hmac.compare_digest(self._verified.get(record, b""), digest):
            return True
        if not await self._run(lambda: verify_password(record, password)):
            return False
        self._verified[record] = digest
        if len(self._verified) > limits.TOKENS_CACHED_MAX:
            del self._verified[next(iter(self._verified))]
        return True

    async def _run(self, work: Callable[[], T]) -> T:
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


# Login attempts are limited per user and address, and per address, each by a token bucket.
#
# There is no limit per user alone, because anyone could then lock a user out. A successful attempt does not count, and
# clears the user's earlier failures. So the attempts in progress are bounded too, or one user could fill the hashing
# queue. The number of buckets is bounded; the oldest is dropped first.


class _Bucket(NamedTuple):
    tries_max: int
    every_s: float


_PAIR = _Bucket(limits.LOGIN_TRIES_MAX, limits.LOGIN_TRY_EVERY_S)
_ADDRESS = _Bucket(limits.LOGIN_ADDRESS_TRIES_MAX, limits.LOGIN_ADDRESS_TRY_EVERY_S)


class LoginThrottle:
    """Limits the rate of login attempts by user and address. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # (user, address), or ("", address) -> when the bucket would be full again.
        self._full_at: OrderedDict[tuple[str, str], float] = OrderedDict()
        # (user, address) -> the number of attempts in progress.
        self._open: Counter[tuple[str, str]] = Counter()
        # address -> the logins that wait for one of its attempts to end.
        self._queued: dict[str, list[asyncio.Future[None]]] = {}

    async def acquire(self, user: str, address: str) -> None:
        """Like `take`, but waits while the limit is reached by attempts in progress: they may succeed, and then they do
        not count. So no more wrong passwords are checked than with `take`.
        """
        while self._should_wait(user, address):
            queued = self._queued.setdefault(address, [])
            if len(queued) >= limits.LOGINS_QUEUED_PER_ADDRESS_MAX:
                raise Overloaded("too many logins from this address are waiting", retry_after_s=1.0)
            queued.append(asyncio.get_running_loop().create_future())
            await queued[-1]
        self.take(user, address)

    def _should_wait(self, user: str, address: str) -> bool:
        """Whether `take` would refuse now, but might not once the attempts in progress have ended."""
        in_progress = self._open[user, address]
        if self._wait_s((user, address), _PAIR) > 0 or in_progress >= limits.PASSWORDS_USER_WAITING_MAX:
            return in_progress > 0
        return self._wait_s(("", address), _ADDRESS) > 0 and any(each == address for _, each in self._open)

    def take(self, user: str, address: str) -> None:
        """Start an attempt; call `end` afterwards. Raises TooManyTries, with the time until the next one is allowed."""
        wait_s = max(self._wait_s((user, address), _PAIR), self._wait_s(("", address), _ADDRESS))
        if wait_s > 0:
            raise TooManyTries("too many login attempts for this user, or from this address", retry_after_s=wait_s)
        if self._open[user, address] >= limits.PASSWORDS_USER_WAITING_MAX:
            raise TooManyTries("too many passwords of this user are being checked already", retry_after_s=1.0)
        self._open[user, address] += 1
        self._add((user, address), _PAIR.every_s)
        self._add(("", address), _ADDRESS.every_s)

    def end(self, user: str, address: str, *, counts: bool) -> None:
        """End an attempt. One that does not count also clears the user's earlier failures."""
        self._open[user, address] -= 1
        if not self._open[user, address]:
            del self._open[user, address]
        for login in self._queued.pop(address, ()):
            if not login.done():
                login.set_result(None)
        if counts:
            return
        self._full_at.pop((user, address), None)
        if ("", address) in self._full_at:
            self._full_at["", address] -= _ADDRESS.every_s

    def __len__(self) -> int:
        return len(self._full_at)

    def _wait_s(self, key: tuple[str, str], bucket: _Bucket) -> float:
        owed_s = self._full_at.get(key, 0.0) - self._now()
        return owed_s - (bucket.tries_max - 1) * bucket.every_s

    def _add(self, key: tuple[str, str], every_s: float) -> None:
        self._full_at[key] = max(self._full_at.get(key, 0.0), self._now()) + every_s
        self._full_at.move_to_end(key)
        while len(self._full_at) > limits.LOGIN_TRIES_KEPT_MAX:
            self._full_at.popitem(last=False)
