"""Renders the results of the combinations as an HTML page, with a bar for the longest pause of each. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from kvjepsen.odds.combinations import plan, results
from kvjepsen.odds.combinations.results import quorum_pause_s
from kvjepsen.odds.combinations.trial import SHORT_WATCH_S, WATCH_S
from kvjepsen.odds.page import BANNER_VERDICTS
from kvjepsen.report import markup
from kvjepsen.report import page as report
from kvjepsen.report.markup import Html, coordinate, tag
from kvstore.util.plurals import plural

_WIDTH: Final = 1080.0
_HEIGHT: Final = 140.0
_MARGIN_LEFT: Final = 36.0
_MARGIN_Y: Final = 8.0
_LONGEST_LISTED: Final = 10
_STYLE: Final = """
.pauses { width: 100%; height: auto; } .pauses text { font-size: 11px; fill: var(--quiet); }
.pauses line { stroke: var(--quiet); stroke-width: 0.5; stroke-dasharray: 4 3; }
.pauses rect { fill: var(--line); shape-rendering: crispEdges; }
.pauses .working { fill: var(--ok); } .pauses .wrong { fill: var(--failed); } .pauses rect:hover { fill: var(--ink); }
"""


def render_page(document: dict[str, Any]) -> str:
    """Render the contents of odds.json as an HTML page."""
    return report.document(f"Combinations of faults: {document['verdict']}", *_body(document), style=_STYLE)


def _body(document: dict[str, Any]) -> Iterator[Html]:
    title = f"Combinations of faults on simulated clusters, seed {document['seed']}"
    yield report.banner(BANNER_VERDICTS[document["verdict"]], results.conclusion(document).capitalize(), title)
    yield from map(markup.verbatim, (document["command"], *document["setup_failures"]))
    yield markup.table(results.COLUMNS, results.table_rows(document))
    if problems := results.problem_lines(document):
        yield tag("h2", "Failed checks")
        yield tag("ul", *(tag("li", line) for line in problems))

    yield tag("h2", "The longest pause of writes at QUORUM")
    yield markup.paragraph(
        "Each bar is a combination; point at it for its faults. L is the first leader, and F1 a follower. ",
        f"Blue: a majority works, and may pause for {plan.PAUSE_S_MAX:g} s, or {plan.SLOW_DISK_PAUSE_S_MAX:g} s if it ",
        f"needs a slow disk. Grey: none works; these are watched for {SHORT_WATCH_S:g} s. Red: a check failed.",
    )

    for (n, faults), group in results.by_size(document).items():
        group.sort(key=lambda combination: (not combination["predicted"]["quorum"], -quorum_pause_s(combination)))
        yield tag("h3", f"{plural(n, 'node')}, {plural(faults, 'fault')}")
        yield _chart(group)
        longest = [combination for combination in group[:_LONGEST_LISTED] if combination["predicted"]["quorum"]]
        items = (tag("li", _label(combination)) for combination in longest)
        yield tag("details", tag("summary", "The longest with a working majority"), tag("ol", *items))


def _chart(combinations: Sequence[dict[str, Any]]) -> Html:
    # The bars are drawn one unit wide and then scaled, because they can be narrower than coordinates are precise.
    scale = (_WIDTH - _MARGIN_LEFT) / len(combinations)
    bars = (_bar(place, combination) for place, combination in enumerate(combinations))
    shapes = [tag("g", *bars, transform=f"translate({coordinate(_MARGIN_LEFT)}) scale({scale:.5f} 1)")]

    for seconds in range(0, int(WATCH_S) + 1, 5):
        y = _y_coordinate(seconds)
        shapes.append(tag("line", x1=_MARGIN_LEFT, x2=_WIDTH, y1=y, y2=y))
        shapes.append(tag("text", f"{seconds} s", x=0.0, y=y + 4))

    box = f"0 0 {coordinate(_WIDTH)} {coordinate(_HEIGHT)}"
    return tag("svg", *shapes, viewBox=box, class_="pauses", role="img", aria_label="Longest pause by combination")


def _bar(place: int, combination: dict[str, Any]) -> Html:
    kind = None
    if combination["problems"]:
        kind = "wrong"
    elif combination["predicted"]["quorum"]:
        kind = "working"

    top = _y_coordinate(min(quorum_pause_s(combination), WATCH_S))
    height = _y_coordinate(0) - top
    return tag("rect", tag("title", _label(combination)), x=place, y=top, width=1, height=height, class_=kind)


def _label(combination: dict[str, Any]) -> str:
    return f"{combination['id']}: {quorum_pause_s(combination):.1f} s"


def _y_coordinate(seconds: float) -> float:
    return _MARGIN_Y + (1 - seconds / WATCH_S) * (_HEIGHT - 2 * _MARGIN_Y)
