"""`kv odds`: the availability of n nodes, each down with probability p. Connects to no node."""

from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Any, Final

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.help.sizes import duration
from kvcli.options import global_options, output_mode
from kvcli.output import Mode
from kvstore.limits import ODDS_NODES_MAX

_COLUMNS: Final = ["n", "majority", "one", "quorum", "all", "down/year", "usual formula"]
# Shorter headings, so that a table with borders fits into 80 columns.
_NARROW: Final = ["n", "maj.", "one", "quorum", "all", "down/\nyear", "usual\nformula"]
_DECIMALS_MAX: Final = 5


def _nodes(context: click.Context, parameter: click.Parameter, text: str) -> list[int]:
    chosen: set[int] = set()
    for part in text.split(","):
        first, _, last = part.strip().partition("-")
        if not (first.isdecimal() and (last or first).isdecimal()):
            raise click.BadParameter(f"{part.strip()!r} is not a number like 3 or a range like 1-9")
        low, high = int(first), int(last or first)
        if not 1 <= low <= high <= ODDS_NODES_MAX:
            raise click.BadParameter(f"{part.strip()!r} is not within 1-{ODDS_NODES_MAX}")
        chosen.update(range(low, high + 1))
    return sorted(chosen)


def _share(context: click.Context, parameter: click.Parameter, text: str | None) -> Decimal | None:
    """A share of one, exactly as it was written: 0.9999 or 99.99%."""
    if text is None:
        return None
    try:
        share = Decimal(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except InvalidOperation:
        share = Decimal("nan")
    if share.is_nan() or not 0 <= share <= 1:
        raise click.BadParameter(f"{text!r} is not a share from 0 to 1, or from 0% to 100%")
    return share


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
    callback=_share,
    help="Probability that a node is down: 0.01 or 1%.",
)
@click.option(
    "--target",
    metavar="SHARE",
    callback=_share,
    help="Print the smallest cluster with this availability at level quorum: 99.99% or 0.9999.",
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    callback=_picture,
    help="Plot documented and exact availability as .png or .svg. Needs matplotlib.",
)
@global_options
def odds(nodes: list[int], p: Decimal, target: Decimal | None, plot: Path | None) -> int:
    """Estimate the availability of a cluster of n nodes, each down independently with probability P.

    ONE, QUORUM and ALL are the availability of each level for a client that tries every node; DOWN/YEAR is that of
    QUORUM. The USUAL FORMULA ("documented" in JSON) is the probability that no majority fails. Raft needs a majority
    that is alive, so for even n that formula is too high. See docs/internals/availability.md.

    Exit code 1 if none of the given sizes reaches the target.
    """
    from kvstore.availability import odds_row

    rows = [odds_row(n, float(p)) for n in nodes]
    if plot is not None:
        from kvcli.display.odds_plot import draw

        draw(plot, nodes, float(p))
    mode = output_mode()
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json({"p": float(p), "rows": rows})
    else:
        output.write_rows(_NARROW if mode is Mode.TABLE else _COLUMNS, [_cells(row, float(p)) for row in rows], mode)
        output.flush()
        output.message(f"availability if each node is down {_as_given(p)} of the time; down/year is that of quorum")
        for n in nodes:
            if n % 2 == 0:
                output.message(_even(n, float(p)))
    return Exit.OK if target is None else _reach(target, nodes, float(p))


def _cells(row: dict[str, Any], p: float) -> list[str]:
    from kvstore.availability import losses

    lost = losses(row["n"], p)
    one, quorum, all_, documented = (_percent(row[name], lost[name]) for name in ("one", "quorum", "all", "documented"))
    downtime = duration(row["downtime_s_per_year"]["quorum"])
    return [str(row["n"]), str(row["majority"]), one, quorum, all_, downtime, documented]


def _significant(probability: float) -> float:
    """The twelve digits that are exact. The others differ between processors, and must not decide a comparison."""
    return float(f"{probability:.12g}")


def _percent(chance: float, loss: float) -> str:
    """A probability, with as many decimals as show its distance from 0% or 100%. `loss` is its complement."""
    distance = _significant(100 * min(chance, loss))
    if not distance:
        return f"{chance:.0%}"
    if distance < 10**-_DECIMALS_MAX:
        return f"<{10**-_DECIMALS_MAX:.{_DECIMALS_MAX}f}%" if chance < loss else f">99.{'9' * _DECIMALS_MAX}%"
    decimals = next(each for each in range(2, _DECIMALS_MAX + 1) if distance >= 10**-each)
    return f"{_significant(100 * chance):.{decimals}f}%"


def _as_given(share: Decimal) -> str:
    return f"{(share * 100).normalize():f}%"


def _even(n: int, p: float) -> str:
    from kvstore.availability import overstatement

    too_high = ", so the usual formula is too high" if overstatement(n, p) else ""
    return f"n={n} survives {n // 2 - 1} failure{'s' * (n != 4)}, no more than n={n - 1}{too_high}"


def _reach(target: Decimal, nodes: list[int], p: float) -> int:
    from kvstore.availability import raft_failure

    allowed = _significant(float(1 - target))
    percent = _as_given(target)
    for n in nodes:
        if _significant(raft_failure(n, p)) <= allowed:
            output.message(f"{percent} at QUORUM needs at least n={n}")
            return Exit.OK
    output.message(f"{percent} at QUORUM is not reached by any of these cluster sizes")
    return Exit.ABSENT
