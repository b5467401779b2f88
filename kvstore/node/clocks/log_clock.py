"""Log time: the timestamps that the leader puts into log entries, and the jump-free wall clock that they follow. The
ages of idempotency keys, sessions and events are measured in log time.

A new leader continues from the last entry of its log and advances by its monotonic clock, so a wall clock that jumps
does not move log time. While its wall clock is within the allowed drift of that, it uses the wall clock. A larger gap
is closed only when the wall clock is steady and agrees with those of a majority (`kvstore.node.clocks.monitor`):

- a gap of up to `limits.CLOCK_GAP_MS_MAX` counts as time that has passed;
- a larger one is closed by a clock step: an entry that sets log time without ageing anything
  (`kvstore.state.ordering.clock_steps`).

A step needs feature level 7. Writes wait while a gap is closed, and so does a rise of the level. Below level 7, a step
is therefore made only if it is needed, because time would run backwards or data would expire, and if every member has
announced level 7; the step then raises the level itself. Otherwise the gap counts as time that has passed.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

import structlog

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands
from kvstore.model.features import CLOCK_STEPS
from kvstore.model.primitives import HybridClock, Stamp
from kvstore.node.admission import gate
from kvstore.node.admission.feature_level import Announcements
from kvstore.node.base.context import NodeContext
from kvstore.raft.interfaces import ProposalCallback
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry
from kvstore.util.clock import Clock
from kvstore.util.tasks import Tasks
from kvstore.util.tuples import new_tuple

log = structlog.get_logger()

_POLL_S: Final = 0.01


class SteadyClock:
    """A wall clock that ignores short-lived jumps of the system time.

    Normally it returns the wall time of `clock`. If that time jumps by more than `drift_ms_max()`, this clock advances
    with the monotonic clock instead. It returns to the wall time when the jump is undone, or has lasted for
    `limits.CLOCK_JUMP_ACCEPTED_S`. Both are noticed only when the clock is read, so read it often.
    """

    def __init__(self, clock: Clock, drift_ms_max: Callable[[], int]) -> None:
        self.monotonic: Callable[[], float] = clock.monotonic
        self.drift_ms_max = drift_ms_max
        self._clock = clock
        self.offset_ms = clock.wall_ms() - clock.monotonic() * 1000
        """This clock minus the monotonic clock, at the last reading."""
        self._jump: tuple[float, float] | None = None  # when it was noticed, and the offset since then

    @property
    def is_ignoring_jump(self) -> bool:
        """Whether the system's wall clock had jumped, and was therefore ignored, when this clock was last read."""
        return self._jump is not None

    def wall_ms(self) -> int:
        """Milliseconds since the Unix epoch."""
        wall_ms, now_s, drift_ms = self._clock.wall_ms(), self.monotonic(), self.drift_ms_max()
        offset_ms = wall_ms - now_s * 1000
        if abs(offset_ms - self.offset_ms) > drift_ms:
            if self._jump is None or abs(offset_ms - self._jump[1]) > drift_ms:
                self._jump = (now_s, offset_ms)
            if now_s - self._jump[0] < limits.CLOCK_JUMP_ACCEPTED_S:
                return int(now_s * 1000 + self.offset_ms)
        self.offset_ms, self._jump = offset_ms, None
        return wall_ms

    def wall_us(self) -> int:
        return self.wall_ms() * 1000


class LogClock:
    """Maintains log time: the clock that timestamps log entries.

    A follower tracks a lower bound of log time, and continues from there if it is elected. While the attribute
    `holding` is true, the leader delays all writes and appends only clock corrections (`take_clock_step`). `entries` is
    the Raft log.
    """

    def __init__(
        self,
        context: NodeContext,
        wall: SteadyClock,
        hybrid: HybridClock,
        announcements: Announcements,
        entries: Sequence[LogEntry],
    ) -> None:
        self._context = context
        self._wall = wall
        self._hybrid = hybrid
        self._announcements = announcements
        self._entries = entries
        self._state = context.state
        self._tasks = Tasks("log clock", context.loop, essential=True)
        self._task: asyncio.Task[None] | None = None
        self._step: asyncio.Future[int | None] | None = None
        self._offset_ms = 0.0  # log time minus the monotonic clock
        self._applied_time = self._state.machine.last_stamp_time
        self._inherited_index = 0  # the last stamped entry that was not applied when this node became the leader
        self.holding = False
        self.set(self._applied_time[0])

    def set(self, ms: int) -> None:
        """Set log time to `ms`."""
        self._offset_ms = ms - self._wall.monotonic() * 1000

    def on_applied(self, time: tuple[int, int]) -> None:
        """Update a follower's log time. `time` is the (milliseconds, counter) timestamp of the last applied entry."""
        if time != self._applied_time:
            self._applied_time = time
            self.set(time[0])

    # -- on the leader

    def now_ms(self) -> int:
        """The current log time, in milliseconds since the Unix epoch."""
        wall = self._wall
        wall_ms = wall.wall_ms()
        if abs(wall.offset_ms - self._offset_ms) > wall.drift_ms_max():
            return int(wall.monotonic() * 1000 + self._offset_ms)
        self._offset_ms = wall.offset_ms
        return wall_ms

    def next_stamp(self) -> Stamp:
        """The stamp for the next log entry.

        It is above every stamp that this node has seen, except for stamps that are too far in the future.
        """
        now_ms = self.now_ms()
        ms, counter, name, _ = self._hybrid.highest()
        if now_ms <= ms <= now_ms + self._wall.drift_ms_max():
            counter += 1
        else:
            ms, counter = now_ms, 0
        self._hybrid.resume(ms, counter)
        return new_tuple(Stamp, (ms, counter, name, 0))

    def reading(self) -> list[int]:
        """The pair [applied index, log time in milliseconds] that the leader sends to its followers.

        The index is 0 while the log has unapplied entries, or log time is being corrected.
        """
        return [self._state.machine.applied_index if self._is_log_time_final else 0, self.now_ms()]

    def unapplied(self) -> Iterator[LogEntry]:
        """The entries of the log that are not applied yet, last first."""
        return islice(reversed(self._entries), max(0, self._entries[-1].index - self._state.machine.applied_index))

    def begin(self) -> None:
        """Start keeping log time, because this node has become the leader.

        If log time may need a correction, writes are delayed until `release_writes` is called.
        """
        machine = self._state.machine
        stamped = ((command, index) for command, index, _ in self.unapplied() if command[:1] == REGULAR_ENTRY)
        last, self._inherited_index = next(stamped, (None, 0))
        founding = last is None and not machine.last_stamp_time[0]
        if last is not None:
            self.set(commands.decode_envelope(last[1:]).stamp.ms)
        elif founding:
            self.set(self._wall.wall_ms())
        self.holding = founding or abs(self._wall_clock_lead_ms()) > self._wall.drift_ms_max()

    def end(self) -> None:
        """Stop keeping log time, because this node is no longer the leader.

        If a correction is running or entries are unapplied, log time is reset to the time of the last applied entry: an
        uncommitted correction may be lost.
        """
        self._applied_time = self._state.machine.last_stamp_time
        if not self._is_log_time_final:
            self.set(self._applied_time[0])
        self._tasks.cancel()
        self._task = self._step = None
        self.holding = False

    def release_writes(self) -> None:
        """Let the waiting writes proceed, unless a correction of log time is in progress."""
        if self.holding and self._task is None:
            self.holding = False
            self._context.engine.notify_proposals()

    def correct_log_time(self) -> None:
        """Move log time to this leader's wall clock time. Call it only after a majority has confirmed that clock."""
        gap_ms = abs(self._wall_clock_lead_ms())
        if self._task is not None or self._wall.is_ignoring_jump or gap_ms <= self._wall.drift_ms_max():
            return
        if gap_ms <= limits.CLOCK_GAP_MS_MAX:
            self.set(self._wall.wall_ms())
        else:
            self.holding = True
            self._task = self._tasks.start(self._reconcile_with_wall_clock())

    def take_clock_step(self) -> list[tuple[bytes, ProposalCallback]]:
        """Take the pending clock step (a log entry that sets log time), and return it as a list of one proposal.

        The list is empty if no step is pending.
        """
        step, self._step = self._step, None
        if step is None:
            return []
        to_ms = self._wall.wall_ms()

        def done(_results: Any, _index: int, error: KvError | None) -> None:
            if not step.done():
                step.set_result(to_ms if error is None else None)

        entry = commands.encode_clock_step(Stamp(to_ms, 0, self._context.engine.name, 0))
        gate.check(entry)
        return [(entry, done)]

    @property
    def _is_log_time_final(self) -> bool:
        """Whether no correction is running and the whole log is applied, so that log time cannot be rolled back."""
        return self._task is None and self._is_log_fully_applied()

    def _is_log_fully_applied(self) -> bool:
        return self._state.machine.applied_index == self._entries[-1].index

    def _wall_clock_lead_ms(self) -> int:
        """How far the wall clock is ahead of log time, in milliseconds; negative if it is behind.

        Writes at level ONE can push the timestamps of entries ahead of log time, by up to the allowed clock drift. So
        log time is taken to be at least the last applied timestamp minus that drift.
        """
        machine, log_ms = self._state.machine, self.now_ms()
        if machine.applied_index >= self._inherited_index:  # until then, a step back may still come
            log_ms = max(log_ms, machine.last_stamp_time[0] - self._wall.drift_ms_max())
        return self._wall.wall_ms() - log_ms

    async def _reconcile_with_wall_clock(self) -> None:
        task = asyncio.current_task()
        try:
            # Only the state after the whole log says whether anything can expire.
            if await self._wait_until(self._is_log_fully_applied):
                await self._close_gap_to_wall_clock()
        finally:
            if self._task is task:
                self._task = None
                self.release_writes()

    async def _close_gap_to_wall_clock(self) -> None:
        machine, gap_ms = self._state.machine, self._wall_clock_lead_ms()
        wanted = abs(gap_ms) > limits.CLOCK_GAP_MS_MAX
        if wanted and machine.feature_level < CLOCK_STEPS:
            wanted = (gap_ms < 0 or machine.has_expiring_data) and await self._members_support_clock_steps()
        if not wanted:
            self.set(self._wall.wall_ms())
            return
        step = self._step = self._context.loop.create_future()
        self._context.engine.notify_proposals()
        # Without a time limit: as long as the step may still be applied, no entry may be stamped with the old time.
        if (to_ms := await step) is not None:
            self.set(to_ms)
            log.warning("log_time_stepped", by_ms=gap_ms)

    async def _members_support_clock_steps(self) -> bool:
        """Whether all members have announced the feature level of clock steps (log entries that set log time).

        Waits briefly for members that do not respond, because some connect late after a restart of the cluster.
        """

        def is_decided() -> bool:
            peers = self._announcements.of_members().values()
            return None not in peers or any(peer and peer.announced_level < CLOCK_STEPS for peer in peers)

        await self._wait_until(is_decided)
        return (self._announcements.lowest() or 1) >= CLOCK_STEPS

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        """Wait for `condition`; False if it does not come true in time."""
        deadline = self._context.deadline_in(limits.CLOCK_STEP_WAIT_S_MAX)
        while not condition():
            if self._context.loop.time() > deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return True
