"""A simulated cluster without random delays, for counting what a request costs."""

import random

from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster


class _Constant(random.Random):
    """Every `random()` is `value`, and every `uniform()` is `delay_s`."""

    def __init__(self, value: float, delay_s: float) -> None:
        super().__init__(0)
        self._value = value
        self._delay_s = delay_s

    def random(self) -> float:
        return self._value

    def uniform(self, a: float, b: float) -> float:
        return self._delay_s


def constant_delay_cluster(*, message_s: float, thread_s: float, segment_bytes: int, voters: int = 3) -> SimCluster:
    """Nodes with the default settings, not started yet. Work in a thread takes `thread_s`."""
    names = [f"n{number + 1}" for number in range(voters)]
    cluster = SimCluster(names, settings=RaftSettings(), segment_bytes=segment_bytes)

    cluster._steps_rng = _Constant(value=0.0, delay_s=thread_s)  # every node uses Raft's fast path, as real nodes do
    cluster._offload_rng = _Constant(value=0.9, delay_s=thread_s)  # no sync is slow
    cluster.network.delay_s = (message_s, message_s)
    return cluster
