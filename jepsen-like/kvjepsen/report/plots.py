"""Plots of latency and throughput over a run, with the faults shaded in the background.

They are SVG. Coordinates and their small offsets are pixels; y grows downwards.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from kvjepsen import limits
from kvjepsen.records import FINAL, Operation, Outcome
from kvjepsen.report import markup
from kvjepsen.report.markup import Html, join, tag
from kvjepsen.report.results import FaultRecord, Run
from kvstore.util.plurals import plural

# The axes: time runs from left to right, the same in all plots, and values from bottom to top.

WIDTH: Final = 1080.0
PLOT_LEFT_X: Final = 64.0
PLOT_RIGHT_X: Final = 1068.0
_PHASES_OFFSET: Final = 22  # from the bottom of a plot to the ruler of phases, which is below the time labels
_FOOTER_HEIGHT: Final = 44  # for the time labels and that ruler
_TICKS_MAX: Final = 12
_TIME_AXIS_STEPS_S: Final = (
    0.1,
    0.2,
    0.5,
    1,
    2,
    5,
    10,
    20,
    30,
    60,
    120,
    300,
    600,
    1_200,
    1_800,
    3_600,
    7_200,
    14_400,
    28_800,
)


class TimeAxis(NamedTuple):
    """Maps nanoseconds on the run's clock to pixels. Times out of range are clamped to the edge."""

    start_ns: int
    end_ns: int

    @classmethod
    def for_run(cls, run: Run) -> TimeAxis:
        """Return an axis that spans the whole run."""
        return cls(run.start_ns, run.end_ns)

    def x(self, t_ns: int) -> float:
        """Return the x coordinate of a time."""
        share = (t_ns - self.start_ns) / (self.end_ns - self.start_ns)
        return PLOT_LEFT_X + min(1.0, max(0.0, share)) * (PLOT_RIGHT_X - PLOT_LEFT_X)

    def draw(self, top: float, bottom: float) -> Html:
        """Draw grid lines from `top` to `bottom`, with time labels below."""
        whole_s = (self.end_ns - self.start_ns) / 1e9
        fitting_steps = [step for step in _TIME_AXIS_STEPS_S if whole_s / step <= _TICKS_MAX]
        step = min(fitting_steps, default=whole_s / _TICKS_MAX)

        shapes = []
        for count in range(int(whole_s / step) + 1):
            x = self.x(self.start_ns + round(count * step * 1e9))
            shapes.append(tag("path", d=Html(f"M{x:.1f} {top:.1f}V{bottom:.1f}"), class_="grid"))
            shapes.append(tag("text", _time_label(count * step, step), x=x, y=bottom + 15, class_="tick middle"))
        return join(*shapes)


class ValueAxis(NamedTuple):
    """Maps values to pixels, `low` at `bottom` and `high` at `top`, linearly or logarithmically."""

    low: float
    high: float
    top: float
    bottom: float
    logarithmic: bool = False

    def y(self, value: float) -> float:
        """Return the y coordinate of a value, clamped to the edge."""
        if self.logarithmic:
            log_low = math.log10(self.low)
            share = (math.log10(max(value, self.low)) - log_low) / (math.log10(self.high) - log_low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return self.bottom - min(1.0, max(0.0, share)) * (self.bottom - self.top)

    def draw(self, ticks: list[tuple[float, str]]) -> Html:
        """Draw a grid line and a label for each tick."""
        shapes = []
        for value, label in ticks:
            y = self.y(value)
            shapes.append(tag("path", d=Html(f"M{PLOT_LEFT_X:.0f} {y:.1f}H{PLOT_RIGHT_X:.0f}"), class_="grid"))
            shapes.append(tag("text", label, x=PLOT_LEFT_X - 8, y=y + 4, class_="tick end"))
        return join(*shapes)


def round_up(value: float) -> float:
    """Round up to 1, 2, 5, 10, 20, 50 and so on, so that a scale ends on a round number."""
    if value <= 1:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    tolerance = 1.000001  # so that a rounding error does not push a round value to the next step
    return next(step * power for step in (1, 2, 5, 10) if value <= step * power * tolerance)


def svg_figure(name: str, height: float, *drawn: Html | None, timed: TimeAxis | None = None) -> Html:
    """Render a full-width SVG. With `timed`, the page shows the time under the cursor."""
    svg = tag(
        "svg",
        *drawn,
        viewBox=f"0 0 {WIDTH:.0f} {height:.0f}",
        role="img",
        aria_label=name,
        data_seconds=None if timed is None else f"{(timed.end_ns - timed.start_ns) / 1e9:.3f}",
        data_left=None if timed is None else PLOT_LEFT_X,
        data_right=None if timed is None else PLOT_RIGHT_X,
    )
    return tag("div", svg, class_="picture")


def _time_label(at_s: float, step: float) -> str:
    if step >= 60:
        return f"{at_s / 60:.0f} min"
    return f"{at_s:.1f} s" if step < 1 else f"{at_s:.0f} s"


# Faults in the plots: shaded in the background, and named in a strip above the first plot.

_LANES_MAX: Final = 6
LANE_HEIGHT: Final = 18.0
_CHAR_WIDTH: Final = 6.4
_BAR_WIDTH_MIN: Final = 2.0
_LABEL_GAP: Final = 4


def shade_faults(run: Run, x: Callable[[int], float], top: float, bottom: float) -> Html:
    """Shade the times when a fault was active. Overlapping faults are merged, so the shade is uniform."""
    path = []
    for left, right in _merge_extents(_fault_x_range(run, fault, x) for fault in run.results.faults):
        path.append(f"M{left:.1f} {top:.1f}H{right:.1f}V{bottom:.1f}H{left:.1f}Z")
    return tag("path", d=Html("".join(path)), class_="shade")


def draw_fault_strip(
    run: Run, x: Callable[[int], float], top: float, faults: Iterable[FaultRecord]
) -> tuple[Html, float]:
    """Draw a labelled bar for each fault, stacking those that overlap. Return the markup and its bottom y."""
    lane_ends: list[float] = []  # the x up to which each lane is occupied
    shapes: list[Html] = []
    hidden = 0
    for fault in sorted(faults, key=lambda fault: fault.from_ns):
        left, right = _fault_x_range(run, fault, x)
        label = _fault_label(fault)
        placement, occupied_left, occupied_right = _place_label(label, left, right)

        free_lanes = [lane for lane, lane_end in enumerate(lane_ends) if lane_end + _LABEL_GAP <= occupied_left]
        lane = free_lanes[0] if free_lanes else len(lane_ends)
        if lane >= _LANES_MAX or len(shapes) >= limits.REPORT_ROWS_MAX:
            hidden += 1
            continue
        if lane < len(lane_ends):
            lane_ends[lane] = occupied_right
        else:
            lane_ends.append(occupied_right)
        shapes.append(_fault_bar(fault, label, (left, right), top + lane * LANE_HEIGHT, placement))

    bottom = top + LANE_HEIGHT * len(lane_ends)
    if hidden:
        text = f"and {plural(hidden, 'fault')} more; see the table of faults"
        shapes.append(tag("text", text, x=PLOT_RIGHT_X, y=bottom + 12, class_="label end quiet"))
        bottom += LANE_HEIGHT
    return join(*shapes), bottom


def _place_label(label: str, left: float, right: float) -> tuple[str, float, float]:
    """Put a label inside its bar, else behind it, else before it. Also return the x range that both occupy."""
    label_width = _CHAR_WIDTH * len(label) + 2 * _LABEL_GAP
    if right - left >= label_width:
        return "inside", left, right
    if right + label_width < PLOT_RIGHT_X:
        return "behind", left, right + label_width
    return "before", left - label_width, right


def draw_phases(run: Run, x: Callable[[int], float], top: float) -> Html:
    """Draw the phases of the run as a labelled ruler."""
    shapes = []
    for phase in run.results.phases[: limits.REPORT_ROWS_MAX]:
        left = x(phase.from_ns)
        right = x(run.end_of(phase))
        line = Html(f"M{left + 1:.1f} {top + 4:.1f}v-4H{right - 1:.1f}v4")
        shapes.append(tag("path", d=line, class_="bracket"))
        if right - left > _CHAR_WIDTH * len(phase.name):
            shapes.append(tag("text", phase.name, x=(left + right) / 2, y=top + 14, class_="label middle quiet"))
    return join(*shapes)


def _fault_x_range(run: Run, fault: FaultRecord, x: Callable[[int], float]) -> tuple[float, float]:
    left = x(fault.from_ns)
    return left, max(left + _BAR_WIDTH_MIN, x(run.end_of(fault)))


def _merge_extents(extents: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Merge the ranges (left, right) that overlap, or are at most half a pixel apart."""
    lefts: list[float] = []
    rights: list[float] = []
    for left, right in sorted(extents):
        if rights and left <= rights[-1] + 0.5:
            rights[-1] = max(right, rights[-1])
        else:
            lefts.append(left)
            rights.append(right)
    return list(zip(lefts, rights, strict=True))


def _fault_label(fault: FaultRecord) -> str:
    return f"{markup.short_value(fault.fault)} {markup.short_value(', '.join(fault.nodes))}".strip()


def _fault_bar(fault: FaultRecord, label: str, extent: tuple[float, float], y: float, placement: str) -> Html:
    left, right = extent
    effects = "; ".join(fault.effects) or "no observed effect"
    label_x = {"inside": (left + right) / 2, "behind": right + _LABEL_GAP, "before": left - _LABEL_GAP}[placement]
    return tag(
        "g",
        tag("title", f"{fault.title or fault.fault} {', '.join(fault.nodes)}: {effects}"),
        tag("rect", x=left, y=y + 1, width=right - left, height=14.0, rx=2.0, class_="fault"),
        tag("text", label, x=label_x, y=y + 12, class_=f"label {placement}"),
    )


# The latency plot: one mark per operation over time, with colour and shape by outcome.

OUTCOMES: Final[dict[Outcome, str]] = {
    "ok": "answered: it took effect",
    "fail": "refused: it did not take effect",
    "info": "unknown: it may have taken effect, or may still",
}

_LATENCY_TOP: Final = 8.0
_PLOT_HEIGHT: Final = 250.0
_LATENCY_AXIS_TICKS_MS: Final = (0.01, 0.1, 1.0, 10.0, 100.0, 1_000.0, 10_000.0, 100_000.0)
# A dot, a cross and a triangle.
_OUTCOME_MARK_PATHS: Final[dict[Outcome, str]] = {"ok": "h0", "fail": "m-3 -3l6 6m-6 0l6 -6", "info": "m0 -4l4 7h-8z"}
# Marks nearer to each other than this look like one.
_MERGE_DISTANCE: Final = 1.5


class Point(NamedTuple):
    """The position of an operation in the plot."""

    x: float
    y: float


def draw_latency(run: Run) -> Html:
    """Render the latency scatter plot, with labelled bars for the faults above it."""
    latencies = [(op, latency_ms(op)) for op in run.history.operations if has_latency(op)]
    answered = [(op, latency) for op, latency in latencies if latency is not None]
    if not answered:
        return markup.note("No operation was answered, so there is no latency to draw.")

    axis = TimeAxis.for_run(run)
    fault_strip, top = draw_fault_strip(run, axis.x, _LATENCY_TOP, run.results.faults)
    top += 8
    scale = _latency_axis([latency for _, latency in answered], top)

    marks: dict[Outcome, list[Point]] = {outcome: [] for outcome in OUTCOMES}
    for op, latency in answered:
        marks[op.outcome].append(Point(axis.x(op.t_ns or 0), scale.y(latency)))
    sampled_marks, mark_count = _downsample(marks)

    ticks = [(ms, markup.format_milliseconds(ms)) for ms in _LATENCY_AXIS_TICKS_MS if scale.low <= ms <= scale.high]
    svg = svg_figure(
        "Latency of each operation over time, logarithmic",
        scale.bottom + _FOOTER_HEIGHT,
        shade_faults(run, axis.x, _LATENCY_TOP, scale.bottom),
        fault_strip,
        scale.draw(ticks),
        axis.draw(top, scale.bottom),
        *(_outcome_marks(outcome, points) for outcome, points in sampled_marks.items()),
        draw_phases(run, axis.x, scale.bottom + _PHASES_OFFSET),
        timed=axis,
    )

    unanswered = len(latencies) - len(answered)
    final_reads = sum(op.client == FINAL for op, _ in answered)
    return join(svg, legend(), _latency_caption(mark_count, len(answered), final_reads, unanswered))


def has_latency(op: Operation) -> bool:
    """Whether the client waited for `op` to end. A watch lasts until its client closes it."""
    return op.f != "watch"


def latency_ms(op: Operation) -> float | None:
    """Return the time from request to response, or None if there was no response."""
    if op.t_ns is None or op.answered_ns is None:
        return None
    return (op.answered_ns - op.t_ns) / 1e6


def legend() -> Html:
    """Render the legend. Outcomes differ in shape as well as colour, for colour-blind readers."""
    return tag("p", *(_legend_entry(outcome, meaning) for outcome, meaning in OUTCOMES.items()), class_="legend")


def _legend_entry(outcome: Outcome, meaning: str) -> Html:
    mark = tag("path", d=Html(f"M8 8{_OUTCOME_MARK_PATHS[outcome]}"), class_=f"mark {outcome}")
    return tag("span", tag("svg", mark, viewBox="0 0 16 16", class_="key", aria_hidden="true"), meaning)


def _latency_axis(latencies: Sequence[float], top: float) -> ValueAxis:
    """Return a logarithmic axis between the two ticks that enclose `latencies`. It spans at least a factor of ten."""
    ticks = _LATENCY_AXIS_TICKS_MS
    low = max((ms for ms in ticks if ms <= min(latencies)), default=ticks[0])
    high = min((ms for ms in ticks if ms >= max(latencies)), default=ticks[-1])
    return ValueAxis(low, max(high, 10 * low), top, top + _PLOT_HEIGHT, logarithmic=True)


def _downsample(marks: dict[Outcome, list[Point]]) -> tuple[dict[Outcome, list[Point]], int]:
    """Reduce the marks to at most REPORT_POINTS_MAX, and return them with their number.

    Overlapping marks are merged. If that is not enough, only every n-th is kept, and rare outcomes are thinned last.
    """
    sampled: dict[Outcome, list[Point]] = {}
    room = limits.REPORT_POINTS_MAX
    distinct = {outcome: _merge_overlapping(points) for outcome, points in marks.items()}
    rarest_first = sorted(distinct, key=lambda outcome: len(distinct[outcome]))
    for outcome in rarest_first:
        points = distinct[outcome]
        outcomes_left = len(distinct) - len(sampled)
        fair_share = max(1, room // outcomes_left)
        step = max(1, math.ceil(len(points) / fair_share))
        sampled[outcome] = points[::step]
        room -= len(sampled[outcome])

    # Frequent outcomes are drawn first, so that they do not cover the rare ones.
    in_drawing_order = {outcome: sampled[outcome] for outcome in OUTCOMES}
    return in_drawing_order, sum(len(points) for points in sampled.values())


def _merge_overlapping(points: Iterable[Point]) -> list[Point]:
    """Keep one point in each square whose side is `_MERGE_DISTANCE`."""
    cells = {(round(point.x / _MERGE_DISTANCE), round(point.y / _MERGE_DISTANCE)): point for point in points}
    return list(cells.values())


def _outcome_marks(outcome: Outcome, points: Sequence[Point]) -> Html:
    shape = _OUTCOME_MARK_PATHS[outcome]
    return tag("path", d=Html("".join(f"M{x:.1f} {y:.1f}{shape}" for x, y in points)), class_=f"mark {outcome}")


def _latency_caption(shown: int, answered: int, final_reads: int, unanswered: int) -> Html:
    operations_text = plural(answered, "answered operation")
    if final_reads:
        operations_text += f" ({final_reads:,} of them final reads)"

    if shown == answered:
        drawn_text = f"All {operations_text} are drawn."
    else:
        drawn_text = (
            f"{shown:,} marks stand for {operations_text}: those that would cover each other are one, and of the most "
            "frequent outcomes only every n-th is drawn where too many are left. The next picture has the true shares."
        )

    unanswered_text = ""
    if unanswered:
        unanswered_text = f" {plural(unanswered, 'operation')} got no answer at all and cannot be drawn."
    return markup.note(drawn_text, unanswered_text, " Grey: at least one fault was active.")


# The throughput plot: responses per second, stacked by outcome.

_THROUGHPUT_TOP: Final = 10.0
_THROUGHPUT_BOTTOM: Final = 170.0


def draw_throughput(run: Run) -> Html:
    """Render the throughput plot, with the faults shaded behind it."""
    axis = TimeAxis.for_run(run)
    width_s = _bucket_s((axis.end_ns - axis.start_ns) / 1e9)
    buckets = _count_per_bucket(run, axis, width_s)
    rates = {outcome: [number / width_s for number in buckets[outcome]] for outcome in OUTCOMES}
    totals = [sum(column) for column in zip(*rates.values(), strict=True)]

    high = round_up(max(totals, default=0))
    scale = ValueAxis(0, high, _THROUGHPUT_TOP, _THROUGHPUT_BOTTOM)
    layers = []
    below = [0.0] * len(totals)
    for outcome, rate in rates.items():
        above = [low + height for low, height in zip(below, rate, strict=True)]
        layers.append(_stacked_area(axis, scale, width_s, below, above, outcome))
        below = above

    svg = svg_figure(
        "Operations answered in each second, stacked by outcome",
        _THROUGHPUT_BOTTOM + _FOOTER_HEIGHT,
        shade_faults(run, axis.x, _THROUGHPUT_TOP, _THROUGHPUT_BOTTOM),
        scale.draw([(share * high, f"{share * high:,.6g}/s") for share in (0, 0.5, 1)]),
        axis.draw(_THROUGHPUT_TOP, _THROUGHPUT_BOTTOM),
        *layers,
        draw_phases(run, axis.x, _THROUGHPUT_BOTTOM + _PHASES_OFFSET),
        timed=axis,
    )
    mean = "" if width_s == 1 else f" Each step is the mean of {width_s} s."
    return join(svg, markup.note(f"Counted at the time of the response, by outcome.{mean}"))


def _bucket_s(whole_s: float) -> int:
    """Return the fewest whole seconds per bucket with which the run fits into REPORT_BUCKETS_MAX buckets."""
    seconds_begun = int(whole_s + 1)
    return max(1, math.ceil(seconds_begun / limits.REPORT_BUCKETS_MAX))


def _count_per_bucket(run: Run, axis: TimeAxis, width_s: int) -> dict[Outcome, list[int]]:
    size = int((axis.end_ns - axis.start_ns) / 1e9 / width_s) + 1
    buckets: dict[Outcome, list[int]] = {outcome: [0] * size for outcome in OUTCOMES}
    for op in run.history.operations:
        if op.answered_ns is not None:
            bucket = int((op.answered_ns - axis.start_ns) / 1e9 / width_s)
            buckets[op.outcome][bucket] += 1
    return buckets


def _stacked_area(
    axis: TimeAxis, scale: ValueAxis, width_s: int, below: Sequence[float], above: Sequence[float], outcome: Outcome
) -> Html | None:
    if list(below) == list(above):
        return None  # no operation had this outcome

    # The outline runs along the top of the buckets from left to right, and back along their bottom.
    edges = [axis.x(axis.start_ns + round(bucket * width_s * 1e9)) for bucket in range(len(above) + 1)]
    buckets = list(zip(edges[:-1], edges[1:], below, above, strict=True))
    upper_edge = "".join(f"L{left:.1f} {scale.y(top):.1f}H{right:.1f}" for left, right, _, top in buckets)
    lower_edge = "".join(f"L{right:.1f} {scale.y(bottom):.1f}H{left:.1f}" for left, right, bottom, _ in buckets[::-1])
    return tag("path", d=Html(f"M{upper_edge.removeprefix('L')}{lower_edge}Z"), class_=f"area {outcome}")
