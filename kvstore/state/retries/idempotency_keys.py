"""Opaque idempotency keys: any client may attach one to a write, and retry the write with it.

I1. A key is stored, with the result of its write, for at least `idempotency_window_ms` of log time.
I2. While it is stored, a retry gets the same result. A different request with that key is a conflict.
I3. New keys are refused at the limit on their number or on the bytes of their results; none is dropped early. Keys are
    scoped by user (`kvstore.model.idempotency`). An unscoped key, from before auth was enabled or from an
    older version, matches every user's requests; and an unscoped request matches any user's key.
I4. A write that was acknowledged at level ONE can no longer be refused: it is always applied and its key stored. Such
    keys are counted separately, so that they take no room from others. While their number is at the limit, nodes
    accept no level ONE write that has a new idempotency key. Keys that a client library has generated are refused
    sooner. From feature level 13 on, the stamp of such a write is stored with its key (`hint_stamps`).
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from kvstore.model.idempotency import is_idempotency_key, unscoped_key
from kvstore.model.results import IDEMPOTENCY_CONFLICT, OpResult, bound_reached
from kvstore.model.settings import IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_WINDOW_MS, KEPT_ANSWERS_BYTES_MAX
from kvstore.state.retries.hint_stamps import HintStampRow, HintStamps, parse_row
from kvstore.util.shrinkage import shrink

_CONFLICT: Final = OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
_RESULT_BYTES: Final = 280
_SCOPE_BYTES: Final = 80

StoredResult = tuple[int, int, int, int, int, bytes, int]
"""(ms, request digest, status, revision, version, detail, 1 for a write at level ONE)

A plain tuple, which the garbage collector stops scanning, unlike a named one. These constants name its fields.
"""
_STORED_AT: Final = 0
_DIGEST: Final = 1
_STATUS: Final = 2
_DETAIL: Final = 5
_IS_HINT: Final = 6

_SCOPE_MARK: Final = b"\0"  # the first byte of a `user_scoped_key`


def _key_bytes(key: bytes) -> int:
    """The memory that `key` takes. One that is scoped to a user is also stored without its scope."""
    return 2 * len(key) + _SCOPE_BYTES if key[:1] == _SCOPE_MARK else len(key)


class IdempotencyKeys:
    """The stored result for each idempotency key, in order of arrival."""

    __slots__ = ("_bytes", "_first", "_key_bytes", "_order", "_results", "_scoped_keys", "hint_count", "hint_stamps")

    def __init__(self) -> None:
        self._results: dict[bytes, StoredResult] = {}
        self._scoped_keys: dict[bytes, bytes] = {}  # unscoped key -> the newest user-scoped key with that name

        # A list with a head offset, because repeatedly taking a dict's first key is slow, and so is copying an
        # OrderedDict.
        self._order: list[bytes] = []
        self._first = 0

        self._bytes = 0  # the total size of the results' details
        self._key_bytes = 0
        self.hint_count = 0
        self.hint_stamps = HintStamps()

    def __contains__(self, key: bytes) -> bool:
        return self._find(key) is not None

    def __len__(self) -> int:
        return len(self._results)

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the keys and their results."""
        return _RESULT_BYTES * len(self) + self._key_bytes + self._bytes + self.hint_stamps.memory_bytes

    def expire(self, now_ms: int, settings: Mapping[str, int]) -> int:
        """Drop the idempotency keys that have expired at log time `now_ms` (I1).

        Returns the earliest time at which another key can expire.
        """
        window_ms = settings[IDEMPOTENCY_WINDOW_MS]
        self._drop_stored_until(now_ms - window_ms)

        shrink(self._results)
        shrink(self._scoped_keys)
        self.hint_stamps.shrink()
        # Shortening the list moves all remaining keys, so it waits until more than half have been dropped.
        if 2 * self._first > len(self._order):
            del self._order[: self._first]
            self._first = 0

        oldest_ms = self._oldest_ms() if self._results else now_ms
        return oldest_ms + window_ms

    def expiry_ms(self, count: int, settings: Mapping[str, int]) -> int | None:
        """The log time by which the oldest `count` keys expire; None if there are fewer."""
        if len(self._results) < count:
            return None
        key = self._order[self._first + count - 1]
        return self._results[key][_STORED_AT] + settings[IDEMPOTENCY_WINDOW_MS]

    def _oldest_ms(self) -> int:
        return self._results[self._order[self._first]][_STORED_AT]

    def _drop_stored_until(self, until_ms: int) -> None:
        for position in range(self._first, len(self._order)):
            key = self._order[position]
            stored = self._results[key]
            if stored[_STORED_AT] > until_ms:
                return

            del self._results[key]
            self._order[position] = b""  # frees the key before the list is shortened
            self._first = position + 1

            self._key_bytes -= _key_bytes(key)
            self._bytes -= len(stored[_DETAIL])
            if stored[_IS_HINT]:
                self.hint_count -= 1
                if key in self.hint_stamps:
                    self.hint_stamps.expire(key)

            if key[:1] == _SCOPE_MARK:
                unscoped = unscoped_key(key)
                if self._scoped_keys.get(unscoped) == key:  # otherwise another user has used that name since
                    del self._scoped_keys[unscoped]

    def shift(self, by_ms: int) -> None:
        """Add `by_ms` to all timestamps after log time has jumped by that much, so that every key keeps its age."""
        self._results = {
            key: (max(stored[_STORED_AT] + by_ms, 0), *stored[1:]) for key, stored in self._results.items()
        }

    def look_up_result(
        self, key: bytes, digest: int, settings: Mapping[str, int], *, bounded: bool = True
    ) -> OpResult | None:
        """Look up a write's idempotency key, and return its stored result or a rejection.

        None means that the write is new: the caller must execute it and then call `store_result`.
        """
        stored = self._find(key)
        if stored is not None:
            return OpResult(*stored[_STATUS:_IS_HINT]) if stored[_DIGEST] == digest else _CONFLICT  # I2
        if not bounded:
            return None  # a write at level ONE can no longer be refused (I4)

        # Dropping a key to make room could let its write be applied twice (I3).
        if len(self._results) - self.hint_count >= settings[IDEMPOTENCY_KEYS_MAX]:
            return bound_reached(IDEMPOTENCY_KEYS_MAX)
        if self._bytes >= settings[KEPT_ANSWERS_BYTES_MAX]:
            return bound_reached(KEPT_ANSWERS_BYTES_MAX)
        return None

    def kept_result(self, key: bytes, digest: int) -> OpResult | None:
        """The stored result of this very write, if there is one."""
        stored = self._find(key)
        if stored is None or stored[_DIGEST] != digest:
            return None
        return OpResult(*stored[_STATUS:_IS_HINT])

    def is_full(self, now_ms: int, settings: Mapping[str, int]) -> bool:
        """Whether new keys are refused at some level (I3, I4), and none has expired by `now_ms`."""
        count = max(len(self) - self.hint_count, self.hint_count)  # the limit applies to each kind separately (I4)
        if count < settings[IDEMPOTENCY_KEYS_MAX] and self._bytes < settings[KEPT_ANSWERS_BYTES_MAX]:
            return False
        return now_ms - self._oldest_ms() < settings[IDEMPOTENCY_WINDOW_MS]

    def stored_key(self, key: bytes) -> bytes:
        """The key under which the result for `key` is stored, if there is one. Their scopes may differ (I3)."""
        if key in self._results:
            return key
        # Auth may have been enabled or disabled between a write and its retry.
        return unscoped_key(key) if key[:1] == _SCOPE_MARK else self._scoped_keys.get(key, key)

    def _find(self, key: bytes) -> StoredResult | None:
        return self._results.get(self.stored_key(key))

    def _add(self, key: bytes, stored: StoredResult) -> None:
        self._results[key] = stored
        self._order.append(key)
        self._key_bytes += _key_bytes(key)
        self._bytes += len(stored[_DETAIL])
        self.hint_count += stored[_IS_HINT]
        if key[:1] == _SCOPE_MARK:
            self._scoped_keys[unscoped_key(key)] = key

    def store_result(self, key: bytes, digest: int, result: OpResult, now_ms: int, *, hint: bool = False) -> None:
        """Store the result of an executed write under `key`. `hint` marks a write at level ONE."""
        self._add(key, (now_ms, digest, *result, int(hint)))

    # -- snapshots

    def copy(self) -> IdempotencyKeys:
        """A copy for a snapshot."""
        copied = IdempotencyKeys()
        copied._results = self._results.copy()
        copied._order = self._order[self._first :]
        copied.hint_count = self.hint_count
        copied.hint_stamps = self.hint_stamps.copy()
        copied._bytes = self._bytes
        return copied

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Snapshot rows, oldest first: (key, ms, digest, status, revision, version, detail, 1 for a hint).

        A hint's row of `hint_stamps`, if it has one, follows as a further field.
        """
        for key in islice(self._order, self._first, None):
            row = (key, *self._results[key])
            if key in self.hint_stamps:
                yield (*row, self.hint_stamps.row(key))
            else:
                yield row

    def add_row(self, row: Any) -> None:
        """Load a snapshot row that `rows` produced. Raises ValueError or TypeError if it is malformed."""
        key, *fields = row
        if not is_idempotency_key(key) or key in self._results:
            raise ValueError("an idempotency key is malformed or occurs twice")

        ms, digest, status, revision, version, detail, hint, *optional = fields
        numbers = (ms, digest, status, revision, version, hint)
        are_valid = all(type(number) is int and number >= 0 for number in numbers)
        if not are_valid or hint > 1 or type(detail) is not bytes:
            raise ValueError("the stored result of an idempotency key is malformed")
        if self._order and ms < self._results[self._order[-1]][_STORED_AT]:
            raise ValueError("the idempotency keys are not sorted by age")
        self._add(key, (ms, digest, status, revision, version, detail, hint))

        if optional:
            if not hint:
                raise ValueError("only a write at level ONE has a stamp with its idempotency key")
            self._add_hint_stamp(key, parse_row(*optional))

    def _add_hint_stamp(self, key: bytes, row: HintStampRow) -> None:
        """A method of its own, so that `snapshot_verifier` can override it."""
        self.hint_stamps.add_row(key, row)
