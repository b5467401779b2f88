"""Deadlines of keys and of long leases, on the replicated expiry clock.

D1. The expiry clock counts milliseconds of the leaders' monotonic clocks (`kvstore.node.clocks.expiry_clock`). From
    feature level 8 on, every entry of operations carries a reading. Until the first one, times to live are leases.
D2. A deadline is the reading of the entry that sets it plus the time to live. It is due once the clock is beyond it.
D3. A due key stays until OP_EXPIRE_KEYS deletes it (`kvstore.state.expiry`).
D4. A leader that has not heard the clock since its own start cannot know how long the cluster was down. It continues
    from the last reading, and marks its entries as `resumed`. The first of them ends the current epoch.
D5. `DOWNTIME_CREDIT_DELAY_MS` later, the deadlines of earlier epochs move forward by the downtime: by how much further
    log time has advanced than the expiry clock. Wrong wall clocks can be corrected until then. Deadlines that were set
    since the restart do not move.

A stored deadline has its epoch above its milliseconds, so D5 changes one number for each epoch.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import chain
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.model.commands import ClockReading
from kvstore.state.deadline_index import DeadlineIndex, N

# Part of the format: these decide what applying does.
_MS_BITS: Final = 44
_MS_MAX: Final = (1 << _MS_BITS) - 1
_EPOCH_MAX: Final = (1 << 19) - 1

DEADLINE_BYTES: Final = 96
"""What the deadline of a key takes in memory."""
NEVER: Final = 1 << 63


class _Epoch(NamedTuple):
    """An epoch that has ended. Its deadlines are `credit_ms` earlier than stored. While a downtime is pending,
    `base_ms` is the offset of log time from the clock at which the credit would be zero.
    """

    credit_ms: int
    base_ms: int | None


class Deadlines:
    """`strings` and `others` (collections and streams) are separate, because a string and a stream can share a name.

    Three attributes are hints for the node and not in snapshots: `clock_term` is the term of the last reading, no key
    is due before `earliest_ms`, and `credits` counts applications of D5.
    """

    __slots__ = (
        "_credit_at_ms",
        "_ended",
        "_epoch",
        "_offset_ms",
        "clock_ms",
        "clock_term",
        "credits",
        "earliest_ms",
        "leases",
        "others",
        "resumed_term",
        "running",
        "strings",
    )

    def __init__(self) -> None:
        self.running = False
        self.clock_ms = self.clock_term = 0
        self.resumed_term = 0
        self._offset_ms = 0  # log time minus the clock, at the last reading
        self._credit_at_ms = 0  # 0: no downtime is pending
        self._epoch = 0
        self._ended: dict[int, _Epoch] = {}
        self.strings: DeadlineIndex[bytes] = DeadlineIndex(b"string")
        self.others: DeadlineIndex[bytes] = DeadlineIndex(b"other")
        self.leases: DeadlineIndex[int] = DeadlineIndex(b"lease")
        self.earliest_ms = 0
        self.credits = 0

    def __len__(self) -> int:
        return self.key_count + len(self.leases)

    @property
    def key_count(self) -> int:
        """The number of keys of all types that have a deadline."""
        return len(self.strings) + len(self.others)

    @property
    def downtime_pending(self) -> bool:
        """Whether D5 is still to come."""
        return bool(self._credit_at_ms)

    @property
    def digest(self) -> int:
        """Equal for equal deadlines."""
        credit = sum((epoch + 1) * ended.credit_ms for epoch, ended in self._ended.items()) if self._ended else 0
        return self.strings.digest + self.others.digest + self.leases.digest + credit

    # -- the clock

    def advance(self, reading: ClockReading, term: int, log_ms: int, drift_ms_max: int) -> None:
        """Take the reading of an entry of `term`, whose log time is `log_ms`."""
        self.running, self.clock_term = True, term
        self.clock_ms = max(self.clock_ms, min(reading.ms, _MS_MAX))
        if reading.resumed and term != self.resumed_term:
            self.resumed_term = term
            self._end_epoch()
        self._offset_ms = log_ms - self.clock_ms
        if 0 < self._credit_at_ms <= self.clock_ms:
            # Each of the two wall clocks may be off by the allowed drift.
            self._credit(self._offset_ms - 2 * drift_ms_max)

    def _end_epoch(self) -> None:
        if self._epoch == _EPOCH_MAX:
            return
        epochs = {**self._ended, self._epoch: _Epoch(0, None)}
        self._ended = {
            epoch: _Epoch(credit_ms, self._offset_ms - credit_ms if base_ms is None else base_ms)
            for epoch, (credit_ms, base_ms) in epochs.items()
            if self._in_use(epoch)
        }
        self._epoch = max(self._ended, default=-1) + 1
        self._credit_at_ms = self.clock_ms + limits.DOWNTIME_CREDIT_DELAY_MS if self._ended else 0

    def _in_use(self, epoch: int) -> bool:
        span = epoch << _MS_BITS, (epoch + 1) << _MS_BITS
        return any(chain(self.strings.between(*span), self.others.between(*span), self.leases.between(*span)))

    def _credit(self, offset_ms: int) -> None:
        for epoch, (credit_ms, base_ms) in self._ended.items():
            self._ended[epoch] = _Epoch(credit_ms if base_ms is None else max(credit_ms, offset_ms - base_ms), None)
        self._credit_at_ms = self.earliest_ms = 0
        self.credits += 1

    # -- deadlines

    def after(self, ttl_ms: int) -> int:
        """The deadline, as it is stored, of a time to live that begins now."""
        ms = min(self.clock_ms + ttl_ms, _MS_MAX)
        self.earliest_ms = min(self.earliest_ms, ms)
        return self._epoch << _MS_BITS | ms

    def remaining_ms(self, deadline: int | None, now_ms: int | None = None) -> int | None:
        """The time until a stored deadline, from `now_ms` or from the last reading; 0 if it is due."""
        return None if deadline is None else max(self._ms(deadline) - max(now_ms or 0, self.clock_ms), 0)

    def _ms(self, deadline: int) -> int:
        ended = self._ended.get(deadline >> _MS_BITS)
        return (deadline & _MS_MAX) - (0 if ended is None else ended.credit_ms)

    def ascending(self) -> Iterator[tuple[int, bytes, bool]]:
        """(reading after which it is due, name, whether it is a string) of all keys with a deadline, nearest first. Not
        to be held across a change.
        """
        epochs = (*self._ended, self._epoch)
        return merge(*(self._of_epoch(index, epoch) for index in (self.strings, self.others) for epoch in epochs))

    def _of_epoch(self, index: DeadlineIndex[bytes], epoch: int) -> Iterator[tuple[int, bytes, bool]]:
        for deadline, name in index.between(epoch << _MS_BITS, (epoch + 1) << _MS_BITS):
            yield self._ms(deadline), name, index is self.strings

    def find_earliest(self) -> int:
        """Make `earliest_ms` exact and return it; NEVER if no key has a deadline."""
        self.earliest_ms = next(self.ascending(), (NEVER,))[0]
        return self.earliest_ms

    # -- snapshots

    def header(self) -> list[Any]:
        """The clock, the epochs and the counts, for a snapshot's header."""
        ended = tuple((epoch, *each) for epoch, each in self._ended.items())
        return [self.clock_ms, self.resumed_term, self._offset_ms, self._credit_at_ms, self._epoch, ended, len(self)]

    def load_header(self, header: Any) -> None:
        """The inverse of `header`. Raises ValueError or TypeError for anything else."""
        self.clock_ms, self.resumed_term, self._offset_ms, self._credit_at_ms, self._epoch, ended, _ = header
        self._ended = {epoch: _Epoch(credit_ms, base_ms) for epoch, credit_ms, base_ms in ended}
        counts = (self.clock_ms, self.resumed_term, self._credit_at_ms, self._epoch, *(n for e in ended for n in e[:2]))
        offsets = (self._offset_ms, *(each.base_ms or 0 for each in self._ended.values()))
        if any(type(number) is not int for number in (*counts, *offsets)) or min(counts) < 0:
            raise ValueError("a malformed expiry clock")
        if self._epoch > _EPOCH_MAX or max(self._ended, default=-1) >= self._epoch:
            raise ValueError("epochs that are out of order")
        self.running = True

    def rows(self) -> Iterator[tuple[int, int, bytes | int]]:
        """(0 for a string, 1 for another key, 2 for a lease; deadline; name or id), as they are at this call."""
        indexes: list[Iterator[tuple[int, bytes | int]]]
        indexes = [self.strings.frozen(), self.others.frozen(), self.leases.frozen()]
        return ((kind, *entry) for kind, entries in enumerate(indexes) for entry in entries)

    def load(self, index: DeadlineIndex[N], name: N, deadline: Any) -> None:
        """Take back one of `rows`. Raises ValueError for anything else."""
        epoch = deadline >> _MS_BITS if type(deadline) is int else None
        if not self.running or (epoch != self._epoch and epoch not in self._ended) or index.get(name) is not None:
            raise ValueError("a malformed deadline")
        index.put(name, deadline)
