"""Whether a node that has started has caught up with the cluster: a condition of readiness."""

from kvstore.raft.node import RaftNode
from kvstore.state.machine import MachineOwner
from kvstore.util.clock import Clock


class StartupCatchUp:
    """Tracks whether the node has applied everything that was committed when it started.

    Once complete, it stays complete. A node that lags later reports its staleness, but remains ready.
    """

    def __init__(self, engine: RaftNode, clock: Clock, state: MachineOwner) -> None:
        self._engine = engine
        self._clock = clock
        self._state = state
        self._started_s = clock.monotonic()
        self._complete = False

    @property
    def complete(self) -> bool:
        """Whether the node has caught up since its start."""
        if not self._complete:
            engine = self._engine
            if engine.leads:
                # A leader's first entry follows everything that was committed before its election.
                self._complete = self._state.machine.applied_term == engine.term
            else:
                self._complete = engine.staleness_s() <= self._clock.monotonic() - self._started_s
        return self._complete

    @property
    def progress(self) -> str:
        """A description of the catch-up's progress, given as the reason why the node is not ready."""
        return f"{self._engine.name} is catching up after its start; it has applied entry {self._engine.applied_index}"
