"""The rate limit of login attempts.

Login attempts are limited per user and address, and per address, each by a token bucket.

There is no limit per user alone, because anyone could then lock a user out. A successful attempt does not count, and
clears the user's earlier failures. So the attempts in progress are bounded too, or one user could fill the hashing
queue. The number of buckets is bounded; the oldest is dropped first.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from kvstore import limits
from kvstore.errors import Overloaded, TooManyTries


class _Bucket(NamedTuple):
    """A token bucket: it holds `tries_max` attempts, and regains one every `every_s` seconds."""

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
        return self._wait_s(("", address), _ADDRESS) > 0 and any(other == address for _, other in self._open)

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

    def refund(self, user: str, address: str) -> None:
        """Do not count a failed attempt that was no new guess. Earlier failures still count."""
        for key, bucket in (((user, address), _PAIR), (("", address), _ADDRESS)):
            if key in self._full_at:
                self._full_at[key] -= bucket.every_s

    def __len__(self) -> int:
        return len(self._full_at)

    def _wait_s(self, key: tuple[str, str], bucket: _Bucket) -> float:
        """The seconds until the bucket of `key` holds one attempt; 0 or less if it does now."""
        owed_s = self._full_at.get(key, 0.0) - self._now()
        return owed_s - (bucket.tries_max - 1) * bucket.every_s

    def _add(self, key: tuple[str, str], every_s: float) -> None:
        """Take one attempt from the bucket of `key`, which is then full again `every_s` later."""
        self._full_at[key] = max(self._full_at.get(key, 0.0), self._now()) + every_s
        self._full_at.move_to_end(key)
        while len(self._full_at) > limits.LOGIN_TRIES_KEPT_MAX:
            self._full_at.popitem(last=False)
