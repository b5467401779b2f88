"""How long a command may queue behind those of other clients, for its keys and for the Lua interpreter together.

The time counts from the moment at which its connection turns to it. Nothing of a refused command is applied.
"""

from collections.abc import Callable

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.redis.wire.error_replies import CommandError


class QueueTimeout(CommandError):
    """A command was refused because it has queued for too long."""

    def __init__(self) -> None:
        super().__init__(
            "the command waited too long behind those of other clients; nothing was applied", "OVERLOADED", Overloaded
        )


class Deadline:
    """The deadline of one command or transaction. `clock` returns the loop's time."""

    __slots__ = ("_arrived_at", "_client_has_closed", "_clock", "_renewed_at", "at")

    def __init__(self, clock: Callable[[], float], client_has_closed: Callable[[], bool]) -> None:
        self._clock = clock
        self._client_has_closed = client_has_closed
        self._arrived_at = clock()
        self._renewed_at: float | None = None
        self.at: float | None = self._arrived_at + limits.REDIS_COMMAND_S_MAX
        """The loop time by which the command must begin; None once it has."""

    @property
    def has_passed(self) -> bool:
        """Whether the command may no longer begin."""
        if self.at is None:
            return False
        now = self._clock()
        return now >= self.at or (
            now - self._arrived_at >= limits.CLOSED_CLIENT_WAIT_S_MAX and self._client_has_closed()
        )

    def begin(self) -> None:
        """Raises QueueTimeout, or lifts the deadline: refusing the second run of a script would waste its first."""
        if self.has_passed:
            raise QueueTimeout
        self.at = None

    def renew(self) -> None:
        """Start the time anew, for a command that has to queue again. Later renewals restore that same deadline."""
        if self._renewed_at is None:
            self._renewed_at = self._clock()
        self.at = self._renewed_at + limits.REDIS_COMMAND_S_MAX
