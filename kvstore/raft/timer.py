"""Decides when a Raft step runs: after an event, or when a heartbeat or an election is due.

An event loop that was busy runs its overdue timers before it reads its sockets. A follower could then mistake its own
stall for a silent leader. So it starts an election only if it has read its sockets since the election deadline (R14).
"""

from collections.abc import Callable
from typing import Any

from kvstore.raft.context import Context
from kvstore.raft.core import FOLLOWER
from kvstore.raft.interfaces import Loop
from kvstore.util.clock import Clock


class StepTimer:
    """Runs the Raft step on request: as soon as possible (`queue_step`), or at a deadline (`schedule`)."""

    def __init__(self, context: Context, clock: Clock, loop: Loop, step: Callable[[], None]) -> None:
        self._context = context
        self._clock = clock
        self._loop = loop
        self._step = step
        self._timer: Any = None
        self._due_s = 0.0
        self._read_until_s = float("-inf")  # the sockets were polled after this time
        self.is_step_queued = False

    def queue_step(self) -> None:
        """Run a step in the next turn of the event loop. All calls until then share that step."""
        if not self.is_step_queued:
            self.is_step_queued = True
            self._loop.call_soon(self._run_queued_step)

    def schedule(self, due_s: float) -> None:
        """Make sure that a Raft step runs at the monotonic time `due_s`, or earlier."""
        if self._timer is not None:
            if self._due_s <= due_s:
                return
            self._timer.cancel()
        self._due_s = due_s
        self._timer = self._loop.call_later(max(due_s - self._context.now_s, 0.0) + 0.001, self._on_timeout)

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    @property
    def may_campaign(self) -> bool:
        """Whether this node may start an election without the risk that a heartbeat is waiting unread in a socket.

        A follower with a known leader must have polled its sockets after the election deadline.
        """
        core = self._context.core
        return core.role != FOLLOWER or core.leader is None or core.election_deadline <= self._read_until_s

    def _run_queued_step(self) -> None:
        # Only the queued step may clear the flag. If a step at a deadline cleared it too, two steps could be queued.
        # During a backlog each step queues its successor, so every later turn would run both.
        self.is_step_queued = False
        self._step()

    def _on_timeout(self) -> None:
        self._timer = None
        heartbeat_s = self._context.settings.heartbeat_s
        late_s = self._clock.monotonic() - self._context.core.election_deadline
        if self.may_campaign or late_s < 0:
            self._step()
        elif late_s > heartbeat_s:
            # The leader may have stalled too, for example on the same host, and needs a moment to send again.
            self._timer = self._loop.call_later(2 * heartbeat_s, self._step_after_socket_poll)
        else:
            self._step_after_socket_poll()

    def _step_after_socket_poll(self) -> None:
        """Run a step two event loop iterations from now, so that the loop polls the sockets first."""
        self._timer = None
        began_s = self._clock.monotonic()

        def polled() -> None:
            self._read_until_s = began_s
            self._step()

        self._loop.call_soon(lambda: self._loop.call_soon(polled))
