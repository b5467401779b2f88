"""When the wall clocks of a majority may make a key expire early (docs/reference/expiry.md)."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvjepsen.records import ANY_NODE, NEVER, FaultEvent, History


class InflatedDowntime(NamedTuple):
    """A time in which all nodes were down. From `inflated_ns` on, wall clocks may have made it seem longer."""

    began_ns: int
    ended_ns: int
    inflated_ns: int


def majority_wrong_from_ns(history: History) -> int:
    """The time from which a majority of the nodes has had a wrong wall clock, or NEVER."""
    return _majority_hit_ns((fault for fault in history.faults if fault.value["clocks"]), history)


def inflated_downtimes(history: History) -> Iterator[InflatedDowntime]:
    """Each downtime of all nodes. Clocks inflate it if a majority was behind before it, or is ahead afterwards."""
    began = 0
    for index, fault in enumerate(history.faults):
        if not fault.value["downtime"]:
            continue
        if not fault.f.endswith(" ends"):
            began = index
            continue

        behind = (earlier for earlier in history.faults[:began] if earlier.value["clocks"] == "behind")
        ahead = (later for later in history.faults[began:] if later.value["clocks"] == "ahead")
        inflated_ns = min(_majority_hit_ns(behind, history), _majority_hit_ns(ahead, history))
        yield InflatedDowntime(history.faults[began].t_ns or 0, fault.t_ns or 0, inflated_ns)


def _majority_hit_ns(faults: Iterable[FaultEvent], history: History) -> int:
    """The time by which these faults together have hit a majority of the nodes, or NEVER."""
    nodes = {op.node for op in history.operations if op.node} - {ANY_NODE}
    hit: set[str] = set()
    for fault in faults:
        hit.update((fault.node or "").split(","))
        if 2 * len(hit) > len(nodes):
            return fault.t_ns or 0
    return NEVER
