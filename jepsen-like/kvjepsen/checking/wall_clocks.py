"""When the wall clocks of a majority may make a key expire early (docs/reference/expiry.md)."""

from typing import Final

from kvjepsen.records import ANY_NODE, NEVER, History

RESTARTED: Final = "restarted: "
"""Begins the effect of a fault that lists the nodes with a new process."""

_WALL_CLOCK_FAULTS: Final = ("clock-", "reboot")  # how their names begin


def majority_wrong_from_ns(history: History) -> int:
    """The time from which a majority of the nodes has had a wrong wall clock, or NEVER."""
    nodes = _nodes(history)
    wrong: set[str] = set()
    for fault in history.faults:
        if fault.f.startswith(_WALL_CLOCK_FAULTS):
            wrong.update((fault.node or "").split(","))
            if 2 * len(wrong) > len(nodes):
                return fault.t_ns or 0
    return NEVER


def downtimes(history: History) -> list[tuple[int, int]]:
    """The start and end times of each fault that restarted all nodes. A rolling restart counts too."""
    nodes = _nodes(history)
    began_ns: dict[str, int] = {}
    intervals = []
    for fault in history.faults:
        name = fault.f.removesuffix(" ends")
        if name == fault.f:
            began_ns[name] = fault.t_ns or 0
            continue

        lists = (effect.removeprefix(RESTARTED) for effect in fault.value["effects"] if effect.startswith(RESTARTED))
        if nodes <= {node for names in lists for node in names.split(", ")}:
            intervals.append((began_ns[name], fault.t_ns or 0))
    return intervals


def _nodes(history: History) -> set[str]:
    return {op.node for op in history.operations if op.node} - {ANY_NODE}
