"""The report's two kinds of timeline, as SVG.

`draw_timeline` shows the operations around one violation, which `select_window` chooses. `draw_tracks` shows the
self-reported state of the nodes over the whole run. Coordinates and their small offsets are pixels; y grows downwards.
"""

import bisect
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvjepsen import limits
from kvjepsen.records import Observation, Operation, answered, requested
from kvjepsen.report import markup, plots
from kvjepsen.report.markup import Html, join, tag
from kvjepsen.report.plots import PLOT_LEFT_X, PLOT_RIGHT_X, TimeAxis, svg_figure
from kvjepsen.report.results import Check, FindingRecord, Run
from kvstore.util.plurals import plural

# The operations to show for a finding: its witness, and the operations around it.

# A window extends beyond its witness, on each side, by this share of the witness's duration.
_MARGIN_SHARE: Final = 0.15
_MARGIN_NS_MIN: Final = 5_000_000
_SHORT_GAP_NS: Final = 1e5  # on a compressed axis, all shorter gaps are about equally wide


@dataclass(frozen=True)
class Window:
    """The part of a history that the report shows for one violation.

    `witness` has the operations that prove it, and `neighbours` nearby operations on the same keys. `hidden` counts the
    operations that did not fit. `observations` has the node states that belong to the proof.
    """

    witness: Sequence[Operation]
    neighbours: Sequence[Operation]
    observations: Sequence[Observation]
    hidden: int

    @property
    def operations(self) -> list[Operation]:
        """All operations to draw, in invocation order."""
        return sorted([*self.witness, *self.neighbours], key=lambda op: op.i)


def select_window(run: Run, finding: FindingRecord) -> Window:
    """Return the operations to show for one finding; empty if the history has none of them."""
    witness_lines = set(finding.ops)
    witness = [run.by_line[i] for i in sorted(witness_lines) if i in run.by_line]
    observations = [observation for observation in run.history.observations if observation.i in witness_lines]
    drawn_observations = observations[: limits.REPORT_WINDOW_OPS_MAX]
    if not witness:
        return Window(witness=[], neighbours=[], observations=drawn_observations, hidden=0)

    keys = {op.key for op in witness}
    from_ns, to_ns = _time_span(witness)
    neighbours = [
        op
        for op in run.history.operations
        if op.key in keys and op.i not in witness_lines and _overlaps(op, from_ns, to_ns)
    ]

    # The witness comes first. The room that it leaves goes to the neighbours that are nearest to it.
    drawn_witness = _first_and_last(witness, limits.REPORT_WINDOW_OPS_MAX)
    room = max(0, limits.REPORT_WINDOW_OPS_MAX - len(drawn_witness))
    anchors = sorted(i for op in drawn_witness for i in (op.i, op.answered))
    drawn_neighbours = sorted(neighbours, key=lambda op: _distance(op, anchors))[:room]

    hidden = len(witness) - len(drawn_witness) + len(neighbours) - len(drawn_neighbours)
    return Window(drawn_witness, drawn_neighbours, drawn_observations, hidden)


class CompressedTimeAxis:
    """A non-linear time axis: order and overlap are exact, but quiet periods are compressed.

    A witness may be a one-millisecond write and a read a minute later, which a linear scale would not show.
    """

    def __init__(self, moments: Iterable[int], left: float, right: float = PLOT_RIGHT_X) -> None:
        self._moments = sorted(set(moments))
        offsets = [0.0]
        for before, after in zip(self._moments, self._moments[1:], strict=False):
            # Two moments are one unit apart, and one more for each tenfold of the time between them.
            offsets.append(offsets[-1] + 1 + math.log10(1 + (after - before) / _SHORT_GAP_NS))

        total_units = offsets[-1] or 1.0  # a single moment spans none
        pixels_per_unit = (right - left) / total_units
        self._xs = [left + pixels_per_unit * offset for offset in offsets]

    def x(self, t_ns: int) -> float:
        """Return the x coordinate of a time, interpolating between the given moments and clamping at the edges."""
        index = bisect.bisect_left(self._moments, t_ns)
        if index == 0:
            return self._xs[0]
        if index == len(self._moments):
            return self._xs[-1]

        before = self._moments[index - 1]
        after = self._moments[index]
        share = (t_ns - before) / (after - before)
        return self._xs[index - 1] + share * (self._xs[index] - self._xs[index - 1])

    def ticks(self, apart: float) -> list[int]:
        """Return moments to label, at least `apart` pixels from each other."""
        ticks: list[int] = []
        for moment, x in zip(self._moments, self._xs, strict=True):
            if not ticks or x - self.x(ticks[-1]) >= apart:
                ticks.append(moment)
        return ticks


def operation_times(operations: Iterable[Operation]) -> list[int]:
    """Return the invocation and response times of the operations."""
    return [ns for op in operations for ns in (op.t_ns, op.answered_ns) if ns is not None]


def _time_span(operations: Iterable[Operation]) -> tuple[int, int]:
    all_moments = operation_times(operations) or [0]
    from_ns = min(all_moments)
    to_ns = max(all_moments)
    margin = max(_MARGIN_NS_MIN, int(_MARGIN_SHARE * (to_ns - from_ns)))
    return from_ns - margin, to_ns + margin


def _overlaps(op: Operation, from_ns: int, to_ns: int) -> bool:
    began = op.t_ns or 0
    ended = began if op.answered_ns is None else op.answered_ns
    return began <= to_ns and ended >= from_ns


def _distance(op: Operation, anchors: Sequence[int]) -> int:
    """Return the number of events between the operation's invocation and the nearest event of the witness."""
    index = bisect.bisect_left(anchors, op.i)
    adjacent = anchors[max(0, index - 1) : index + 1]
    return min(abs(op.i - anchor) for anchor in adjacent)


def _first_and_last(operations: Sequence[Operation], most: int) -> list[Operation]:
    """Return at most `most` operations: the first and the last ones, which matter most in a witness."""
    if len(operations) <= most:
        return list(operations)
    return [*operations[: most // 2], *operations[len(operations) - most // 2 :]]


# The timeline of a finding: a group per key, a lane per client, and a bar per operation.
#
# The witness is highlighted, the surrounding operations are pale, and faults are shaded behind. A table below lists the
# witness's operations too.

_TIMELINE_LEFT_X: Final = 96.0
_ROW_HEIGHT: Final = 20.0
_OPERATION_BAR_HEIGHT: Final = 9.0
_CHAR_WIDTH: Final = 6.3
_BAR_WIDTH_MIN: Final = 3.0
_LANES_TOP: Final = 8.0
_KEY_HEADING_HEIGHT: Final = 22
_LANE_GAP: Final = 3
_LANE_PADDING: Final = 2
_LANE_NAME_BASELINE: Final = 14
_LABEL_GAP: Final = 6
_AXIS_HEIGHT: Final = 30
_AXIS_PADDING_NS: Final = 1_000_000


class BarLayout(NamedTuple):
    """The x coordinates of an operation's bar, and of the space that it occupies together with its label."""

    op: Operation
    bar_left: float
    bar_right: float
    label: str
    label_on_left: bool
    occupied_left: float
    occupied_right: float


def draw_timeline(run: Run, check: Check, finding: FindingRecord, number: int) -> Html:
    """Render one finding: its description, timeline and table."""
    window = select_window(run, finding)
    parts = [
        tag("h3", f"{number}. {finding.problem}"),
        markup.paragraph(f"{check.name}: {finding.kind}", f", {markup.key_name(finding.key)}" if finding.key else None),
    ]
    if window.operations:
        parts += [_draw_window(run, window), _caption(window), _witness_table(run, window.witness)]
    if window.observations:
        parts.append(_observations(run, window))
    if not window.operations and not window.observations:
        parts.append(markup.note("No single operation in the history is a witness."))
    return tag("section", *parts, class_="finding", id=f"finding-{number}")


def _draw_window(run: Run, window: Window) -> Html:
    all_moments = operation_times(window.operations)
    first_ns = min(all_moments)
    last_ns = max(all_moments)
    # Leave room at both ends: an operation with unknown outcome extends past the last response.
    edges = [first_ns - _AXIS_PADDING_NS, last_ns + _AXIS_PADDING_NS]
    scale = CompressedTimeAxis([*all_moments, *edges], _TIMELINE_LEFT_X)
    faults = [fault for fault in run.results.faults if fault.from_ns <= last_ns and run.end_of(fault) >= first_ns]
    strip, y = plots.draw_fault_strip(run, scale.x, _LANES_TOP, faults)

    witness = {op.i for op in window.witness}
    shapes: list[Html] = []
    for key in dict.fromkeys(op.key for op in window.operations):
        y += _KEY_HEADING_HEIGHT
        shapes.append(tag("text", markup.key_name(key), x=4.0, y=y - 4, class_="label strong"))
        key_ops = [op for op in window.operations if op.key == key]
        for client in _clients(key_ops, witness):
            client_ops = [op for op in key_ops if op.session == client]
            lane, y = _client_lane(client, client_ops, scale, y + _LANE_GAP, witness)
            shapes.append(lane)

    first_key = markup.key_name(window.witness[0].key) if window.witness else ""
    return svg_figure(
        f"Operations on {first_key} by client over time",
        y + _AXIS_HEIGHT,
        plots.shade_faults(run, scale.x, _LANES_TOP, y) if faults else None,
        _time_axis_ticks(run, scale, y),
        strip,
        *shapes,
    )


def _clients(operations: Iterable[Operation], witness: set[int]) -> list[int | str]:
    """Return the clients in order of their first operation, those in the witness first."""
    ordered = sorted(operations, key=lambda op: (op.i not in witness, op.i))
    return list(dict.fromkeys(op.session for op in ordered))


def _client_lane(
    client: int | str, operations: Sequence[Operation], scale: CompressedTimeAxis, top: float, witness: set[int]
) -> tuple[Html, float]:
    """Draw one client's operations, with extra rows where labels would overlap. Return the markup and its bottom y."""
    line = tag("path", d=Html(f"M4 {top:.1f}H{PLOT_RIGHT_X:.0f}"), class_="grid")
    name = tag("text", _client_name(client), x=_TIMELINE_LEFT_X - 10, y=top + _LANE_NAME_BASELINE, class_="label end")
    shapes = [line, name]

    row_ends: list[float] = []  # the x up to which each row is occupied
    for op in operations:
        layout = _lay_out_bar(op, scale)
        row = _occupy_row(row_ends, layout)
        shapes.append(_operation_bar(layout, top + _LANE_PADDING + row * _ROW_HEIGHT, in_witness=op.i in witness))
    return join(*shapes), top + 2 * _LANE_PADDING + _ROW_HEIGHT * len(row_ends)


def _occupy_row(row_ends: list[float], layout: BarLayout) -> int:
    """Put a bar into the first row that has room for it, or into a new one. Return the index of that row."""
    for row, row_end in enumerate(row_ends):
        if row_end + _LABEL_GAP <= layout.occupied_left:
            row_ends[row] = layout.occupied_right
            return row

    row_ends.append(layout.occupied_right)
    return len(row_ends) - 1


def _lay_out_bar(op: Operation, scale: CompressedTimeAxis) -> BarLayout:
    left = scale.x(op.t_ns or 0)
    right = PLOT_RIGHT_X if op.answered_ns is None else max(left + _BAR_WIDTH_MIN, scale.x(op.answered_ns))
    node = f", {op.node}" if op.node else ""
    label = f"{requested(op, markup.short_value)}: {answered(op, markup.short_value)}{node}"
    label_width = _CHAR_WIDTH * len(label) + _LABEL_GAP

    label_on_left = right + label_width > PLOT_RIGHT_X
    occupied_left = left - label_width if label_on_left else left
    occupied_right = right if label_on_left else right + label_width
    if op.outcome == "info":
        occupied_right = PLOT_RIGHT_X  # its dashed line extends to the edge
    return BarLayout(op, left, right, label, label_on_left, occupied_left, occupied_right)


def _operation_bar(layout: BarLayout, y: float, *, in_witness: bool) -> Html:
    op = layout.op
    middle = y + _ROW_HEIGHT / 2
    tail = None
    if op.outcome == "info":
        # It may take effect at any later time, so its line extends to the right edge.
        line = Html(f"M{layout.bar_right:.1f} {middle:.1f}H{PLOT_RIGHT_X:.0f}")
        tail = tag("path", d=line, class_="tail info")

    label_x = layout.bar_left - 4 if layout.label_on_left else layout.bar_right + 4
    return tag(
        "g",
        tag("title", f"operation {op.i}: {layout.label}, level {op.level or 'unknown'}"),
        tail,
        tag(
            "rect",
            x=layout.bar_left,
            y=middle - _OPERATION_BAR_HEIGHT / 2,
            width=layout.bar_right - layout.bar_left,
            height=_OPERATION_BAR_HEIGHT,
            rx=2.0,
            class_=f"bar {op.outcome}",
        ),
        tag("text", layout.label, x=label_x, y=middle + 4, class_=f"label {'end' if layout.label_on_left else ''}"),
        class_="op named" if in_witness else "op around",
    )


def _time_axis_ticks(run: Run, scale: CompressedTimeAxis, bottom: float) -> Html:
    shapes = []
    for moment in scale.ticks(apart=78):
        x = scale.x(moment)
        shapes.append(tag("path", d=Html(f"M{x:.1f} {_LANES_TOP:.1f}V{bottom:.1f}"), class_="grid"))
        alignment = "middle" if x < PLOT_RIGHT_X - 30 else "end"
        shapes.append(tag("text", _precise_time(run, moment), x=x, y=bottom + 15, class_=f"tick {alignment}"))
    return join(*shapes)


def _caption(window: Window) -> Html:
    hidden = f" Not drawn: {plural(window.hidden, 'more operation')} on it in this time." if window.hidden else ""
    return markup.note(
        "Strong: the operations of the witness. Pale: others on the same key around them.", hidden,
        " Left to right is time, from request to response: order and overlap are exact, quiet stretches are shortened, "
        "the seconds below are those of the run. A dashed line: the outcome is unknown.",
    )  # fmt: skip


def _witness_table(run: Run, witness: Sequence[Operation]) -> Html:
    head = ["operation", "client", "node", "level", "sent at", "answered at", "request", "response"]
    rows = [
        [
            str(op.i), _client_name(op.session), op.node or "-", op.level or "-", _precise_time(run, op.t_ns),
            _precise_time(run, op.answered_ns), requested(op, markup.cell_value), answered(op, markup.cell_value),
        ]
        for op in witness
    ]  # fmt: skip
    return markup.table(head, rows)


def _observations(run: Run, window: Window) -> Html:
    rows = []
    for observation in window.observations:
        state = ", ".join(f"{name} {value}" for name, value in observation.view.items())
        rows.append([str(observation.i), observation.node, _precise_time(run, observation.t_ns), state])
    return markup.table(["line", "node", "at", "reported state"], rows)


def _client_name(client: int | str) -> str:
    return markup.short_value(client if isinstance(client, str) else f"process {client}")[:16]


def _precise_time(run: Run, moment: int | None) -> str:
    return "never" if moment is None else f"{(moment - run.start_ns) / 1e9:.4f} s"


# The nodes' self-reported state over the run: the leader, the term, and which nodes responded.
#
# A node's status is recorded only when it changes, so each observation holds until the node's next one. The faults that
# hit a node are drawn below it.

STATES: Final = {
    "leader": "leader",
    "follower": "follower",
    "candidate": "candidate or learner",
    "down": "no answer",
}
_NO_STATE: Final = ""  # leaves a gap in its lane

_MARGIN_TOP: Final = 10.0
_LANE_HEIGHT: Final = 24.0
_BAR_HEIGHT: Final = 12.0
_TRACK_CHAR_WIDTH: Final = 6.6
_TRACK_WIDTH_MIN: Final = 0.5


class Segment(NamedTuple):
    """An interval of the timeline during which a state, such as a node's role, did not change."""

    from_ns: int
    to_ns: int
    state: str


def draw_tracks(run: Run) -> Html:
    """Render the timeline of the cluster, with one lane for the leader, one for the term, and one for each node."""
    observations = run.history.observations
    if not observations:
        return markup.note("The nodes were not observed in this run.")

    axis = TimeAxis.for_run(run)
    by_node = _segments_by_node(run, observations)
    shapes = [
        _labelled_lane("leader", _leader_segments(run, observations), axis, _MARGIN_TOP, "leading"),
        _labelled_lane("term", _term_segments(run, observations), axis, _MARGIN_TOP + _LANE_HEIGHT, "term"),
    ]
    top = _MARGIN_TOP + 2 * _LANE_HEIGHT + 6
    for node, segments in by_node.items():
        shapes += [_node_lane(node, segments, axis, top), _fault_markers(run, node, axis, top)]
        top += _LANE_HEIGHT

    svg = svg_figure(
        "Leader, term and state of each node over time",
        top + 44,
        plots.shade_faults(run, axis.x, _MARGIN_TOP, top),
        axis.draw(_MARGIN_TOP, top),
        *shapes,
        plots.draw_phases(run, axis.x, top + 22),
        timed=axis,
    )

    legend = [tag("span", _legend_swatch(state), text) for state, text in STATES.items()]
    fault_legend = tag("span", _legend_swatch("aimed"), "a fault aimed at this node")
    return join(svg, tag("p", *legend, fault_legend, class_="legend"))


def _segments_by_node(run: Run, observations: Iterable[Observation]) -> dict[str, list[Segment]]:
    """Return each node's state segments, starting with the nodes that results.json lists."""
    observed: dict[str, list[Observation]] = {node: [] for node in run.results.nodes}
    for observation in observations:
        if "role" in observation.view and observation.t_ns is not None:
            observed.setdefault(observation.node, []).append(observation)
    nodes = list(observed)[: limits.REPORT_NODES_MAX]
    return {node: _state_segments(observed[node], run.end_ns) for node in nodes}


def _state_segments(observed: Sequence[Observation], end_ns: int) -> list[Segment]:
    changes = [(observation.t_ns or 0, _state_of_role(observation.view["role"])) for observation in observed]
    return _to_segments(changes, end_ns)


def _state_of_role(role: object) -> str:
    if role is None:
        return "down"
    return str(role) if role in ("leader", "follower") else "candidate"


def _leader_segments(run: Run, observations: Iterable[Observation]) -> list[Segment]:
    """Return the leader over time: the node with the highest term among those that report being leader."""
    leading: dict[str, int] = {}  # the term of each node that reports being leader
    changes: list[tuple[int, str]] = []
    for observation in observations:
        view = observation.view
        term = view.get("term")
        reports_role = view.get("role", "") != ""  # a node that is down reports the role None
        if view.get("role") == "leader" and isinstance(term, int):
            leading[observation.node] = term
        elif reports_role:
            leading.pop(observation.node, None)

        leader = max(leading, key=lambda node: leading[node], default=_NO_STATE)
        changes.append((observation.t_ns or 0, leader))
    return _to_segments(changes, run.end_ns)


def _term_segments(run: Run, observations: Iterable[Observation]) -> list[Segment]:
    """Return the highest term that any node has reported, as intervals over time."""
    highest = 0
    changes = []
    for observation in observations:
        term = observation.view.get("term")
        if isinstance(term, int):
            highest = max(highest, term)
            changes.append((observation.t_ns or 0, str(highest)))
    return _to_segments(changes, run.end_ns)


def _to_segments(changes: Sequence[tuple[int, str]], end_ns: int) -> list[Segment]:
    """Convert (time, state) changes to intervals. Repeated states are merged, and intervals without a state omitted."""
    segments: list[Segment] = []
    for t_ns, state in changes:
        if segments and segments[-1].state == state:
            continue
        if segments:
            segments[-1] = segments[-1]._replace(to_ns=t_ns)
        segments.append(Segment(t_ns, end_ns, state))
    return [segment for segment in segments if segment.state != _NO_STATE]


def _labelled_lane(name: str, segments: Sequence[Segment], axis: TimeAxis, top: float, class_: str) -> Html:
    """Draw a lane of segments, each labelled with its state if the label fits."""
    shapes = [_lane_name(name, top)]
    drawn_until = PLOT_LEFT_X - 1
    for segment in segments:
        left = axis.x(segment.from_ns)
        right = axis.x(segment.to_ns)
        if right - drawn_until < _TRACK_WIDTH_MIN:
            continue  # too narrow to see, and thousands of these would bloat the page
        drawn_until = right

        shapes.append(
            tag(
                "g",
                tag("title", f"{name} {segment.state}, {markup.format_seconds(segment.from_ns - axis.start_ns)}"),
                tag(
                    "rect",
                    x=left,
                    y=top,
                    width=max(_TRACK_WIDTH_MIN, right - left - 1),
                    height=_BAR_HEIGHT + 3,
                    class_=class_,
                ),
                _label_if_fits(segment.state, left, right, top + 11),
            )
        )
    return join(*shapes)


def _label_if_fits(text: str, left: float, right: float, y: float) -> Html | None:
    if right - left < _TRACK_CHAR_WIDTH * len(text) + 4:
        return None
    return tag("text", text, x=(left + right) / 2, y=y, class_="label inside")


def _node_lane(node: str, segments: Sequence[Segment], axis: TimeAxis, top: float) -> Html:
    """Draw one node's lane. One SVG path per state keeps the page small, however often the state changes."""
    y = top + _BAR_HEIGHT / 2
    paths: dict[str, list[str]] = defaultdict(list)
    drawn_until: dict[str, float] = {}
    for segment in segments:
        left = axis.x(segment.from_ns)
        right = axis.x(segment.to_ns)
        if right - drawn_until.get(segment.state, 0.0) < _TRACK_WIDTH_MIN:
            continue  # too narrow to see
        drawn_until[segment.state] = right
        paths[segment.state].append(f"M{left:.1f} {y:.1f}H{max(right, left + _TRACK_WIDTH_MIN):.1f}")

    lanes = [tag("path", d=Html("".join(paths[state])), class_=f"state {state}") for state in STATES if state in paths]
    return join(_lane_name(node, top), *lanes)


def _fault_markers(run: Run, node: str, axis: TimeAxis, top: float) -> Html:
    y = top + _BAR_HEIGHT + 2.5
    faults = [fault for fault in run.results.faults if node in fault.nodes]
    shapes = []
    for fault in faults[: limits.REPORT_ROWS_MAX]:
        left = axis.x(fault.from_ns)
        right = max(left + 2, axis.x(run.end_of(fault)))  # even the shortest fault is visible
        line = Html(f"M{left:.1f} {y:.1f}H{right:.1f}")
        shapes.append(tag("path", tag("title", fault.title or fault.fault), d=line, class_="state aimed"))
    return join(*shapes)


def _lane_name(name: str, top: float) -> Html:
    return tag("text", markup.short_value(name)[:10], x=PLOT_LEFT_X - 8, y=top + 11, class_="label end")


def _legend_swatch(state: str) -> Html:
    line = tag("path", d=Html("M1 8H15"), class_=f"state {state}")
    return tag("svg", line, viewBox="0 0 16 16", class_="key", aria_hidden="true")
