"""`kv odds`: the availability of clusters of several sizes, or of layouts of zones. Connects to no node."""

from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.options import global_options, output_mode
from kvcli.output import Mode
from kvcli.parsing.odds_options import check_zone_options, forbid_with, layouts_option, require_with, share_option
from kvcli.parsing.seconds import Seconds
from kvstore.limits import ODDS_NODES_MAX

# From a millisecond to about 300 years. Within this range, no frequency overflows.
_DURATION: Final = Seconds(0.001, 10**10)


def _nodes(context: click.Context, parameter: click.Parameter, text: str) -> list[int]:
    sizes: set[int] = set()
    for part in text.split(","):
        first, _, last = part.strip().partition("-")
        if not (first.isdecimal() and (last or first).isdecimal()):
            raise click.BadParameter(f"{part.strip()!r} is not a number like 3 or a range like 1-9")
        low = int(first)
        high = int(last or first)
        if not 1 <= low <= high <= ODDS_NODES_MAX:
            raise click.BadParameter(f"{part.strip()!r} is not within 1-{ODDS_NODES_MAX}")
        sizes.update(range(low, high + 1))
    return sorted(sizes)


def _picture(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    if path is not None and path.suffix.lower() not in (".png", ".svg"):
        raise click.BadParameter(f"{path} must end in .png or .svg")
    return path


@command(short_help="Estimate the availability of a cluster of n nodes.")
@click.option("--nodes", default="1-9", show_default=True, metavar="N", callback=_nodes, help="3, or 1-9, or 3,5,7.")
@click.option(
    "--p",
    "p",
    default="0.01",
    show_default=True,
    metavar="P",
    callback=share_option,
    help="Probability that a node is down: 0.01 or 1%.",
)
@click.option(
    "--zones",
    "layouts",
    metavar="LAYOUT,...",
    callback=partial(layouts_option, nodes_max=ODDS_NODES_MAX),
    help="Nodes in each zone, instead of --nodes: 2+1,1+1+1 compares two layouts.",
)
@click.option("--zone-p", metavar="P", callback=share_option, help="Probability that a whole zone is down.")
@click.option("--mttf", type=_DURATION, metavar="SECONDS", help="Mean time to failure of a node, instead of --p: 30d.")
@click.option("--mttr", type=_DURATION, metavar="SECONDS", help="Mean time to repair a node: 1h.")
@click.option("--failover", type=Seconds(0), metavar="SECONDS", help="Pause after a leader fails, with --mttf: 1s.")
@click.option(
    "--target",
    metavar="SHARE",
    callback=share_option,
    help="Print the smallest cluster, or the layouts, with this availability at level quorum: 99.99% or 0.9999.",
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    callback=_picture,
    help="Plot the sizes or layouts as .png or .svg. Needs matplotlib.",
)
@global_options
def odds(
    nodes: list[int],
    p: Decimal,
    layouts: list[tuple[int, ...]],
    zone_p: Decimal | None,
    mttf: float | None,
    mttr: float | None,
    failover: float | None,
    target: Decimal | None,
    plot: Path | None,
) -> int:
    """Estimate the availability of a cluster of n nodes, each down independently with probability P.

    ONE, QUORUM and ALL are the availability of each level for a client that tries every node; DOWN/YEAR is that of
    QUORUM. The DOCUMENTED FORMULA is the probability that no majority fails. Raft needs a majority
    that is alive, so for even n that formula is too high. See docs/internals/availability.md in the repository.

    With --zones, each zone also fails as a whole, independently of other zones and of single nodes.

    --mttf and --mttr add the number and length of outages, unless there are zones. --failover then adds the pauses for
    lost leaders, which count against the target.

    Exit code 1 if none of the given sizes or layouts reaches the target.
    """
    from kvcli.display import odds_plot, odds_tables
    from kvstore.availability.nodes import down_probability, odds_row, outages_row
    from kvstore.availability.zones import layout_row

    _check_options(mttf, failover)
    document: dict[str, Any] = {"p": float(p)}
    if mttf and mttr:
        document = {"p": down_probability(mttf, mttr), "mttf_s": mttf, "mttr_s": mttr}
    if failover is not None:
        document["failover_s"] = failover
    if zone_p is not None:
        document["zone_p"] = float(zone_p)
        document["rows"] = [layout_row(zones, document["p"], float(zone_p)) for zones in layouts]
    elif mttf and mttr:
        document["rows"] = [outages_row(n, mttf, mttr, failover) for n in nodes]
    else:
        document["rows"] = [odds_row(n, document["p"]) for n in nodes]

    if plot is not None:
        odds_plot.draw(plot, document, target)
    mode = output_mode()
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json(document)
    elif layouts:
        odds_tables.print_layouts(document, mode)
    else:
        odds_tables.print_sizes(document, mode)
    return Exit.OK if target is None else _report_target(target, document)


def _check_options(mttf_s: float | None, failover_s: float | None) -> None:
    check_zone_options()
    for flag in ("--mttf", "--mttr"):
        forbid_with("--p", flag, "P is computed as MTTR / (MTTF + MTTR)")
    forbid_with("--failover", "--zones", "--zone-p does not say how often the leader's zone fails")
    require_with("--mttf", "--mttr", "the mean time to repair a node, such as 1h")
    require_with("--mttr", "--mttf", "the mean time to failure of a node, such as 30d")
    require_with("--failover", "--mttf", "which with --mttr gives the number of failovers")
    if mttf_s and failover_s and failover_s >= mttf_s:
        raise click.UsageError("--failover must be shorter than --mttf")


def _report_target(target: Decimal, document: dict[str, Any]) -> int:
    """Print which of the sizes or layouts reach `target`, and return the exit code."""
    from kvcli.display.odds_tables import exact_percent, significant
    from kvstore.availability.nodes import YEAR_S
    from kvstore.availability.zones import layout_name

    allowed_downtime = significant(float(1 - target))
    reaching = [row for row in document["rows"] if significant(_quorum_downtime_s(row) / YEAR_S) <= allowed_downtime]
    reaching.sort(key=lambda row: (row["n"], _quorum_downtime_s(row)))

    goal = f"{exact_percent(target)} at QUORUM"
    if "failover_s" in document:
        goal += ", counting failovers,"
    has_zones = "zone_p" in document
    if not reaching:
        output.message(f"{goal} is not reached by any of these {'layouts' if has_zones else 'cluster sizes'}")
        return Exit.ABSENT
    if has_zones:
        output.message(f"{goal} is reached by {', '.join(layout_name(row['zones']) for row in reaching)}")
    else:
        output.message(f"{goal} needs at least n={reaching[0]['n']}")
    return Exit.OK


def _quorum_downtime_s(row: dict[str, Any]) -> float:
    if "failovers" in row:
        return float(row["failovers"]["total_downtime_s_per_year"])
    return float(row["downtime_s_per_year"]["quorum"])
