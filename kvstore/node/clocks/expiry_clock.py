"""A process's estimate of the expiry clock, on which deadlines run (`kvstore.state.deadlines`).

No key expires early as long as the clock never advances faster than real time along the log. Therefore:

1. An estimate is a reading that this process has received, plus its own monotonic time since. No wall clock is read.
2. A leader's clock can be behind its predecessor's, never ahead of it. So a reading of a later term replaces the
   estimate, and within a term the highest one counts.
3. A new leader continues from its estimate, unless its log ends with a reading of a later term.
4. Entries can be old when they are applied. Only a reading that the leader sends directly (`ClockMonitor`) proves that
   the estimate is current. A leader without that proof marks its entries as `resumed` (rule D4).
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvstore.model import commands
from kvstore.model.commands import KIND_OPS, ClockReading, Op
from kvstore.model.features import DEADLINES, FEATURE_LEVEL, LEVEL
from kvstore.raft.core import REGULAR_ENTRY
from kvstore.state.machine import MachineOwner

# Monotonic clocks run at slightly different rates. An old estimate is discounted by this share of its age when it is
# compared with a new reading, so that a fast follower does not get ahead of the leader during a long term.
_CLOCK_RATE_ERROR_MAX: Final = 0.001
_ENABLE_DEADLINES_OPS: Final = [commands.set_setting(FEATURE_LEVEL, level) for level in range(DEADLINES, LEVEL + 1)]


class ExpiryClock:
    """The clock against which keys expire. The leader advances it, and followers estimate its value.

    `monotonic` returns the time of a monotonic clock in seconds.
    """

    def __init__(self, monotonic: Callable[[], float], state: MachineOwner) -> None:
        self._monotonic = monotonic
        self._state = state
        self._term = -1
        self._offset_ms = 0.0  # the estimate minus the monotonic clock
        self._observed_at_ms = 0.0
        self._applied = (0, 0)  # term and value of the last applied reading
        self._is_current = False
        # As the leader.
        self._led_term = 0
        self._led_offset_ms = 0.0
        self._resumed = False
        self._is_logged = False  # whether entries carry readings
        self.on_state_replaced()

    def now_ms(self) -> int:
        """The current value of the expiry clock in milliseconds: exact on the leader, an estimate elsewhere."""
        return int(self._monotonic() * 1000 + (self._led_offset_ms if self._led_term else self._offset_ms))

    def on_applied(self) -> None:
        """Update the estimate from the last applied entry."""
        deadlines = self._state.machine.deadlines
        reading = deadlines.clock_term, deadlines.clock_ms
        if reading != self._applied:
            self._applied = reading
            self._update_estimate(*reading)
            if self._led_term and deadlines.resumed_term == self._led_term:
                self._is_current = True

    def on_state_replaced(self) -> None:
        """Update the estimate after the state was loaded from a snapshot."""
        machine = self._state.machine
        self._applied = machine.deadlines.clock_term, machine.deadlines.clock_ms
        self._update_estimate(machine.applied_term, machine.deadlines.clock_ms)

    def on_reading(self, term: int, ms: int) -> None:
        """Record the clock value `ms` that the leader of `term` has sent.

        The value is ignored unless this node's last applied entry is from `term`.
        """
        if term == self._state.machine.applied_term:
            self._update_estimate(term, ms)
            self._is_current = True

    def _update_estimate(self, term: int, ms: int) -> None:
        if term < self._term:
            return
        now_ms = self._monotonic() * 1000
        offset_ms = ms - now_ms
        if term == self._term:
            offset_ms = max(offset_ms, self._offset_ms - (now_ms - self._observed_at_ms) * _CLOCK_RATE_ERROR_MAX)
        self._term, self._offset_ms, self._observed_at_ms = term, offset_ms, now_ms

    # -- on the leader

    def lead(self, term: int, unapplied: Iterable[tuple[bytes, int, int]]) -> None:
        """Take over the expiry clock, because this node has become the leader of `term`.

        `unapplied` yields the log entries that are not applied yet, newest first.
        """
        self.on_applied()
        self._led_term, self._led_offset_ms = term, self._offset_ms
        self._resumed, self._is_logged = not self._is_current, False
        for data, _, entry_term in unapplied:
            if data[:1] == REGULAR_ENTRY and (command := commands.decode(data[1:])).kind == KIND_OPS:
                if command.clock is not None:
                    self._is_logged = True
                    offset_ms = command.clock.ms - self._monotonic() * 1000
                    self._led_offset_ms = offset_ms if entry_term > self._term else max(offset_ms, self._offset_ms)
                break

    def follow(self) -> None:
        """Go back to estimating the expiry clock, because this node is no longer the leader."""
        self._led_term = 0

    @property
    def has_unrecorded_downtime(self) -> bool:
        """Whether this leader has restarted the clock after a downtime, and has not recorded that in the log yet."""
        return bool(self._led_term) and not self._is_current

    def reading(self, ops: Sequence[Op]) -> ClockReading | None:
        """The clock value to store in the next log entry, whose operations are `ops`.

        Returns None below feature level 8, where entries carry no such value.
        """
        self._is_logged = (
            self._is_logged
            or self._state.machine.feature_level >= DEADLINES
            or any(op in ops for op in _ENABLE_DEADLINES_OPS)
        )
        return ClockReading(self.now_ms(), self._resumed) if self._is_logged else None

    def reading_for_followers(self) -> tuple[int, int] | None:
        """The (term, clock value) that the leader sends to its followers, or None if it must not send one yet.

        The leader must first apply an entry of its own term. After a downtime, it must also record that downtime in the
        log, so that a later leader can find it.
        """
        machine = self._state.machine
        if machine.applied_term != self._led_term or (self.has_unrecorded_downtime and len(machine.deadlines)):
            return None
        return self._led_term, self.now_ms()
