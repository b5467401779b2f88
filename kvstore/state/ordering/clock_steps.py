"""Clock steps: entries that set log time to a corrected wall clock, without counting the jump as elapsed time.

A leader advances log time by its monotonic clock. When the voters' wall clocks differ from it, because they were set or
the whole cluster was down, it appends an entry of `commands.KIND_CLOCK` (`kvstore.node.clocks.log_clock`).

CS1. Log time continues from that entry's stamp, even if this sets it back. The feature level rises to 7.
CS2. Idempotency keys and sessions keep their age.
CS3. For `AGE_TRIM_PAUSE_MS` after a step, no stream event is dropped for its age. This leaves time to correct clocks
     that were set wrongly.
CS4. After a step back, earlier writes count as made no later than the new time: in comparisons with writes at level
     ONE, for reads of the past, and for the idle time of pending events. The stored stamps do not change.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.state.base.digest import RawStamp

# Both constants affect the result of applying the log, so they are part of its format.
AGE_TRIM_PAUSE_MS: Final = 600_000
_STEPS_BACK_KEPT: Final = 64


class ClockSteps:
    """The recorded jumps of log time, by which a leader adopts a corrected wall clock.

    `back` has (revision, new log time) for each backward jump, ascending. Before the log time `ages_from_ms`, no stream
    event is dropped for its age.
    """

    __slots__ = ("ages_from_ms", "back")

    def __init__(self, ages_from_ms: int = 0, back: Sequence[tuple[int, int]] = ()) -> None:
        self.ages_from_ms = ages_from_ms
        self.back = list(back)

    def add(self, revision: int, from_ms: int, to_ms: int) -> None:
        """Record that log time jumped from `from_ms` to `to_ms` when the store was at `revision`."""
        self.ages_from_ms = to_ms + AGE_TRIM_PAUSE_MS
        if to_ms <= from_ms:
            earlier = [(until_revision, ms) for until_revision, ms in self.back if ms < to_ms]
            self.back = [*earlier, (revision, to_ms)][-_STEPS_BACK_KEPT:]

    def effective(self, stamp: RawStamp, revision: int) -> RawStamp:
        """The stamp to use in comparisons for a change that was made at `revision` with `stamp`.

        If log time was set back after the change, the stamp is capped at the time to which it was set (CS4).
        """
        for until_revision, ms in self.back:
            if revision <= until_revision:
                return min(stamp, (ms, 0, "", 0))
        return stamp

    def row(self) -> list[Any]:
        """Encode the steps for a snapshot."""
        return [self.ages_from_ms, self.back]

    @classmethod
    def from_row(cls, row: Any) -> ClockSteps:
        """The inverse of `row`. Raises ValueError or TypeError for anything else."""
        ages_from_ms, steps = row
        back = [(revision, ms) for revision, ms in steps]
        numbers = (ages_from_ms, *(number for step in back for number in step))
        if any(type(number) is not int or number < 0 for number in numbers):
            raise ValueError("malformed steps of log time")
        return cls(ages_from_ms, back)
