"""Mutants that disable rules of deadlines and leases, so that keys or leases expire early or late."""

import time
from collections.abc import Iterable
from typing import Any
from unittest import mock

from kvjepsen.mutants import Patch
from kvstore.model import commands
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.clocks.monitor import ClockMonitor
from kvstore.node.hinted.hints import HintLog
from kvstore.node.leases.lease_timers import LeaseTimers
from kvstore.state.effects import expiry
from kvstore.state.lifetimes.expiry_deadlines import Deadlines
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry


def _scaled_deadlines(factor: float) -> Patch:
    original = Deadlines.after

    def scaled(self: Deadlines, ttl_ms: int, *arguments: Any, **options: Any) -> int:
        return original(self, int(ttl_ms * factor), *arguments, **options)

    return mock.patch.object(Deadlines, "after", scaled)


def early_deadlines() -> Patch:
    """A key expires after nine tenths of its time to live."""
    return _scaled_deadlines(0.9)


def late_deadlines() -> Patch:
    """A key expires after three times its time to live."""
    return _scaled_deadlines(3.0)


def early_hint_deadlines() -> Patch:
    """A key that was put at level ONE expires after half of its time to live."""
    append = HintLog.append_write

    def halved(self: HintLog, key: bytes, value: bytes | None, idempotency_key: bytes | None, ttl_ms: int = 0) -> Any:
        return append(self, key, value, idempotency_key, (ttl_ms + 1) // 2)

    return mock.patch.object(HintLog, "append_write", halved)


def hints_without_clock() -> Patch:
    """An entry of hints has no clock reading, so a time to live counts from the last write at another level."""
    return mock.patch.object(commands, "needs_clock", return_value=False)


def downtime_for_all_keys() -> Patch:
    """The cluster's downtime also shortens the time to live of keys that were written after that downtime."""
    original = Deadlines.due_ms

    def credited(self: Deadlines, deadline: int) -> int:
        downtime_ms = max((ended.downtime_ms for ended in self._ended.values()), default=0)
        deadline_ms = deadline % (1 << 42)  # the low bits hold the time
        return min(original(self, deadline), deadline_ms - downtime_ms)

    return mock.patch.object(Deadlines, "due_ms", credited)


def downtime_uncounted() -> Patch:
    """The cluster's downtime does not count against any time to live."""
    return mock.patch.object(Deadlines, "confirm_offset", return_value=None)


def downtime_by_leader_alone() -> Patch:
    """A leader measures the downtime by its own wall clock, without a majority."""

    def record(self: ClockMonitor) -> None:
        if self._led_term is not None:
            self._wall_offset.on_wall_clock_confirmed()

    return mock.patch.object(ClockMonitor, "record_wall_offset", record)


def clock_from_zero() -> Patch:
    """A new leader restarts the expiry clock at zero, so keys expire late."""
    lead = ExpiryClock.lead

    def restarted(self: ExpiryClock, *arguments: Any) -> None:
        lead(self, *arguments)
        self._led_offset_ms -= self.now_ms()

    return mock.patch.object(ExpiryClock, "lead", restarted)


def outage_forgotten() -> Patch:
    """A leader that is elected again sets the expiry clock back to its own uncommitted reading, so keys expire late."""
    lead = ExpiryClock.lead

    def set_back(self: ExpiryClock, term: int, unapplied: Iterable[LogEntry]) -> None:
        entries = list(unapplied)
        lead(self, term, entries)
        for data, _, entry_term in entries:
            if data[:1] == REGULAR_ENTRY and (reading := commands.decode_envelope(data[1:]).clock) is not None:
                if entry_term > self._term:
                    self._led_offset_ms -= self.now_ms() - reading.ms
                return

    return mock.patch.object(ExpiryClock, "lead", set_back)


def keepalives_unlogged() -> Patch:
    """A keepalive of a long lease is not recorded in the log, so the next leader ends the lease early."""
    checkpoint = expiry.checkpoint

    def first_only(contents: Any, leases: Any, *, convert: bool) -> None:
        checkpoint(contents, leases if convert else (), convert=convert)

    return mock.patch.object(expiry, "checkpoint", first_only)


def checkpoints_ignored() -> Patch:
    """A new leader restarts every lease with its full time to live, ignoring the time already elapsed."""
    return mock.patch.object(
        LeaseTimers, "_initial_s", lambda self, lease: self._state.machine.leases.ttl_ms(lease) / 1000
    )


def late_leases() -> Patch:
    """A keepalive gives a lease ten times its time to live."""
    renew = LeaseTimers.renew
    return mock.patch.object(LeaseTimers, "renew", lambda self, lease, seconds: renew(self, lease, 10 * seconds))


def wall_clock_deadlines() -> Patch:
    """The expiry clock runs on the wall clock, so deadlines move when the wall clock jumps."""
    init = ExpiryClock.__init__
    return mock.patch.object(ExpiryClock, "__init__", lambda self, _, *rest: init(self, lambda: time.time(), *rest))


def wall_clock_leases() -> Patch:
    """Lease timers run on the wall clock, so leases end early or late when the wall clock jumps."""
    now = LeaseTimers._now
    return mock.patch.object(LeaseTimers, "_now", lambda self: now(self) + time.time() - time.monotonic())


def uptime_deadlines() -> Patch:
    """Deadlines use the leader's raw monotonic clock, so they shift when a host with another uptime leads."""
    lead = ExpiryClock.lead

    def lead_without_offset(self: ExpiryClock, *arguments: Any) -> None:
        lead(self, *arguments)
        self._led_offset_ms = 0.0

    return mock.patch.object(ExpiryClock, "lead", lead_without_offset)


EXPIRY_MUTANTS = {
    "early-deadlines": early_deadlines,
    "early-hint-deadlines": early_hint_deadlines,
    "hints-without-clock": hints_without_clock,
    "downtime-for-all-keys": downtime_for_all_keys,
    "downtime-uncounted": downtime_uncounted,
    "downtime-by-leader-alone": downtime_by_leader_alone,
    "clock-from-zero": clock_from_zero,
    "outage-forgotten": outage_forgotten,
    "keepalives-unlogged": keepalives_unlogged,
    "checkpoints-ignored": checkpoints_ignored,
}
"""The mutants that the simulator runs."""
