"""Contact is no evidence of freshness. Reads with a staleness bound and readiness both rest on that.

- R15: After a keepalive, a node's state counts as no fresher than its last append, or than a majority's replies to
  the appends that it has sent as a leader.
- R17: The same holds after a busy report.
"""

import math
from typing import Final

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimProcess
from kvstore.transport.messages import Append, AppendReply, Busy, Message, is_keepalive

_ROUNDING_S: Final = 1e-5


class StalenessRules(Observer):
    """Checks the rules above."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        self._last_append_s = -math.inf
        self._last_reply_s: dict[str, float] = {}

    def on_receive(self, peer: str, message: Message) -> None:
        loop = self.process.loop
        if type(message) is Append:
            self._last_append_s = loop.time()
        elif type(message) is AppendReply:
            self._last_reply_s[peer] = loop.time()
        elif type(message) is Busy:
            loop.call_soon(self._check, "R17")
        elif is_keepalive(message):
            loop.call_later(0.0, self._check, "R15")  # after the step that handles it

    def _check(self, rule: str) -> None:
        staleness_s = self.engine.staleness_s()
        if staleness_s == math.inf:
            return

        since_s = self.process.loop.time() - staleness_s - _ROUNDING_S
        replied = [peer for peer, at_s in self._last_reply_s.items() if at_s >= since_s]
        if self._last_append_s < since_s and not self.is_majority_with(replied):
            older = "its last append is" if self.engine.leadership is None else "a majority's replies are"
            self.fail(rule, f"reports a staleness of {staleness_s:.6f} s, but {older} older")
