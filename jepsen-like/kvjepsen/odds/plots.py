"""SVG plots of availability against the probability that a node is down, for each layout and level. Does no I/O.

The exact formula is a solid line. The documented formula, which only covers majorities, is dashed, and the gap between
them is shaded. Points come from the trials: filled, with 95 % confidence intervals, for random ones, and hollow for a
weighted sum over all subsets.
"""

import math
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, Final

from kvjepsen.odds.cells import formulas
from kvjepsen.odds.plan import Layout
from kvjepsen.odds.tables import format_percent
from kvjepsen.report.markup import Html, coordinate, join, tag

WIDTH: Final = 300.0
HEIGHT: Final = 220.0
_MARGIN_LEFT = 34.0
_MARGIN_TOP = 10.0
_MARGIN_RIGHT = 8.0
_MARGIN_BOTTOM = 36.0
_CURVE_STEPS: Final = [step / 80 for step in range(81)]
_AXIS_TICKS: Final = (0.0, 0.25, 0.5, 0.75, 1.0)
_ERROR_BAR_CAP: Final = 3.0
_COLUMNS: Final = 3

# Shared by the standalone SVG and the page.
STYLE: Final = """
.exact { stroke: #1b4f8a; stroke-width: 1.6; fill: none; }
.documented { stroke: #c2571a; stroke-width: 1.6; stroke-dasharray: 5 3; fill: none; }
.gap { fill: #f7dfcd; } .interval { stroke: #2b2b2b; stroke-width: 1.2; fill: none; }
.grid { stroke: #e4e4e4; stroke-width: 1; } .point { fill: #2b2b2b; stroke: #fff; stroke-width: 0.8; }
svg text { font: 10px system-ui, sans-serif; fill: #666; } svg .title { font-size: 13px; fill: #2b2b2b; }
.weighted { fill: #fff; stroke: #2b2b2b; stroke-width: 1.2; }
.middle { text-anchor: middle; } .end { text-anchor: end; }
"""


def by_layout(cells: Iterable[dict[str, Any]]) -> dict[Layout, list[dict[str, Any]]]:
    """Group the cells of odds.json by their layout."""
    groups: dict[Layout, list[dict[str, Any]]] = {}
    for cell in cells:
        groups.setdefault(Layout.from_json(cell), []).append(cell)
    return groups


def caption(layout: Layout) -> str:
    """The name of a layout in the title of a panel."""
    return f"{layout.name}, zone-p {layout.zone_p:g}" if layout.zones else f"n = {layout.n}"


def render_panel(layout: Layout, level: str, cells: Iterable[dict[str, Any]]) -> Html:
    """Render the plot for one layout and level as an SVG element. `cells` are its results, one per value of p."""
    return tag(
        "svg", draw_panel(layout, level, cells), viewBox=f"0 0 {coordinate(WIDTH)} {coordinate(HEIGHT)}", role="img",
        aria_label=f"{caption(layout)}, {level}: served over the chance that a node is down",
    )  # fmt: skip


def render_svg(document: dict[str, Any]) -> str:
    """Render the QUORUM results of odds.json as an SVG file, with titled panels and a legend."""
    cells = [cell for cell in document["cells"] if cell["level"] == "quorum"]
    layouts = by_layout(cells)

    title_height = 22.0
    legend_height = 24.0
    row_height = HEIGHT + 22.0
    panels = []
    for index, (layout, layout_cells) in enumerate(layouts.items()):
        row, column = divmod(index, _COLUMNS)
        position = f"translate({coordinate(column * WIDTH)} {coordinate(title_height + row * row_height)})"
        title = tag("text", _title(layout), x=_MARGIN_LEFT, y=-4.0, class_="title")
        panels.append(tag("g", title, draw_panel(layout, "quorum", layout_cells), transform=position))

    # The legend needs the width of two panels.
    width = WIDTH * min(max(len(layouts), 2), _COLUMNS)
    height = legend_height + row_height * math.ceil(len(layouts) / _COLUMNS)
    svg = tag(
        "svg",
        tag("style", Html(STYLE)),
        tag("rect", width=width, height=height, fill="#fff"),
        *panels,
        _legend(height - 8, has_random_trials=any(cell["from"] == "drawn" for cell in cells)),
        xmlns=Html("http://www.w3.org/2000/svg"),
        viewBox=f"0 0 {coordinate(width)} {coordinate(height)}",
        width=width,
        height=height,
    )
    return f"{svg}\n"


def _title(layout: Layout) -> str:
    if layout.n % 2 or layout.zones:
        return caption(layout)
    return f"{caption(layout)}: the documented formula is too high"


def _legend(y: float, *, has_random_trials: bool) -> Html:
    kind, evidence = (
        ("point", "observed, with 95 % intervals") if has_random_trials else ("weighted", "trials, weighted")
    )
    marks = [
        (_legend_line("exact"), "exact: a majority is alive", 170.0),
        (_legend_line("documented"), "documented: no majority has failed", 210.0),
        (tag("circle", cx=12.0, cy=-3.0, r=3.0, class_=kind), evidence, 0.0),
    ]

    entries = []
    x = _MARGIN_LEFT
    for mark, text, width in marks:
        entries.append(
            tag("g", mark, tag("text", text, x=30.0, y=0.0), transform=f"translate({coordinate(x)} {coordinate(y)})")
        )
        x += width
    return join(*entries)


def _legend_line(kind: str) -> Html:
    return tag("line", x1=0.0, x2=24.0, y1=-3.0, y2=-3.0, class_=kind)


def draw_panel(layout: Layout, level: str, cells: Iterable[dict[str, Any]]) -> Html:
    """Draw the contents of one panel, WIDTH by HEIGHT."""
    parts: list[Html] = []
    rows = _curve_rows(layout)
    exact = [(p, row[level]) for p, row in rows.items()]
    documented_curve = [(p, row["documented"]) for p, row in rows.items()] if level == "quorum" else []
    if layout.n % 2 == 0 and documented_curve:
        parts.append(tag("polygon", points=Html(_points([*documented_curve, *reversed(exact)])), class_="gap"))

    for tick in _AXIS_TICKS:
        y = _y_coordinate(tick)
        parts.append(tag("line", x1=_x_coordinate(0), x2=_x_coordinate(1), y1=y, y2=y, class_="grid"))
        parts.append(tag("text", f"{tick:g}", x=_MARGIN_LEFT - 5, y=y + 3, class_="end"))
        parts.append(tag("text", f"{tick:g}", x=_x_coordinate(tick), y=HEIGHT - 22, class_="middle"))
    parts.append(tag("text", "chance that a node is down", x=_x_coordinate(0.5), y=HEIGHT - 8, class_="middle"))

    parts.append(tag("polyline", points=Html(_points(exact)), class_="exact"))
    if documented_curve:
        parts.append(tag("polyline", points=Html(_points(documented_curve)), class_="documented"))
    parts += [_draw_observation(cell) for cell in cells if cell["observed"] is not None]
    return join(*parts)


@cache
def _curve_rows(layout: Layout) -> dict[float, dict[str, Any]]:
    """The formulas along the axis of p. They take a while, and all panels of a layout share them."""
    return {p: formulas(layout, p) for p in _CURVE_STEPS}


def _draw_observation(cell: dict[str, Any]) -> Html:
    x = _x_coordinate(cell["p"])
    y = _y_coordinate(cell["observed"])
    observed = format_percent(cell["observed"])
    exact = format_percent(cell["exact"])
    tooltip = tag("title", f"p = {cell['p']:g}: {observed} from {cell['trials']:,} trials, exact {exact}")
    if cell["from"] != "drawn":
        return tag("g", tooltip, tag("circle", cx=x, cy=y, r=3.0, class_="weighted"))

    low, high = map(_y_coordinate, cell["ci95"])
    caps = "".join(f"M{x - _ERROR_BAR_CAP:.1f} {end:.1f}H{x + _ERROR_BAR_CAP:.1f}" for end in (low, high))
    interval = tag("path", d=Html(f"M{x:.1f} {low:.1f}V{high:.1f}{caps}"), class_="interval")
    return tag("g", tooltip, interval, tag("circle", cx=x, cy=y, r=2.5, class_="point"))


def _points(curve: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{_x_coordinate(p):.1f},{_y_coordinate(value):.1f}" for p, value in curve)


def _x_coordinate(p: float) -> float:
    return _MARGIN_LEFT + p * (WIDTH - _MARGIN_LEFT - _MARGIN_RIGHT)


def _y_coordinate(value: float) -> float:
    return _MARGIN_TOP + (1 - value) * (HEIGHT - _MARGIN_TOP - _MARGIN_BOTTOM)
