"""Renders odds.json as an HTML page and as SVG plots."""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from kvjepsen.odds.plan import LEVELS, exhaustive_trials
from kvjepsen.odds.verdict import (
    COLUMNS,
    KIND_COLUMNS,
    OVER_TIME_COLUMNS,
    conclusion,
    kind_table_rows,
    over_time_line,
    over_time_rows,
    table_rows,
)
from kvjepsen.report import markup
from kvjepsen.report import page as report
from kvjepsen.report.markup import Child, Html, coordinate, join, tag
from kvjepsen.report.results import RunVerdict
from kvstore.availability import documented_survival, level_availability
from kvstore.util.plurals import plural

# Plots of availability against the probability that a node is down, for each cluster size and level. Pure.
#
# The exact formula is a solid line. The documented formula, which only covers majorities, is dashed, and the gap
# between them is shaded. Points are observations, with 95 % confidence intervals for randomly drawn trials.

WIDTH: Final = 300.0
HEIGHT: Final = 220.0
_MARGIN_LEFT, _MARGIN_TOP, _MARGIN_RIGHT, _MARGIN_BOTTOM = 34.0, 10.0, 8.0, 36.0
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
.middle { text-anchor: middle; } .end { text-anchor: end; }
"""


def render_panel(n: int, level: str, cells: Iterable[dict[str, Any]]) -> Html:
    """Render the plot for one cluster size and level as an SVG element. `cells` are its results, one per value of p."""
    return tag(
        "svg", draw_panel(n, level, cells), viewBox=f"0 0 {coordinate(WIDTH)} {coordinate(HEIGHT)}", role="img",
        aria_label=f"n = {n}, {level}: served over the chance that a node is down",
    )  # fmt: skip


def render_svg(document: dict[str, Any]) -> str:
    """Render the QUORUM results of odds.json as an SVG file, with titled panels and a legend."""
    cells = [cell for cell in document["cells"] if cell["level"] == "quorum"]
    nodes = sorted({cell["n"] for cell in cells})
    above, below, row = 22.0, 24.0, HEIGHT + 22.0
    panels = [
        tag(
            "g",
            tag("text", _title(n), x=_MARGIN_LEFT, y=-4.0, class_="title"),
            draw_panel(n, "quorum", [cell for cell in cells if cell["n"] == n]),
            transform=f"translate({coordinate(at % _COLUMNS * WIDTH)} {coordinate(above + at // _COLUMNS * row)})",
        )
        for at, n in enumerate(nodes)
    ]
    # The legend needs the width of two panels.
    width, height = WIDTH * min(max(len(nodes), 2), _COLUMNS), below + row * math.ceil(len(nodes) / _COLUMNS)
    found = tag(
        "svg",
        tag("style", Html(STYLE)),
        tag("rect", width=width, height=height, fill="#fff"),
        *panels,
        _legend(height - 8),
        xmlns=Html("http://www.w3.org/2000/svg"),
        viewBox=f"0 0 {coordinate(width)} {coordinate(height)}",
        width=width,
        height=height,
    )
    return f"{found}\n"


def _title(n: int) -> str:
    return f"n = {n}" if n % 2 else f"n = {n}: the documented formula is too high"


def _legend(y: float) -> Html:
    marks = [
        (_legend_line("exact"), "exact: a majority is alive", 170.0),
        (_legend_line("documented"), "documented: no majority has failed", 210.0),
        (tag("circle", cx=12.0, cy=-3.0, r=3.0, class_="point"), "observed, with 95 % intervals", 0.0),
    ]
    drawn, x = [], _MARGIN_LEFT
    for mark, text, room in marks:
        drawn.append(
            tag("g", mark, tag("text", text, x=30.0, y=0.0), transform=f"translate({coordinate(x)} {coordinate(y)})")
        )
        x += room
    return join(*drawn)


def _legend_line(kind: str) -> Html:
    return tag("line", x1=0.0, x2=24.0, y1=-3.0, y2=-3.0, class_=kind)


def draw_panel(n: int, level: str, cells: Iterable[dict[str, Any]]) -> Html:
    """Draw the contents of one panel, WIDTH by HEIGHT."""
    parts: list[Html] = []
    exact = [(p, level_availability(level, n, p)) for p in _CURVE_STEPS]
    documented_curve = [(p, documented_survival(n, p)) for p in _CURVE_STEPS] if level == "quorum" else []
    if n % 2 == 0 and documented_curve:
        parts.append(tag("polygon", points=Html(_points([*documented_curve, *reversed(exact)])), class_="gap"))
    for tick in _AXIS_TICKS:
        parts.append(
            tag(
                "line",
                x1=_x_coordinate(0),
                x2=_x_coordinate(1),
                y1=_y_coordinate(tick),
                y2=_y_coordinate(tick),
                class_="grid",
            )
        )
        parts.append(tag("text", f"{tick:g}", x=_MARGIN_LEFT - 5, y=_y_coordinate(tick) + 3, class_="end"))
        parts.append(tag("text", f"{tick:g}", x=_x_coordinate(tick), y=HEIGHT - 22, class_="middle"))
    parts.append(tag("text", "chance that a node is down", x=_x_coordinate(0.5), y=HEIGHT - 8, class_="middle"))
    parts.append(tag("polyline", points=Html(_points(exact)), class_="exact"))
    if documented_curve:
        parts.append(tag("polyline", points=Html(_points(documented_curve)), class_="documented"))
    parts += [_draw_observation(cell) for cell in cells if cell["observed"] is not None]
    return join(*parts)


def _draw_observation(cell: dict[str, Any]) -> Html:
    x, y = _x_coordinate(cell["p"]), _y_coordinate(cell["observed"])
    tooltip = (
        f"p = {cell['p']:g}: observed {cell['observed']:.4f}, exact {cell['exact']:.4f}, {cell['trials']:,} trials"
    )
    interval = None
    if cell["from"] == "drawn":
        low, high = map(_y_coordinate, cell["ci95"])
        caps = "".join(f"M{x - _ERROR_BAR_CAP:.1f} {end:.1f}H{x + _ERROR_BAR_CAP:.1f}" for end in (low, high))
        interval = tag("path", d=Html(f"M{x:.1f} {low:.1f}V{high:.1f}{caps}"), class_="interval")
    return tag("g", tag("title", tooltip), interval, tag("circle", cx=x, cy=y, r=2.5, class_="point"))


def _points(curve: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{_x_coordinate(p):.1f},{_y_coordinate(value):.1f}" for p, value in curve)


def _x_coordinate(p: float) -> float:
    return _MARGIN_LEFT + p * (WIDTH - _MARGIN_LEFT - _MARGIN_RIGHT)


def _y_coordinate(value: float) -> float:
    return _MARGIN_TOP + (1 - value) * (HEIGHT - _MARGIN_TOP - _MARGIN_BOTTOM)


# The HTML page for odds.json, in the style of all reports: verdict, plots, table of cells, kinds of request,
# failures over time, and subsets. Pure.

BANNER_VERDICTS: Final[dict[str, RunVerdict]] = {"confirmed": "passed", "refuted": "failed", "incomplete": "vacuous"}
_STYLE: Final = """
.panels { display: grid; grid-template-columns: repeat(3, 1fr); gap: 8px; }
@media (max-width: 45em) { .panels { grid-template-columns: 1fr; } }
figure { margin: 0; } figcaption { font-size: 0.9em; }
figure svg { width: 100%; height: auto; display: block; background: #fff; }
td { white-space: nowrap; font-variant-numeric: tabular-nums; }
.wrong { color: var(--failed); font-weight: 600; } .key { width: 2em; height: 0.7em; overflow: visible; }
"""


def render_page(document: dict[str, Any]) -> str:
    """Render the contents of odds.json as an HTML page."""
    return report.document(f"The odds: {document['verdict']}", *_body(document), style=_STYLE + STYLE)


def _body(document: dict[str, Any]) -> Iterator[Html]:
    yield from _verdict_section(document)
    if document["cells"]:
        yield tag("h2", "Availability against the probability that a node is down")
        yield tag("p", *_legend_entries())
        yield tag("div", *_panels(document["cells"]), class_="panels")
        yield tag("h2", "The same in figures")
        yield tag("p", "WRONG counts single trials in which a level was served though too few nodes were alive, or not "
                       "served though enough were. EXACT may miss one 95 % interval in twenty; it must lie in the "
                       "wider one that is corrected for the number of cells (ci_family in odds.json).")  # fmt: skip
        yield markup.table(COLUMNS, _highlight_refuted(table_rows(document["cells"])))
    if document.get("kinds"):
        yield tag("h2", "Every kind of request, at QUORUM")
        yield tag("p", "The plots and figures above count plain puts. These requests too must be served exactly when "
                       "a majority is alive. FIRST USES counts the trials in which a minority had failed in a cluster "
                       "that had never served a client.")  # fmt: skip
        yield markup.table(KIND_COLUMNS, _highlight_refuted(kind_table_rows(document["kinds"])))
    if document.get("over_time"):
        yield tag("h2", "Random failures and repairs over time")
        yield tag("p", "What happened, and in brackets what the formulas for the steady state expect. Down, outages "
                       "and their mean length are those of the nodes: too few were alive.")  # fmt: skip
        yield tag("p", "Not served is the share of writes, begun at fixed times, that were not acknowledged; failover "
                       "loss is the part of it for which enough nodes were alive.")  # fmt: skip
        yield markup.table(OVER_TIME_COLUMNS, _highlight_refuted(over_time_rows(document["over_time"])))
        yield tag("ul", *(tag("li", over_time_line(each)) for each in document["over_time"]))
    if document["subsets"]:
        yield tag("h2", "The subsets")
        yield tag("p", "What was served when these nodes had failed. What should have been served and was not, or the "
                       "reverse, is marked.")  # fmt: skip
        for n in sorted({each["n"] for each in document["subsets"]}):
            of_n = [each for each in document["subsets"] if each["n"] == n]
            wrong = sum(each["predicted"] != each["observed"] for each in of_n)
            tried = f"{len(of_n) // len(LEVELS)} of {len(exhaustive_trials(n))} trials"
            title = f"n = {n}: {tried}, {plural(wrong, 'plain put')} not as predicted"
            yield tag("details", tag("summary", title), _subset_table(of_n), open="" if wrong else None)


def _verdict_section(document: dict[str, Any]) -> Iterator[Html]:
    where = "simulated clusters" if document["simulated"] else "real clusters"
    versions = ", ".join(f"{name} {value}" for name, value in document["versions"].items())
    done = f"{document['trials']:,} trials on {where}, fault {document['fault']}, seed {document['seed']}"
    found = conclusion(document["verdict"], document["documented_refuted"])
    yield report.banner(BANNER_VERDICTS[document["verdict"]], f"The odds: {found}", done)
    yield tag("pre", tag("code", document["command"]), class_="command")
    yield markup.note(versions)
    if document["notes"]:
        yield tag("ul", *(tag("li", note) for note in document["notes"]))
    if (failover := document["failover_s"]) is not None:
        median, p99, worst = (f"{failover[name]:.2f} s" for name in ("median", "p99", "worst"))
        yield tag("p", "Failover, measured separately: after SIGKILL of the leader writes were unavailable for "
                       f"{median} (median of {failover['rounds']}), p99 {p99}, worst {worst}.")  # fmt: skip
    if document["unreached"]:
        count = len(document["unreached"])
        yield tag("p", f"Not reached, and not counted: {plural(count, 'trial')}.", class_="reason")


def _legend_entries() -> Iterator[Child]:
    for kind, text in (
        ("exact", "exact. "),
        ("documented", "documented, where it claims something: for QUORUM. For odd n the two are one. "),
    ):
        line = tag("line", x1=0.0, x2=24.0, y1=5.0, y2=5.0, class_=kind)
        yield from (tag("svg", line, class_="key", viewBox="0 0 24 10"), f" {text}")
    yield "Points: observed, with 95 % intervals where trials were drawn; without one it is the sum over all subsets, "
    yield "each weighted by its probability. That sum has no point until every subset has been tried."


def _panels(cells: Sequence[dict[str, Any]]) -> Iterator[Html]:
    for n in sorted({cell["n"] for cell in cells}):
        for level in LEVELS:
            of_panel = [cell for cell in cells if (cell["n"], cell["level"]) == (n, level)]
            yield tag("figure", tag("figcaption", f"n = {n}, {level.upper()}"), render_panel(n, level, of_panel))


def _highlight_refuted(lines: Iterable[Sequence[str]]) -> Iterator[list[Child]]:
    for line in lines:
        yield [tag("span", cell, class_="wrong") if cell == "refuted" else cell for cell in line]


def _subset_table(subsets: Sequence[dict[str, Any]]) -> Html:
    trials: dict[tuple[Any, ...], dict[str, dict[str, Any]]] = {}
    for each in subsets:
        trials.setdefault((tuple(each["failed"]), each["leader_failed"]), {})[each["level"]] = each
    lines = [
        [
            ", ".join(failed) or "none",
            "failed" if leader_failed else "alive",
            *(_served_cell(levels[name]) for name in LEVELS),
        ]
        for (failed, leader_failed), levels in trials.items()
    ]
    return markup.table(["failed", "leader", *LEVELS], lines)


def _served_cell(found: dict[str, Any]) -> Html:
    wrong = "wrong" if found["predicted"] != found["observed"] else None
    return tag("span", "served" if found["observed"] else "not served", class_=wrong)
