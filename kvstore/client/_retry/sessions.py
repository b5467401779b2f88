"""The client's half of replicated sessions: every write gets a sequence number, so that it can be retried safely. The
server's half is in kvstore/state/retries/sessions.py.

1. The first write that needs a session opens it, as part of its attempt. Concurrent writes wait for the same opening.
2. A write gets its sequence when it is sent, and keeps it for all its attempts, which carry SESSION/SEQUENCE/FLOOR.
3. The floor is the lowest sequence whose call has not returned. A call returns with its response, or with an unknown
   outcome; it makes no attempt after that, so the floor may pass it. An attempt that arrives below the floor is not
   executed.
4. No sequence is CLIENT_SESSION_WRITES_MAX or more above the floor: the cluster keeps that many responses. Further
   writes wait, in order of arrival.
5. An expired session is replaced. So is one that has been idle for so long that it may have expired: if the first
   attempt of a write in it got no response, a retry could not tell whether the write was executed.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore import limits
from kvstore.client._retry.attempt import SESSIONS_PATH, Attempt
from kvstore.client._retry.history import NO_SESSION
from kvstore.client._retry.single_flight import SingleFlight, Unsendable
from kvstore.client.results import parse_session
from kvstore.client.transport import Broken, QueueTimedOut, RepeatableRequest, Request, TimedOut
from kvstore.errors import DeadlineExceeded, KvError, Overloaded, Unavailable

_HEADERS: Final = {"Accept": "application/json"}
# Opening can be repeated: a lost response only leaves an unused session, until it expires.
_OPEN: Final = RepeatableRequest("POST", SESSIONS_PATH, "", _HEADERS, None, write=True)
# A cluster keeps an idle session for `session_window_ms`, which is at least a minute.
_IDLE_S_MAX: Final = 50.0


class Session:
    """The sequences of one session, for one event loop."""

    def __init__(self, number: int, opened_at: float = 0.0) -> None:
        self.number = number
        self.used_at = opened_at  # when the cluster last confirmed that it exists
        self.floor = 1
        self._next = 1
        self._outstanding: set[int] = set()
        self._waiting: deque[tuple[int, asyncio.Future[int]]] = deque()  # how many sequences, and for whom

    @property
    def outstanding(self) -> int:
        """The number of writes that have a sequence and have not returned."""
        return len(self._outstanding)

    async def take(self, timeout_s: float, count: int = 1) -> int:
        """The first of the next `count` sequences, once there is room for all of them; taking them one by one could
        deadlock. Raises Overloaded if there is no room within `timeout_s`.
        """
        if not self._waiting and self._has_room(count):
            return self._allocate(count)
        if len(self._waiting) >= limits.CLIENT_WRITES_WAITING_MAX:
            raise Overloaded(f"{len(self._waiting):,} writes of this client wait for their turn already")

        waiter: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append((count, waiter))
        try:
            async with asyncio.timeout(timeout_s):
                return await waiter
        except BaseException as error:
            if waiter.done() and not waiter.cancelled():
                # The sequences arrived just as the caller gave up.
                for sequence in range(waiter.result(), waiter.result() + count):
                    self.retire(sequence)
            elif (count, waiter) in self._waiting:
                self._waiting.remove((count, waiter))
                self._wake_waiters()
            if isinstance(error, TimeoutError):
                raise Overloaded(
                    f"{limits.CLIENT_SESSION_WRITES_MAX:,} writes of this client have not ended; "
                    "this one was not sent before its deadline"
                ) from None
            raise

    def retire(self, sequence: int) -> None:
        """The call with `sequence` has returned."""
        self._outstanding.discard(sequence)
        while self.floor < self._next and self.floor not in self._outstanding:
            self.floor += 1
        if self._waiting:
            self._wake_waiters()

    def header(self, sequence: int) -> str:
        """The value of KV-Session for a write that is sent now."""
        return f"{self.number}/{sequence}/{self.floor}"

    def _wake_waiters(self) -> None:
        while self._waiting:
            count, waiter = self._waiting[0]
            if not self._has_room(count):
                break
            self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(self._allocate(count))

    def _has_room(self, count: int) -> bool:
        last_sequence = self._next + count - 1
        return last_sequence - self.floor < limits.CLIENT_SESSION_WRITES_MAX  # rule 4

    def _allocate(self, count: int) -> int:
        first = self._next
        self._next += count
        self._outstanding.update(range(first, self._next))
        return first


class Sessions:
    """The client's current session, which is opened and replaced on demand. `now`: monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._session: Session | None = None
        self._openings = SingleFlight()

    async def take(self, attempt: Attempt, count: int) -> tuple[Session, int]:
        """The session, and the first of `count` sequences, each of which must be retired. Raises Unsendable, or as
        `Attempt.send` does for a write that was not applied.
        """
        if self._session is not None and self._now() - self._session.used_at > _IDLE_S_MAX:
            self._session = None  # rule 5
        while (session := self._session) is None:
            await self._wait_for_opening(attempt)
        try:
            return session, await session.take(attempt.remaining_s, count)
        except Overloaded as error:
            raise Unsendable(error) from None

    def abandon(self, session: Session) -> None:
        """Abandons the session: later writes get a new one (rule 5)."""
        if self._session is session:
            self._session = None

    async def close(self) -> Request | None:
        """Abandons the session. Returns the request that closes it, unless a call still needs it."""
        await self._openings.cancel()
        session = self._session
        self._session = None
        if session is None or session.outstanding:
            return None
        return RepeatableRequest("DELETE", f"{SESSIONS_PATH}/{session.number}", "", _HEADERS, None, write=True)

    async def _wait_for_opening(self, attempt: Attempt) -> None:
        try:
            await self._openings.join(attempt.endpoint, attempt, self._open).wait(attempt)
        except (Broken, TimedOut, QueueTimedOut, DeadlineExceeded) as error:
            raise Unavailable(f"{NO_SESSION} ({attempt.endpoint}: {error}); the write was not sent") from None
        except KvError as error:
            error.outcome = "not_applied"  # that of the write, whatever has become of the opening
            raise

    async def _open(self, attempt: Attempt) -> None:
        reply = await attempt.send(_OPEN)
        number = parse_session(reply.body)
        if self._session is None:  # an opening at another endpoint may have been faster
            self._session = Session(number, self._now())
