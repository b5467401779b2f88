"""The charts of `kv odds --plot`: availability by number of nodes, or by layout of zones.

The vertical axis counts nines, so that 99.9 % and 99.99 % are as far apart as 90 % and 99 %. This is the only module
that imports matplotlib, an optional dependency.
"""

import math
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli.display.odds_tables import assumption
from kvcli.help.usage_errors import needs
from kvstore.availability import YEAR_S, nines
from kvstore.availability.percentages import exact_percent
from kvstore.availability.zones import layout_name
from kvstore.util.durations import duration

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_DOCUMENTED: Final = "#c2571a"
_EXACT: Final = "#1b4f8a"
_GAP: Final = "#f2c9ad"
_INK: Final = "#2b2b2b"
_FAINT: Final = "#d9d9d9"
_WARNING: Final = "#b3261e"
_FAILOVER: Final = "#00795a"
_LEVEL_COLORS: Final = {"one": "#b5d3e7", "quorum": _EXACT, "all": "#b9bec4"}
_BAR_WIDTH: Final = 0.28
_LAYOUT_WIDTH_INCHES: Final = 1.9
_LAYOUTS_MAX: Final = 20
_GAPS_NAMED_MAX: Final = 6
_NODES_NAMED_MAX: Final = 20
_DOWNTIMES_S: Final = {
    "100 d": 8_640_000.0,
    "10 d": 864_000.0,
    "1 d": 86_400.0,
    "1 h": 3_600.0,
    "1 min": 60.0,
    "1 s": 1.0,
    "10 ms": 1e-2,
    "100 us": 1e-4,
    "1 us": 1e-6,
}


def draw(path: Path, document: dict[str, Any], target: Decimal | None) -> None:
    """Draws the JSON document of `kv odds` into a .png or .svg file. Raises click.UsageError without
    matplotlib, or if there is nothing to draw because no node ever fails."""
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError:
        raise click.UsageError(needs("--plot", "matplotlib")) from None

    # A fixed salt and no date make the SVG reproducible.
    with rc_context({"font.size": 10.5, "text.color": _INK, "axes.edgecolor": _FAINT, "svg.hashsalt": "kv odds"}):
        figure = Figure(figsize=(8, 5), dpi=150, layout="constrained")
        axes = figure.add_subplot()
        if "zone_p" in document:
            figure.set_figwidth(max(8, _LAYOUT_WIDTH_INCHES * (len(document["rows"]) + 1)))
            _draw_layouts(axes, document)
        else:
            _draw_sizes(axes, document)

        if target is not None and (allowed := float(1 - target)):  # 100% has no place on a scale of nines
            axes.axhline(nines(allowed), color=_INK, linestyle=":", label=f"target: {exact_percent(target)}")
        _scales(axes, axes.dataLim.ymax)
        columns = len(_LEVEL_COLORS) + 1 if "zone_p" in document else 2
        figure.legend(loc="outside lower center", ncols=columns, frameon=False, fontsize=9)
        figure.savefig(path, metadata={"Date": None} if path.suffix.lower() == ".svg" else None)


def _nines(document: dict[str, Any], name: str) -> list[float]:
    """The nines of one level or formula, for each row."""
    values = [row["nines"][name] for row in document["rows"]]
    if None in values:
        raise click.UsageError(f"--plot: with p = {document['p']:g} some of these clusters practically never fail")
    return values


def _draw_layouts(axes: Axes, document: dict[str, Any]) -> None:
    """Draw a bar for each layout and level, labelled with its downtime in a year."""
    rows = document["rows"]
    if len(rows) > _LAYOUTS_MAX:
        raise click.UsageError(f"--plot has room for {_LAYOUTS_MAX} layouts, and --zones has {len(rows)}")

    background = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}
    for offset, (level, color) in enumerate(_LEVEL_COLORS.items(), start=-1):  # left of, on, and right of the tick
        positions = [index + offset * _BAR_WIDTH for index in range(len(rows))]
        bars = axes.bar(positions, _nines(document, level), _BAR_WIDTH, color=color, label=level.upper())
        downtimes = [duration(row["downtime_s_per_year"][level], narrow=False) for row in rows]
        axes.bar_label(bars, downtimes, padding=3, fontsize=9, bbox=background)

    names = [
        layout_name(row["zones"])
        + ("\nsurvives any one zone" if row["survives_zone_failure"] else "\none zone can stop it")
        for row in rows
    ]
    axes.set_xticks(range(len(rows)), names, fontsize=9.5)
    for label, row in zip(axes.get_xticklabels(), rows, strict=True):
        label.set_color(_INK if row["survives_zone_failure"] else _WARNING)
    axes.set_xlabel("nodes in each zone", labelpad=8)
    axes.set_title(f"Availability, and downtime per year,\nif {assumption(document)}", loc="left", pad=14)


def _draw_sizes(axes: Axes, document: dict[str, Any]) -> None:
    """Draw both formulas for QUORUM over the number of nodes."""
    nodes = [row["n"] for row in document["rows"]]
    _curves(axes, nodes, _nines(document, "documented"), _nines(document, "raft"))
    if "failover_s" in document:
        totals = [nines(row["failovers"]["total_downtime_s_per_year"] / YEAR_S) for row in document["rows"]]
        label = f"exact, with {document['failover_s']:g} s for each failover"
        axes.plot(nodes, totals, marker="s", markersize=4, color=_FAILOVER, label=label)

    axes.set_xlabel("nodes")
    if len(nodes) <= _NODES_NAMED_MAX:
        axes.set_xticks(nodes)
    axes.set_title(f"QUORUM if {assumption(document)}, independently", loc="left", pad=14)


def _curves(axes: Axes, nodes: list[int], documented: list[float], exact: list[float]) -> None:
    """Draw the nines of both formulas, and mark the gap between them at even sizes."""
    even = [i for i, n in enumerate(nodes) if n % 2 == 0]
    axes.plot(
        nodes, documented, "--", marker="o", markersize=9, markerfacecolor="white", markeredgewidth=1.6,
        linewidth=1, color=_DOCUMENTED, zorder=2, label="documented: no majority has failed",
    )  # fmt: skip
    axes.plot(
        nodes, exact, "-", marker="o", markersize=5, linewidth=1.4, color=_EXACT, zorder=3,
        label="exact for Raft: a majority is alive",
    )  # fmt: skip

    low = [exact[i] for i in even]
    high = [documented[i] for i in even]
    shows_factors = len(even) <= _GAPS_NAMED_MAX
    label = "even n: the documented downtime is too low" + (" by this factor" if shows_factors else "")
    if even:
        axes.vlines([nodes[i] for i in even], low, high, color=_GAP, linewidth=7, zorder=1, label=label)
    if not shows_factors:
        return

    for i in even:
        factor = 10 ** (documented[i] - exact[i])
        decimals = 0 if factor >= 9.95 else 1  # "10", not "10.0"
        text = f"{factor:.{decimals}f}\N{MULTIPLICATION SIGN}"
        axes.annotate(text, (nodes[i], documented[i]), xytext=(0, 7), textcoords="offset points",
                      color=_DOCUMENTED, fontsize=9.5, ha="center", va="bottom")  # fmt: skip


def _scales(axes: Axes, top: float) -> None:
    """Draw the vertical scales, up to `top` nines: availability on the left, downtime on the right."""
    height = max(1.0, top) * 1.12  # room for the labels
    step = math.ceil(height / 9)
    ticks = range(0, math.floor(height) + 1, step)
    axes.set_ylim(-0.06 * height, height)
    axes.set_yticks(ticks, [_percent(nine) for nine in ticks])
    axes.set_ylabel("availability (higher is better)")
    axes.grid(axis="y", color=_FAINT, linewidth=0.6)
    axes.set_axisbelow(True)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(length=0)

    downtime = axes.twinx()
    downtime.set_ylim(axes.get_ylim())
    label_heights: dict[str, float] = {}
    for label, seconds in _DOWNTIMES_S.items():
        # A label only where the one below leaves room for it.
        lowest_free = max(label_heights.values(), default=-height) + height / 20
        position = nines(seconds / YEAR_S)
        if lowest_free <= position <= height:
            label_heights[label] = position

    downtime.set_yticks(list(label_heights.values()), list(label_heights))
    downtime.set_ylabel("down per year")
    downtime.spines[["top", "right", "left"]].set_visible(False)
    downtime.tick_params(length=3, color=_FAINT)


def _percent(nine: int) -> str:
    """Format a number of nines as a percentage: 90 %, 99 %, 99.9 %."""
    if nine > 6:
        return f"{nine} nines"
    decimals = max(0, nine - 2)
    return f"{100 - 100 * 10.0**-nine:.{decimals}f} %"
