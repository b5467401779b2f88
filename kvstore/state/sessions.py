"""Writes that take effect once, however often they arrive: sessions, and opaque idempotency keys."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from kvstore.model.commands import is_idempotency_key, key_of_all
from kvstore.model.features import FEATURE_LEVEL, SESSION_EVICTION
from kvstore.model.results import EXPIRED, IDEMPOTENCY_CONFLICT, OpResult, bound_reached
from kvstore.model.settings import (
    ANSWERS_MAX,
    IDEMPOTENCY_KEYS_MAX,
    IDEMPOTENCY_WINDOW_MS,
    KEPT_ANSWERS_BYTES_MAX,
    SESSION_ANSWERS_MAX,
    SESSION_WINDOW_MS,
    SESSIONS_MAX,
)

# Sessions: a client that numbers its writes can retry any of them without having it applied twice (dissertation 6.3).
# An answer is the stored result of a write.
#
# S1. A session's number comes from a counter and is never reused: a missing one below the counter has expired or was
#     closed.
# S2. It expires once `session_window_ms` of log time have passed since its last use. Entries carry log time, so every
#     replica expires it at the same entry.
# S3. Each write carries the floor: the lowest sequence that its client still waits for. Answers below it are dropped; a
#     write below it has been answered, and is not executed again.
# S4. A retry gets the stored answer, even if its condition would now evaluate differently; another request with the
#     same sequence is a conflict.
# S5. The answers of each session and of all sessions are bounded, in number and bytes, and so is the number of
#     sessions. A write that would exceed a bound is refused; no answer is dropped early, except by S7. Once half of the
#     total is used, each session may hold only a few, so that a few dead clients cannot lock out all others. A session
#     that never had an answer is evicted for a new one.
# S6. A session opened for a user belongs to that user permanently: no other user may use or close it. Nodes can enforce
#     this because a number's owner never changes. A session opened without a user is shared.
# S7. From feature level 8, idle sessions are closed early, least recently used first, when S5 would refuse or restrict
#     another one. Most belong to processes that have ended. If one does not, its client opens a new session; a retry in
#     the old one is answered "expired", so no write is applied twice. The sessions of nodes are never closed early.

NODE_USER: Final = "kvstore.runs"
"""The user of the sessions in which nodes write for Redis clients, so that no client can use or close them."""

RawAnswer = tuple[int, int, int, int, bytes]
"""(request digest, status, revision, version, detail)"""

_CONFLICT: Final = OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
_EXPIRED: Final = OpResult(EXPIRED, 0, 0)

_SCARCE_SHARE: Final = 16
_UNUSED_LOOKED_AT_MAX: Final = 64
# The default deadline of a call: a session that was used more recently may still be retrying. Part of the format.
_IDLE_MS_MIN: Final = 5_000
# Clients number their writes from 1, so a snapshot stores a session's user as the answer of sequence 0.
_USER: Final = 0


class _Session:
    __slots__ = ("answers", "floor", "used_ms", "user")

    def __init__(self, used_ms: int, floor: int, answers: dict[int, RawAnswer], user: str) -> None:
        self.used_ms = used_ms
        self.floor = floor
        self.answers = answers
        self.user = user


class Sessions:
    """All sessions, in the order of their last use."""

    __slots__ = ("_sessions", "answers", "bytes", "next_number")

    def __init__(self) -> None:
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        self.next_number = 1
        self.answers = 0
        self.bytes = 0  # counts only details; the rest of an answer has a fixed size

    def __len__(self) -> int:
        return len(self._sessions)

    def expire(self, now_ms: int, settings: Mapping[str, int]) -> int:
        """Close the sessions that have expired at log time `now_ms` (S2). Returns the earliest next expiry."""
        sessions, window_ms = self._sessions, settings[SESSION_WINDOW_MS]
        while sessions:
            number, oldest = next(iter(sessions.items()))
            if oldest.used_ms + window_ms > now_ms:
                return oldest.used_ms + window_ms
            self.close(number)
        return now_ms + window_ms

    def shift(self, by_ms: int) -> None:
        """Log time steps by `by_ms`: every session keeps its age."""
        for session in self._sessions.values():
            session.used_ms = max(session.used_ms + by_ms, 0)

    def open(self, now_ms: int, settings: Mapping[str, int], user: str = "") -> int | None:
        """The number of a new session of `user`, or None if there are too many."""
        full = len(self._sessions) >= settings[SESSIONS_MAX]
        if full and not self._close_idle(now_ms, settings) and not self._close_unused():
            return None
        number = self.next_number
        self.next_number += 1
        self._sessions[number] = _Session(now_ms, 1, {}, user)
        return number

    def user(self, number: int) -> str | None:
        """The owner: "" for a shared or closed session, None for a number that has not been issued yet."""
        if number >= self.next_number:
            return None
        session = self._sessions.get(number)
        return "" if session is None else session.user

    def crowded(self, settings: Mapping[str, int]) -> bool:
        """Whether the sessions are halfway to a point at which S7 is needed."""
        return (
            2 * len(self._sessions) >= settings[SESSIONS_MAX]
            or 4 * self.answers >= settings[ANSWERS_MAX]
            or 2 * self.bytes >= settings[KEPT_ANSWERS_BYTES_MAX]
        )

    def _close_idle(self, now_ms: int, settings: Mapping[str, int]) -> bool:
        """S7: close one session. False if none is idle."""
        if settings.get(FEATURE_LEVEL, 1) >= SESSION_EVICTION:
            for number, session in islice(self._sessions.items(), _UNUSED_LOOKED_AT_MAX):
                if now_ms - session.used_ms < _IDLE_MS_MIN:
                    break
                if session.user != NODE_USER:
                    return self.close(number)
        return False

    def _close_unused(self) -> bool:
        """Close one of the least recently used sessions that never had an answer. False if there is none."""
        for number, session in islice(self._sessions.items(), _UNUSED_LOOKED_AT_MAX):
            if session.floor == 1 and not session.answers:
                return self.close(number)
        return False

    def close(self, number: int) -> bool:
        """Forget the session; False if there is none."""
        gone = self._sessions.pop(number, None)
        if gone is None:
            return False
        self.answers -= len(gone.answers)
        self.bytes -= _bytes(gone.answers)
        return True

    def answer(
        self, number: int, sequence: int, floor: int, digest: int, now_ms: int, settings: Mapping[str, int]
    ) -> OpResult | None:
        """The stored result or the rejection of a write; None if the caller must execute it and then call `keep`."""
        session = self._sessions.get(number)
        if session is None:
            return _EXPIRED
        session.used_ms = now_ms
        self._sessions.move_to_end(number)
        if floor > session.floor:
            self._forget_below(session, floor)
        if sequence < session.floor:
            return _EXPIRED
        kept = session.answers.get(sequence)
        if kept is not None:
            return OpResult(*kept[1:]) if kept[0] == digest else _CONFLICT
        answers_max = settings[ANSWERS_MAX]
        while 2 * self.answers >= answers_max or self.bytes >= settings[KEPT_ANSWERS_BYTES_MAX]:
            if not self._close_idle(now_ms, settings):
                break
        if len(session.answers) >= settings[SESSION_ANSWERS_MAX]:
            return bound_reached(SESSION_ANSWERS_MAX)
        if self.answers >= answers_max or (2 * self.answers >= answers_max and len(session.answers) >= _SCARCE_SHARE):
            return bound_reached(ANSWERS_MAX)
        if self.bytes >= settings[KEPT_ANSWERS_BYTES_MAX]:
            return bound_reached(KEPT_ANSWERS_BYTES_MAX)
        return None

    def keep(self, number: int, sequence: int, digest: int, result: OpResult) -> None:
        """Remember the answer of a write that was executed."""
        self._sessions[number].answers[sequence] = (digest, *result)
        self.answers += 1
        self.bytes += len(result.detail)

    def _forget_below(self, session: _Session, floor: int) -> None:
        answers = session.answers
        if floor - session.floor <= len(answers):
            gone = [answers.pop(each) for each in range(session.floor, floor) if each in answers]
        else:
            gone = [kept for each, kept in answers.items() if each < floor]
            session.answers = {each: kept for each, kept in answers.items() if each >= floor}
        session.floor = floor
        self.answers -= len(gone)
        for kept in gone:
            self.bytes -= len(kept[4])

    # -- snapshots

    def rows(self) -> Iterator[Any]:
        """Every session as it is at this call, in order: (number, used_ms, floor, [(sequence, *answer), ...])."""
        copied = [
            (number, each.used_ms, each.floor, _with_user(each.answers, each.user))
            for number, each in self._sessions.items()
        ]
        return (
            (number, used_ms, floor, [(sequence, *kept) for sequence, kept in answers.items()])
            for number, used_ms, floor, answers in copied
        )

    def add_row(self, row: Any) -> None:
        """Load one of `rows`. Raises ValueError or TypeError for anything else."""
        number, used_ms, floor, answers = row
        found: dict[int, RawAnswer] = {}
        for sequence, digest, status, revision, version, detail in answers:
            _check_numbers(sequence, digest, status, revision, version)
            if type(detail) is not bytes:
                raise ValueError("the detail of an answer")
            found[sequence] = (digest, status, revision, version, detail)
        _check_numbers(number, used_ms, floor)
        user = found.pop(_USER, None)
        if (
            number in self._sessions
            or not 0 < number < self.next_number
            or len(found) + (user is not None) != len(answers)
        ):
            raise ValueError("a session twice, or one that was never given out")
        if self._sessions and used_ms < next(reversed(self._sessions.values())).used_ms:
            raise ValueError("sessions that are not in the order of their last use")
        self._sessions[number] = _Session(used_ms, floor, found, "" if user is None else user[4].decode())
        self.answers += len(found)
        self.bytes += _bytes(found)


def _with_user(answers: Mapping[int, RawAnswer], user: str) -> dict[int, RawAnswer]:
    return {_USER: (0, 0, 0, 0, user.encode()), **answers} if user else dict(answers)


def _bytes(answers: Mapping[int, RawAnswer]) -> int:
    return sum(len(kept[4]) for kept in answers.values())


def _check_numbers(*numbers: Any) -> None:
    for number in numbers:
        if type(number) is not int or number < 0:
            raise ValueError(f"{number!r} is no count")


# Opaque idempotency keys: any client may attach one to a write, and retry the write with it.
#
# I1. A key is stored, with the result of its write, for at least `idempotency_window_ms` of log time.
# I2. While it is stored, the same request gets the same result; another request with it is a conflict.
# I3. When the table is full, in keys or in bytes of results, a new key is refused. Nothing is dropped early. Keys are
#     scoped by user (`kvstore.model.commands.key_of_user`). An unscoped key, from before auth was enabled or from an
#     older version, matches every user's requests; and an unscoped request matches any user's key.
# I4. A write that was acknowledged at level ONE can no longer be refused: it is always applied and its key stored. Such
#     keys are counted separately, so that they take no room from others; while they are at the bound, nodes accept no
#     further such write.

RawKept = tuple[int, int, int, int, int, bytes, int]
"""(ms, request digest, status, revision, version, detail, 1 for a write at level ONE)"""


class IdempotencyKeys:
    """Key -> stored result, in order of arrival."""

    __slots__ = ("_bytes", "_first", "_kept", "_of_users", "_order", "of_hints")

    def __init__(self) -> None:
        self._kept: dict[bytes, RawKept] = {}
        self._of_users: dict[bytes, bytes] = {}  # unscoped key -> the newest user-scoped key with that name
        # A list with a head offset, because repeatedly taking a dict's first key is slow, and so is copying an
        # OrderedDict.
        self._order: list[bytes] = []
        self._first = 0
        self._bytes = 0  # of details
        self.of_hints = 0

    def __contains__(self, key: bytes) -> bool:
        return self._find(key) is not None

    def __len__(self) -> int:
        return len(self._kept)

    def expire(self, now_ms: int, settings: Mapping[str, int]) -> int:
        """Drop the keys that have expired at log time `now_ms` (I1). Returns the earliest next expiry."""
        window_ms = settings[IDEMPOTENCY_WINDOW_MS]
        due = now_ms - window_ms
        order, first = self._order, self._first
        while first < len(order) and self._kept[order[first]][0] <= due:
            key = order[first]
            *_, detail, hint = self._kept.pop(key)
            if key[:1] == b"\0" and self._of_users.get(bare := key_of_all(key)) == key:
                del self._of_users[bare]
            self.of_hints -= hint
            self._bytes -= len(detail)
            first += 1
        if first > 1024 and 2 * first > len(order):
            del order[:first]
            first = 0
        self._first = first
        return (self._kept[order[first]][0] if first < len(order) else now_ms) + window_ms

    def shift(self, by_ms: int) -> None:
        """Log time steps by `by_ms`: every key keeps its age."""
        self._kept = {key: (max(kept[0] + by_ms, 0), *kept[1:]) for key, kept in self._kept.items()}

    def answer(self, key: bytes, digest: int, settings: Mapping[str, int], *, bounded: bool = True) -> OpResult | None:
        """The stored result or the rejection of a write; None if the caller must execute it and then call `keep`."""
        kept = self._find(key)
        if kept is not None:
            return OpResult(*kept[2:6]) if kept[1] == digest else _CONFLICT
        if bounded and len(self._kept) - self.of_hints >= settings[IDEMPOTENCY_KEYS_MAX]:
            return bound_reached(IDEMPOTENCY_KEYS_MAX)
        if bounded and self._bytes >= settings[KEPT_ANSWERS_BYTES_MAX]:
            return bound_reached(KEPT_ANSWERS_BYTES_MAX)
        return None

    def _find(self, key: bytes) -> RawKept | None:
        kept = self._kept.get(key)
        if kept is None:
            other = key_of_all(key) if key[:1] == b"\0" else self._of_users.get(key)
            kept = None if other is None else self._kept.get(other)
        return kept

    def _add(self, key: bytes, kept: RawKept) -> None:
        self._kept[key] = kept
        self._order.append(key)
        self._bytes += len(kept[5])
        self.of_hints += kept[6]
        if key[:1] == b"\0":
            self._of_users[key_of_all(key)] = key

    def keep(self, key: bytes, digest: int, result: OpResult, now_ms: int, *, hint: bool = False) -> None:
        """Remember the answer of a write that was executed; `hint`: of one at level ONE."""
        self._add(key, (now_ms, digest, *result, int(hint)))

    # -- snapshots

    def copy(self) -> "IdempotencyKeys":
        """A copy for a snapshot."""
        copied = IdempotencyKeys()
        copied._kept = self._kept.copy()
        copied._order = self._order[self._first :]
        copied.of_hints = self.of_hints
        copied._bytes = self._bytes
        return copied

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """(key, ms, digest, status, revision, version, detail, of a hint) of each, oldest first."""
        for key in islice(self._order, self._first, None):
            yield (key, *self._kept[key])

    def add_row(self, row: Any) -> None:
        """Load one of `rows`. Raises ValueError or TypeError for anything else."""
        key, *kept = row
        if not is_idempotency_key(key) or key in self._kept:
            raise ValueError("an idempotency key that cannot be one")
        ms, digest, status, revision, version, detail, hint = kept
        numbers = (ms, digest, status, revision, version, hint)
        if any(type(number) is not int or number < 0 for number in numbers) or hint > 1 or type(detail) is not bytes:
            raise ValueError("the answer of an idempotency key")
        if self._order and ms < self._kept[self._order[-1]][0]:
            raise ValueError("idempotency keys that are not in the order of their age")
        self._add(key, (ms, digest, status, revision, version, detail, hint))
