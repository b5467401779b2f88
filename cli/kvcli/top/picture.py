"""Draw a frame with rich."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from kvcli.display.progress import human_bytes
from kvcli.help.sizes import duration
from kvcli.top.frame import Frame, Node

if TYPE_CHECKING:
    from rich.console import Group
    from rich.table import Table

_NODES: Final = ("NODE", "ROLE", "LAG", "PENDING", "REQ/S", "5XX/S", "FSYNC", "CONNS", "WATCHES", "MEM", "DISK")
_LOADS: Final = ("PROTOCOL", "REQUESTS", "LEVEL", "OUTCOME", "PER S", "P50", "P99")
_TEXT_COLUMNS: Final = frozenset({"NODE", "ROLE", "PROTOCOL", "REQUESTS", "LEVEL", "OUTCOME"})
_LEFT_OUT_FIRST: Final = ("WATCHES", "CONNS", "PENDING", "DISK", "MEM", "FSYNC", "5XX/S", "P50", "LEVEL", "PROTOCOL")
_GAP: Final = 2
_STYLES: Final = {"leader": "bold green", "candidate": "yellow", "learner": "cyan"}


def picture(shown: Frame, width: int = 80) -> Group:
    """Draw a frame. Columns that do not fit into `width` are left out, so that no number is cut."""
    from rich.console import Group
    from rich.text import Text

    head = (
        f"leader {shown.leader or 'none'}   term {shown.term}   revision {shown.revision:,}   "
        f"commit index {shown.commit_index:,}   keys {_count(shown.keys)}"
    )
    parts: list[Any] = [Text(head, style="bold" if shown.leader else "bold red"), Text("")]
    parts += [_nodes(shown, width), Text("")]
    if shown.loads:
        parts.append(_loads(shown, width))
    else:
        parts.append(Text("no requests" if shown.seconds else "rates appear once a node has responded twice"))

    if shown.statuses:
        parts.append(
            Text("\nHTTP responses per second: " + ", ".join(f"{hz:g} x {code}" for code, hz in shown.statuses.items()))
        )
    for alarm in shown.alarms:
        parts.append(Text(f"alarm {alarm.get('code')} on {alarm.get('node')}: {alarm.get('detail')}", style="bold red"))
    if shown.silent:
        parts.append(Text(f"not responding: {', '.join(shown.silent)}", style="red"))
    return Group(*parts)


def _nodes(frame: Frame, width: int) -> Table:
    rows = [
        (
            node.name,
            _role(node),
            _count(node.lag),
            f"{node.pending:,}" if node.reachable else "-",
            _rate(node.requests_hz),
            _rate(node.errors_hz),
            _seconds(node.sync_p99_s),
            _count(node.connections),
            _count(node.watches),
            _bytes(node.memory_bytes),
            _bytes(node.disk_free_bytes),
        )
        for node in frame.nodes
    ]
    styles = [
        _STYLES.get(node.role, "") if node.reachable and node.ready is not False else "red" for node in frame.nodes
    ]
    return _table(_NODES, rows, styles, width)


def _role(node: Node) -> str:
    if not node.reachable:
        return "down"
    return "not ready" if node.ready is False else node.role


def _loads(frame: Frame, width: int) -> Table:
    rows = [
        (
            load.protocol,
            load.kind,
            load.level or "-",
            load.outcome or "-",
            _rate(load.hz),
            _seconds(load.p50_s),
            _seconds(load.p99_s),
        )
        for load in frame.loads
    ]
    return _table(_LOADS, rows, [""] * len(rows), width)


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]], styles: Sequence[str], width: int) -> Table:
    from rich.table import Table

    widths = {name: max(len(row[index]) for row in (columns, *rows)) + _GAP for index, name in enumerate(columns)}
    for name in _LEFT_OUT_FIRST:
        if sum(widths.values()) - _GAP > width:
            widths.pop(name, None)

    table = Table(box=None, pad_edge=False, padding=(0, _GAP, 0, 0), header_style="bold")
    for name in widths:
        table.add_column(name, justify="left" if name in _TEXT_COLUMNS else "right", no_wrap=True)
    for row, style in zip(rows, styles, strict=True):
        table.add_row(*(cell for name, cell in zip(columns, row, strict=True) if name in widths), style=style)
    return table


def _count(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _rate(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def _seconds(value: float | None) -> str:
    return "-" if value is None else duration(value)


def _bytes(value: int | None) -> str:
    return "-" if value is None else human_bytes(value).replace(" ", "").replace("iB", "")
