"""Everything that is replicated: as it is, as it was at a revision, and as a new cluster takes it over."""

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
    """The state after the first no-op of a fresh log (index 1, term 0), until something fills it.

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
        self.expires_ms = 0  # nothing does before that log time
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
        """Forget what is too old at log time `now_ms`, which the next entry brings."""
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
        """What operations on streams need to know, at log time `now_ms`."""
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


# What the store looked like at an older revision: the present, laid over with the records of the keys that changed
# since.
#
# For a key, the first change after the revision has the record that it had at it. A reader that goes through a range
# page by page asks for one revision again and again, so the last few are kept, and only what changed since is looked
# at. Such a reader may go on although the history behind it has been compacted: what it needs of it was taken in
# before.

_KEPT: Final = 8
_TOO_LARGE: Final = -1  # as `upto`: below every compacted revision

Shown = SortedDict[bytes, Record | None]
"""What is to be seen of some keys instead of their present records; None for nothing."""

NOTHING_SHOWN: Final[Shown] = SortedDict()


class Past:
    """The overlays of a few revisions, in the order of their last use."""

    __slots__ = ("_overlays", "_preparing")

    def __init__(self) -> None:
        self._overlays: OrderedDict[int, _Overlay] = OrderedDict()
        self._preparing: tuple[int, _Overlay] | None = None

    def prepare(self, contents: Contents, revision: int, limit: int) -> bool:
        """Whether `at` would take in about `limit` changes at most. If not, it takes in so many for one revision: the
        first that was requested, so that only one overlay is being built at a time.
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
        """Take in the next `limit` changes, in whole revisions."""
        changes = contents.history.after(self.upto, limit)
        for _, key, _, before, _ in changes:
            if key not in self.shown:
                self.shown[key] = None if before is None else record_of(before)
        self.upto = changes[-1][0] if changes else max(self.upto, contents.revision)
        if len(self.shown) > PAST_KEYS_MAX:
            self.upto, self.shown = _TOO_LARGE, SortedDict()


# What a new cluster makes of the contents of another one: of a backup, or of a member that has lost its majority.
#
# N1. Revisions go on far above all that the old cluster can have reached, so that they never go backwards for a client
#     of it; its history is compacted, so that a watch or a read of it fails with Compacted.
# N2. The counters that ids are made from go on there too: a lease or a session that the old cluster has given out after
#     the backup is never another client's here.
# N3. All the rest stays: records, tombstones, stamps, leases, deadlines, sessions, idempotency keys, and the marks and
#     results of level ONE writes. What was answered is answered the same. Of a write that is not in here the receipt
#     says "lost": its sequence is above the mark, or its epoch is not among those that are kept, and not older than
#     they are. The time since the backup counts as downtime (rule D5 of `deadlines`).
# N4. Users and roles stay, but not the keys that sign tokens: what one cluster has signed is nothing to the other. If
#     it is opened, auth is not enabled in the new one; that is the way back in after root's password is lost.

REVISIONS_SKIPPED: Final = 1_000_000_000


def reset_for_new_cluster(contents: Contents, *, opened: bool = False) -> None:
    """Rules N1 to N4."""
    contents.revision += REVISIONS_SKIPPED
    contents.history = History()
    contents.history.compacted = contents.revision
    contents.leases.next_id += REVISIONS_SKIPPED
    contents.sessions.next_number += REVISIONS_SKIPPED
    contents.deadlines.resumed_term = 0  # the new cluster has terms of its own
    before = contents.auth.digest
    contents.auth.reset_for_new_cluster(opened=opened)
    contents.digest = (contents.digest - before + contents.auth.digest) & DIGEST_MASK
