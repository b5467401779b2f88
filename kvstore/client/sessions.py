"""The client's half of replicated sessions: every write gets a sequence number, so that it can be retried safely. The
server's half is in kvstore/state/sessions.py.

1. The first write that needs a session opens it. Concurrent writes wait for the same opening.
2. A write gets its sequence when it is sent, and keeps it for all its attempts, which carry SESSION/SEQUENCE/FLOOR.
3. The floor is the lowest sequence whose call has not returned. A call returns with its response, or with an unknown
   outcome; it makes no attempt after that, so the floor may pass it. An attempt that arrives below the floor is not
   executed.
4. No sequence is CLIENT_SESSION_WRITES_MAX or more above the floor: the cluster keeps that many responses. Further
   writes wait, in order of arrival.
5. An expired session is replaced for later writes, and for the current one too if it certainly was not executed in the
   old session (after the client was idle for long).
"""

import asyncio
import copy
from collections import deque
from typing import Final

from kvstore import limits
from kvstore.client.results import parse_session
from kvstore.client.retry import Failover, Pacing
from kvstore.client.transport import Reply, Request, WrongLoop
from kvstore.errors import (
    CannotConnect,
    IdempotencyConflict,
    IdempotencyExpired,
    InternalError,
    KvError,
    LocalError,
    Overloaded,
    Unavailable,
)

_PATH: Final = "/v1/sessions"
_HEADERS: Final = {"Accept": "application/json"}


class Session:
    """The sequences of one session, for one event loop."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.floor = 1
        self._next = 1
        self._outstanding: set[int] = set()
        self._waiting: deque[tuple[int, asyncio.Future[int]]] = deque()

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
        self._wake_waiters()

    def header(self, sequence: int) -> str:
        """The value of KV-Session for a write that is sent now."""
        return f"{self.number}/{sequence}/{self.floor}"

    def _wake_waiters(self) -> None:
        while self._waiting and self._has_room(self._waiting[0][0]):
            count, waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(self._allocate(count))

    def _has_room(self, count: int) -> bool:
        return self._next + count - 1 - self.floor < limits.CLIENT_SESSION_WRITES_MAX

    def _allocate(self, count: int) -> int:
        first = self._next
        self._next += count
        self._outstanding.update(range(first, self._next))
        return first


class Sessions:
    """Sends writes in the client's session, which it opens and replaces. `timeout_s`: how long opening may take."""

    def __init__(self, failover: Failover, pacing: Pacing, timeout_s: float) -> None:
        self._failover = failover
        self._pacing = pacing
        self._timeout_s = timeout_s
        self._session: Session | None = None
        self._opening: asyncio.Task[Session | KvError | LocalError] | None = None
        self._opening_ends = 0.0

    async def send(self, request: Request, timeout_s: float) -> Reply:
        """As Failover.send, with a sequence of the session."""
        deadline = self._pacing.now() + timeout_s
        try:
            return await self._send(request, timeout_s)
        except IdempotencyExpired as expired:
            if expired.outcome != "not_applied":
                raise
        # Rule 5: the write had no effect.
        return await self._send(request, deadline - self._pacing.now())

    async def _send(self, request: Request, timeout_s: float) -> Reply:
        deadline = self._pacing.now() + timeout_s
        session, sequence = await self.take(timeout_s)
        try:
            headers = {**request.headers, "KV-Session": session.header(sequence)}
            named = request._replace(headers=headers, named=True)
            return await self._failover.send(named, deadline - self._pacing.now())
        except (IdempotencyExpired, IdempotencyConflict):
            self.abandon(session)
            raise
        finally:
            session.retire(sequence)

    async def take(self, timeout_s: float, count: int = 1) -> tuple[Session, int]:
        """The session, opened if necessary, and the first of `count` sequences, each of which must be retired."""
        deadline = self._pacing.now() + timeout_s
        session = self._session or await self._opened(timeout_s)
        return session, await session.take(deadline - self._pacing.now(), count)

    def abandon(self, session: Session) -> None:
        """Abandons the session: later writes get a new one (rule 5)."""
        if self._session is session:
            self._session = None

    async def _opened(self, timeout_s: float) -> Session:
        now = self._pacing.now()
        opening = self._opening
        if opening is None or opening.done():
            # Other writes may wait for this opening, so a short timeout of the first one must not shorten it.
            opening_s = max(timeout_s, self._timeout_s)
            self._opening_ends = now + opening_s
            opening = self._opening = asyncio.create_task(self._open(opening_s))
        # An opening that times out by itself gives the better error.
        wait_s = None if self._opening_ends <= now + timeout_s else timeout_s
        try:
            async with asyncio.timeout(wait_s):
                # Other writes wait for it, too; cancelling one of them must not cancel it.
                opened = await asyncio.shield(opening)
        except TimeoutError:
            raise Unavailable("no session was opened before the deadline; the write was not sent") from None
        if isinstance(opened, Session):
            return self._session or opened
        raise copy.copy(opened)

    async def _open(self, timeout_s: float) -> Session | KvError | LocalError:
        """A new session, or the error for the waiting writes, which were not applied in any case. Opening can be
        retried: a lost response only leaves an unused session, until it expires.
        """
        try:
            reply = await self._failover.send(
                Request("POST", _PATH, "", _HEADERS, None, write=True, named=True), timeout_s
            )
            self._session = Session(parse_session(reply.body))
            return self._session
        except asyncio.CancelledError:
            return Unavailable("the client was closed; the write was not sent")
        except CannotConnect as error:
            return error
        except (KvError, LocalError) as error:
            if isinstance(error, KvError) and (error.outcome == "not_applied" or isinstance(error, InternalError)):
                error.outcome = "not_applied"
                return error
            return Unavailable(f"no session could be opened ({error}); the write was not sent")

    async def close(self) -> None:
        """Closes the session if that is quick and no call needs it; otherwise it expires by itself."""
        session, self._session = self._session, None
        if self._opening is not None and not self._opening.done():
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)
        if session is None or session.outstanding:
            return
        request = Request("DELETE", f"{_PATH}/{session.number}", "", _HEADERS, None, write=True, named=True)
        try:
            await self._failover.send(request, limits.SESSION_CLOSE_S_MAX)
        except (KvError, LocalError, WrongLoop):
            return
