"""The replicated contents: the current state, views of past revisions, and the reset for a new cluster."""

from collections import OrderedDict
from typing import Final

from sortedcontainers import SortedDict

from kvstore.limits import PAST_KEYS_MAX, REDIS_DATABASES
from kvstore.model.commands import ClockReading
from kvstore.model.features import CLOCK_STEPS, DEADLINES, FEATURE_LEVEL
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.results import Record
from kvstore.model.settings import (
    CLOCK_DRIFT_MS_MAX,
    HISTORY_BYTES_MAX,
    database_bytes_max,
    database_evicts,
    default_settings,
    raise_feature_level,
)
from kvstore.state.applied_hints import AppliedHints
from kvstore.state.auth import Auth
from kvstore.state.changes import History
from kvstore.state.clock_steps import ClockSteps
from kvstore.state.collections import Collections
from kvstore.state.databases import DatabaseSizes
from kvstore.state.deadlines import DEADLINE_BYTES, Deadlines
from kvstore.state.keyspace import DIGEST_MASK, Keyspace, PackedRecord, RawStamp, RawTombstone, raw_stamp, record_of
from kvstore.state.leases import Leases
from kvstore.state.sessions import IdempotencyKeys, Sessions
from kvstore.state.streams import Moment, Streams

# Everything that is replicated, as one plain object: what `machine` changes, and what `snapshot` writes and reads.

_DEFAULT_HISTORY_BYTES: Final = default_settings()[HISTORY_BYTES_MAX]


class Contents:
    """All replicated state. A new object is the state after the first no-op of a fresh log (index 1, term 0).

    `stamp_floor`: no tombstone above it was ever dropped. `digest`: the sum of the hashes of records, tombstones,
    and users and roles, if there ever were any.
    """

    __slots__ = (
        "_bounds",
        "auth",
        "clock_steps",
        "collections",
        "databases",
        "deadlines",
        "digest",
        "expires_ms",
        "history",
        "idempotency_keys",
        "index",
        "last_stamp",
        "leases",
        "origins",
        "records",
        "records_bytes",
        "revision",
        "sessions",
        "settings",
        "stamp_floor",
        "streams",
        "term",
        "tombstones",
    )

    def __init__(self) -> None:
        self.index = 1
        self.term = 0
        self.revision = 0
        self.last_stamp: RawStamp = raw_stamp(ZERO_STAMP)
        self.stamp_floor: RawStamp = raw_stamp(ZERO_STAMP)
        self.settings = default_settings()
        self._bounds: list[tuple[int, int, bool]] | None = None
        self.digest = 0
        self.expires_ms = 0  # nothing expires before this log time
        self.records: Keyspace[PackedRecord] = Keyspace()
        self.records_bytes = 0
        self.tombstones: Keyspace[RawTombstone] = Keyspace(by_age=True)
        self.databases = DatabaseSizes()
        self.deadlines = Deadlines()
        self.leases = Leases(self.deadlines)
        self.history = History()
        self.sessions = Sessions()
        self.idempotency_keys = IdempotencyKeys()
        self.origins = AppliedHints()
        self.auth = Auth()
        self.streams = Streams(self.databases)
        self.clock_steps = ClockSteps()
        self.collections = Collections(self.leases, self.deadlines.others, self.databases)

    def expire(self, now_ms: int) -> None:
        """Drop the events, sessions and idempotency keys that have expired at `now_ms`, the next entry's log time."""
        ages_from_ms = self.clock_steps.ages_from_ms
        self.expires_ms = min(
            self.streams.expire(self.last_stamp[0], now_ms) if now_ms >= ages_from_ms else ages_from_ms,
            self.sessions.expire(now_ms, self.settings),
            self.idempotency_keys.expire(now_ms, self.settings),
        )

    def step_clock(self, stamp: RawStamp) -> None:
        """Log time steps to `stamp` (rules C of `clock_steps`)."""
        from_ms, to_ms = self.last_stamp[0], stamp[0]
        self.clock_steps.add(self.revision, from_ms, to_ms)
        self.sessions.shift(to_ms - from_ms)
        self.idempotency_keys.shift(to_ms - from_ms)
        if to_ms <= from_ms:
            self.stamp_floor = self.clock_steps.effective(self.stamp_floor, self.revision)
            self.streams.step_back(to_ms)
        self.settings[FEATURE_LEVEL] = max(self.settings.get(FEATURE_LEVEL, 1), CLOCK_STEPS)
        self.last_stamp, self.expires_ms = stamp, 0

    def advance_expiry_clock(self, reading: ClockReading, term: int) -> None:
        """Take the reading of the entry that is being applied (rules D of `deadlines`)."""
        if not self.deadlines.running:
            raise_feature_level(self.settings, DEADLINES)
            self.deadlines.first_lease = self.leases.next_id
        self.deadlines.advance(reading, term, self.last_stamp[0], self.settings[CLOCK_DRIFT_MS_MAX])

    def moment(self, now_ms: int) -> Moment:
        """The context for stream operations at log time `now_ms`."""
        return Moment(now_ms, self.revision, self.settings)

    def data_bytes(self) -> int:
        """An estimate of the memory that stored data takes; each kind of data keeps its own running count.

        The history counts only above its default bound, so that deleting keys frees room without a compaction.
        """
        history_bytes = max(0, self.history.size_bytes - _DEFAULT_HISTORY_BYTES)
        return self.stored_bytes() + history_bytes

    def stored_bytes(self) -> int:
        """`data_bytes` without any history."""
        expiry_bytes = DEADLINE_BYTES * self.deadlines.key_count + self.leases.size_bytes
        return self.records_bytes + self.streams.bytes + self.collections.bytes + expiry_bytes

    def change_setting(self, name: str, value: int) -> None:
        """Set a replicated setting."""
        self.settings[name] = value
        self._bounds = None

    def database_bounds(self) -> list[tuple[int, int, bool]]:
        """(number, bound in bytes, whether it evicts) of each Redis database that has a bound."""
        if self._bounds is None:
            self._bounds = [
                (database, bytes_max, bool(self.settings.get(database_evicts(database))))
                for database in range(1, REDIS_DATABASES)
                if (bytes_max := self.settings.get(database_bytes_max(database)))
            ]
        return self._bounds

    def database_bytes(self, database: int) -> int:
        """The part of `data_bytes` that one of the Redis databases 1 to 15 takes."""
        return self.databases.bytes[database] + DEADLINE_BYTES * self.deadlines.keys_in(database)

    def whole_digest(self) -> int:
        """`digest` with the streams, collections and deadlines, which keep their own."""
        return (self.digest + self.streams.digest + self.collections.digest + self.deadlines.digest) & DIGEST_MASK


# A past revision is read as the current state, overlaid with the old records of the keys that have changed since.
#
# A key's first change after the revision holds the record that it had then. A paging reader requests the same revision
# repeatedly, so the last few overlays are cached and extended with newer changes only. Such a reader can continue after
# a compaction, because the overlay already holds the records that it needs.

_KEPT: Final = 8
_TOO_LARGE: Final = -1  # as `upto`: below every compacted revision

Shown = SortedDict[bytes, Record | None]
"""Records that override the current ones in a read; None hides a key."""

NOTHING_SHOWN: Final[Shown] = SortedDict()


class Past:
    """The overlays of a few revisions, in the order of their last use."""

    __slots__ = ("_overlays", "_preparing")

    def __init__(self) -> None:
        self._overlays: OrderedDict[int, _Overlay] = OrderedDict()
        self._preparing: tuple[int, _Overlay] | None = None

    def prepare(self, contents: Contents, revision: int, limit: int) -> bool:
        """Whether `at` has at most about `limit` changes left to process.

        If not, processes that many for the revision that was requested first, so that only one overlay is built at a
        time.
        """
        overlay = self._overlays.get(revision)
        if _is_close(contents, revision if overlay is None else overlay.upto, limit):
            return True
        if self._preparing is None:
            self._preparing = revision, overlay or _Overlay(revision)
        revision, overlay = self._preparing
        if overlay.upto >= contents.history.compacted:
            overlay.extend(contents, limit)
        if _is_close(contents, overlay.upto, limit):
            self._preparing = None
            self._keep(revision, overlay)
        return False

    def _keep(self, revision: int, overlay: "_Overlay") -> None:
        self._overlays.pop(revision, None)
        if len(self._overlays) >= _KEPT:
            self._overlays.popitem(last=False)
        self._overlays[revision] = overlay

    def at(self, contents: Contents, revision: int) -> Shown | None:
        """The keys that have changed after `revision`, each with its record then; None if that is not known any
        more.
        """
        overlay = self._overlays.pop(revision, None) or _Overlay(revision)
        if overlay.upto < contents.history.compacted:
            return None
        overlay.extend(contents, len(contents.history))
        if overlay.upto == _TOO_LARGE:
            return None
        self._keep(revision, overlay)
        return overlay.shown


def _is_close(contents: Contents, upto: int, limit: int) -> bool:
    """Whether an overlay that reaches `upto` lacks at most `limit` changes, or cannot be completed."""
    return upto < contents.history.compacted or contents.history.count_after(upto) <= limit


class _Overlay:
    """The keys that changed in the revisions after one, up to another."""

    __slots__ = ("shown", "upto")

    def __init__(self, revision: int) -> None:
        self.upto = revision
        self.shown: Shown = SortedDict()

    def extend(self, contents: Contents, limit: int) -> None:
        """Add the next `limit` changes, in whole revisions."""
        changes = contents.history.after(self.upto, limit)
        for _, key, _, before, _ in changes:
            if key not in self.shown:
                self.shown[key] = None if before is None else record_of(before)
        self.upto = changes[-1][0] if changes else max(self.upto, contents.revision)
        if len(self.shown) > PAST_KEYS_MAX:
            self.upto, self.shown = _TOO_LARGE, SortedDict()


# How a new cluster takes over the contents of a backup, or of a member that has lost its majority.
#
# N1. Revisions continue far above any that the old cluster can have reached, so that they never go backwards for its
#     clients. The history is compacted, so that a watch or a read of it fails with Compacted.
# N2. The id counters skip ahead too, so a lease or session that the old cluster issued after the backup never belongs
#     to another client here.
# N3. Everything else stays: records, tombstones, stamps, leases, deadlines, sessions, idempotency keys, and the marks
#     and results of level ONE writes. Retries get the same results. The receipt of a missing write says "lost": its
#     sequence is above the mark, or its epoch is neither kept nor older than those that are. The time since the backup
#     counts as downtime (rule D5 of `deadlines`).
# N4. Users and roles stay, but signing keys do not, so tokens of one cluster are invalid in the other. With `opened`,
#     auth is disabled in the new cluster; this restores access after root's password is lost.

REVISIONS_SKIPPED: Final = 1_000_000_000


def reset_for_new_cluster(contents: Contents, *, opened: bool = False) -> None:
    """Skip revisions and ids ahead, and drop the history and the signing keys (rules N1 to N4)."""
    contents.revision += REVISIONS_SKIPPED
    contents.history = History()
    contents.history.compacted = contents.revision
    contents.leases.next_id += REVISIONS_SKIPPED
    contents.sessions.next_number += REVISIONS_SKIPPED
    contents.deadlines.resumed_term = 0  # the new cluster has terms of its own
    before = contents.auth.digest
    contents.auth.reset_for_new_cluster(opened=opened)
    contents.digest = (contents.digest - before + contents.auth.digest) & DIGEST_MASK
