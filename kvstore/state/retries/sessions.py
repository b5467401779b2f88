"""Sessions: a client that numbers its writes can retry any of them without having it applied twice (dissertation 6.3).
An answer is the stored result of a write.

S1. A session's number comes from a counter and is never reused. So a missing session whose number is below the counter
    has expired or was closed.
S2. A session expires once `session_window_ms` of log time have passed since its last use. Entries carry log time, so
    every replica expires it at the same entry.
S3. Each write carries the floor: the lowest sequence that its client still waits for. Answers below it are dropped; a
    write below it has been answered, and is not executed again.
S4. A retry gets the stored answer, even if its condition would now evaluate differently; another request with the
    same sequence is a conflict.
S5. The answers of each session and of all sessions are bounded, in number and bytes, and so is the number of
    sessions. A write that would exceed a bound is refused; no answer is dropped early, except by S7. Once half of the
    total is used, each session may hold only a few, so that a few dead clients cannot lock out all others. A session
    that never had an answer is evicted for a new one.
S6. A session opened for a user belongs to that user permanently: no other user may use or close it. Nodes can enforce
    this because a number's owner never changes. A session opened without a user is shared.
S7. From feature level 8, idle sessions are closed early, least recently used first, when S5 would refuse or restrict
    another session. Most idle sessions belong to processes that have exited. A client that is still running opens a new
    session; a retry in its old session is answered "expired", so no write is applied twice. The sessions of nodes are
    never closed early.
S8. From feature level 11, a session that holds more bytes than are still free must raise its floor before it gets more.
    So one session takes at most half of the bytes. Once half are used, S7 applies, and an idle session of a node drops
    its answers: its node has sent them, or has restarted.
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from kvstore.model.features import FEATURE_LEVEL, SESSION_BYTE_SHARES, SESSION_EVICTION
from kvstore.model.results import EXPIRED, IDEMPOTENCY_CONFLICT, OpResult, bound_reached
from kvstore.model.settings import (
    ANSWERS_MAX,
    KEPT_ANSWERS_BYTES_MAX,
    SESSION_ANSWERS_MAX,
    SESSION_WINDOW_MS,
    SESSIONS_MAX,
)
from kvstore.util.shrinkage import shrink

NODE_USER: Final = "kvstore.runs"
"""The user of the sessions in which nodes write for Redis clients, so that no client can use or close them."""

RawAnswer = tuple[int, int, int, int, bytes]
"""(request digest, status, revision, version, detail)"""

_CONFLICT: Final = OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
_EXPIRED: Final = OpResult(EXPIRED, 0, 0)

_SESSION_BYTES: Final = 400
_ANSWER_BYTES: Final = 220

_SESSION_ANSWERS_NEAR_LIMIT_MAX: Final = 16
_EVICTION_CANDIDATES_MAX: Final = 64
# The default deadline of a call: a session that was used more recently may still be retrying. Part of the format.
_IDLE_MS_MIN: Final = 5_000
# Clients number their writes from 1, so a snapshot stores a session's user as the answer of sequence 0.
_SEQUENCE_STORING_USER: Final = 0
_ROW_DETAIL_BYTES_MAX: Final = 1 << 20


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

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of all sessions."""
        return _SESSION_BYTES * len(self) + _ANSWER_BYTES * self.answers + self.bytes

    def expire(self, now_ms: int, settings: Mapping[str, int]) -> int:
        """Close the sessions that have expired at log time `now_ms` (S2).

        Returns the earliest time at which another session can expire.
        """
        sessions, window_ms = self._sessions, settings[SESSION_WINDOW_MS]
        while sessions:
            number, oldest = next(iter(sessions.items()))
            if oldest.used_ms + window_ms > now_ms:
                return oldest.used_ms + window_ms
            self.close(number)
        return now_ms + window_ms

    def shift(self, by_ms: int) -> None:
        """Add `by_ms` to all timestamps after log time has jumped by that much, so that every session keeps its age."""
        for session in self._sessions.values():
            session.used_ms = max(session.used_ms + by_ms, 0)

    def open(self, now_ms: int, settings: Mapping[str, int], user: str = "") -> int | None:
        """Open a session for `user` and return its number; None if there are too many sessions."""
        full = len(self._sessions) >= settings[SESSIONS_MAX]
        if full and not self._close_idle(now_ms, settings) and not self._close_unused():
            return None
        number = self.next_number
        self.next_number += 1
        self._sessions[number] = _Session(now_ms, 1, {}, user)
        return number

    def user(self, number: int) -> str | None:
        """The user who owns a session: "" if it is shared or closed, None if that number has not been issued yet."""
        if number >= self.next_number:
            return None
        session = self._sessions.get(number)
        return "" if session is None else session.user

    def _close_idle(self, now_ms: int, settings: Mapping[str, int]) -> bool:
        """Evict the least recently used idle session (S7). False if none is idle."""
        for number, session in self._idle(now_ms, settings):
            if session.user != NODE_USER:
                return self.close(number)
        return False

    def _release_idle(self, now_ms: int, settings: Mapping[str, int]) -> bool:
        """Drop the answers of one idle session (S7, S8). False if there is none."""
        for number, session in self._idle(now_ms, settings):
            if session.user != NODE_USER:
                return self.close(number)
            if session.answers and _has_byte_shares(settings):
                # It stays open, because a Redis client would get an unknown outcome for a write in a closed session.
                self._forget_below(session, max(session.answers) + 1)
                return True
        return False

    def _idle(self, now_ms: int, settings: Mapping[str, int]) -> Iterator[tuple[int, _Session]]:
        """The candidates for S7 and S8 with their numbers, least recently used first."""
        if settings.get(FEATURE_LEVEL, 1) < SESSION_EVICTION:
            return
        # Every restart leaves sessions of nodes behind. With a bound on the search, those could hide all others.
        candidates_max = None if _has_byte_shares(settings) else _EVICTION_CANDIDATES_MAX
        for number, session in islice(self._sessions.items(), candidates_max):
            if now_ms - session.used_ms < _IDLE_MS_MIN:
                return
            yield number, session

    def _close_unused(self) -> bool:
        """Close an old session that has never stored a result. Returns False if none is found."""
        for number, session in islice(self._sessions.items(), _EVICTION_CANDIDATES_MAX):
            if session.floor == 1 and not session.answers:
                return self.close(number)
        return False

    def close(self, number: int) -> bool:
        """Forget the session; False if there is none."""
        removed = self._sessions.pop(number, None)
        if removed is None:
            return False
        shrink(self._sessions)
        self.answers -= len(removed.answers)
        self.bytes -= _detail_bytes(removed.answers)
        return True

    def look_up_result(
        self, number: int, sequence: int, floor: int, digest: int, now_ms: int, settings: Mapping[str, int]
    ) -> OpResult | None:
        """Look up a write in its session, and return its stored result or a rejection.

        None means that the write is new: the caller must execute it and then call `store_result`.
        """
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
        if 2 * self.answers >= settings[ANSWERS_MAX] or 2 * self.bytes >= settings[KEPT_ANSWERS_BYTES_MAX]:
            return self._refusal_near_bounds(session, sequence, now_ms, settings)
        if len(session.answers) >= settings[SESSION_ANSWERS_MAX]:
            return bound_reached(SESSION_ANSWERS_MAX)
        return None

    def _refusal_near_bounds(
        self, session: _Session, sequence: int, now_ms: int, settings: Mapping[str, int]
    ) -> OpResult | None:
        """Make room for a new answer of `session`, and return the refusal if there is still none (S5, S7, S8)."""
        answers_max, bytes_max = settings[ANSWERS_MAX], settings[KEPT_ANSWERS_BYTES_MAX]
        has_shares = _has_byte_shares(settings)
        while 2 * self.answers >= answers_max or self.bytes >= (bytes_max // 2 if has_shares else bytes_max):
            if not self._release_idle(now_ms, settings):
                break
        if len(session.answers) >= settings[SESSION_ANSWERS_MAX]:
            return bound_reached(SESSION_ANSWERS_MAX)
        if self.answers >= answers_max or (
            2 * self.answers >= answers_max and len(session.answers) >= _SESSION_ANSWERS_NEAR_LIMIT_MAX
        ):
            return bound_reached(ANSWERS_MAX)
        if self.bytes >= bytes_max:
            return bound_reached(KEPT_ANSWERS_BYTES_MAX)
        # The write at the floor is exempt: the floor cannot rise until it has its answer.
        if has_shares and sequence > session.floor and _detail_bytes(session.answers) >= bytes_max - self.bytes:
            return bound_reached(SESSION_ANSWERS_MAX)
        return None

    def kept_result(self, number: int, sequence: int, digest: int) -> OpResult | None:
        """The stored result of this very write, if there is one. Unlike `look_up_result`, it changes nothing."""
        session = self._sessions.get(number)
        kept = None if session is None else session.answers.get(sequence)
        return OpResult(*kept[1:]) if kept is not None and kept[0] == digest else None

    def is_full(self, now_ms: int, settings: Mapping[str, int]) -> bool:
        """Whether a bound on all sessions is reached, and an entry at `now_ms` could make no room."""
        if (
            len(self) < settings[SESSIONS_MAX]
            and self.answers < settings[ANSWERS_MAX]
            and self.bytes < settings[KEPT_ANSWERS_BYTES_MAX]
        ):
            return False
        for _, session in self._idle(now_ms, settings):
            has_expired = now_ms - session.used_ms >= settings[SESSION_WINDOW_MS]
            if has_expired or session.user != NODE_USER or (session.answers and _has_byte_shares(settings)):
                return False
        return True

    def store_result(self, number: int, sequence: int, digest: int, result: OpResult) -> None:
        """Store the result of an executed write, for its retries."""
        self._sessions[number].answers[sequence] = (digest, *result)
        self.answers += 1
        self.bytes += len(result.detail)

    def _forget_below(self, session: _Session, floor: int) -> None:
        answers = session.answers
        if len(answers) == 1 and session.floor in answers:
            removed = [answers.pop(session.floor)]  # the usual case: a client with one write at a time
        elif floor - session.floor <= len(answers):
            removed = [answers.pop(each) for each in range(session.floor, floor) if each in answers]
            shrink(answers)
        else:
            removed = [kept for each, kept in answers.items() if each < floor]
            session.answers = {each: kept for each, kept in answers.items() if each >= floor}
        session.floor = floor
        self.answers -= len(removed)
        for kept in removed:
            self.bytes -= len(kept[4])

    # -- snapshots

    def rows(self, *, split: bool) -> Iterator[Any]:
        """Snapshot rows, one for each session: (number, used_ms, floor, [(sequence, *stored result), ...]).

        The sessions are copied at this call, so later changes do not affect the rows. With `split`, the answers of a
        large session continue in further rows, because together they can exceed the size of a frame.
        """
        copied = [
            (number, each.used_ms, each.floor, _answers_with_user_entry(each.answers, each.user))
            for number, each in self._sessions.items()
        ]
        return (
            (number, used_ms, floor, [(sequence, *kept) for sequence, kept in part.items()])
            for number, used_ms, floor, answers in copied
            for part in (_split_by_bytes(answers) if split else [answers])
        )

    def add_row(self, row: Any) -> None:
        """Load a snapshot row that `rows` produced. Raises ValueError or TypeError if it is malformed."""
        number, used_ms, floor, answers = row
        found: dict[int, RawAnswer] = {}
        for sequence, digest, status, revision, version, detail in answers:
            _check_numbers(sequence, digest, status, revision, version)
            if type(detail) is not bytes:
                raise ValueError("the stored result of a session is malformed")
            found[sequence] = (digest, status, revision, version, detail)
        _check_numbers(number, used_ms, floor)
        if len(found) != len(answers):
            raise ValueError("an answer of a session occurs twice")
        user = found.pop(_SEQUENCE_STORING_USER, None)
        if found and user is None and number == next(reversed(self._sessions), None):
            session = self._sessions[number]
            if (used_ms, floor) != (session.used_ms, session.floor) or found.keys() & session.answers.keys():
                raise ValueError("the rows of a session contradict each other")
            session.answers.update(found)
        else:
            self._add_session(number, _Session(used_ms, floor, found, "" if user is None else user[4].decode()))
        self.answers += len(found)
        self.bytes += _detail_bytes(found)

    def _add_session(self, number: int, session: _Session) -> None:
        if number in self._sessions or not 0 < number < self.next_number:
            raise ValueError("a session occurs twice, or its number was never issued")
        if self._sessions and session.used_ms < next(reversed(self._sessions.values())).used_ms:
            raise ValueError("the sessions are not sorted by their last use")
        self._sessions[number] = session


def _split_by_bytes(answers: Mapping[int, RawAnswer]) -> Iterator[dict[int, RawAnswer]]:
    """Divide `answers` among one or more snapshot rows."""
    part: dict[int, RawAnswer] = {}
    size = 0
    for sequence, kept in answers.items():
        if part and size + len(kept[4]) > _ROW_DETAIL_BYTES_MAX:
            yield part
            part, size = {}, 0
        part[sequence] = kept
        size += len(kept[4])
    yield part


def _has_byte_shares(settings: Mapping[str, int]) -> bool:
    return settings.get(FEATURE_LEVEL, 1) >= SESSION_BYTE_SHARES


def _answers_with_user_entry(answers: Mapping[int, RawAnswer], user: str) -> dict[int, RawAnswer]:
    return {_SEQUENCE_STORING_USER: (0, 0, 0, 0, user.encode()), **answers} if user else dict(answers)


def _detail_bytes(answers: Mapping[int, RawAnswer]) -> int:
    return sum(len(kept[4]) for kept in answers.values())


def _check_numbers(*numbers: Any) -> None:
    for number in numbers:
        if type(number) is not int or number < 0:
            raise ValueError(f"{number!r} is not a non-negative integer")
