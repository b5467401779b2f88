"""The tables of `kv odds`, and the notes below them. They are printed from the command's JSON document."""

from decimal import ROUND_DOWN, Decimal
from typing import Any, Final

from kvcli import output
from kvcli.help.sizes import duration
from kvcli.output import Mode
from kvstore.availability.nodes import LEVELS, YEAR_S, overstatement
from kvstore.availability.zones import layout_name
from kvstore.util.plurals import plural

_SIZE_COLUMNS: Final = ("n", "majority", *LEVELS, "down/year", "documented formula")
_LAYOUT_COLUMNS: Final = ("zones", "n", *LEVELS, "down/year")
_OUTAGE_COLUMNS: Final = ("n", "outages of quorum", "mean length")
_FAILOVER_COLUMNS: Final = ("failovers/year", "paused/year", "total/year")
# Shorter headings, so that a table with borders fits into 80 columns.
_NARROW: Final = {
    "majority": "maj.",
    "down/year": "down/\nyear",
    "documented formula": "documented\nformula",
    "mean length": "mean\nlength",
    "failovers/year": "failovers/\nyear",
    "paused/year": "paused/\nyear",
    "total/year": "total/\nyear",
}
_UNITS_S: Final = {"year": YEAR_S, "day": 86_400, "hour": 3_600, "minute": 60, "second": 1}
_DECIMALS_MAX: Final = 5
_YEARS_MAX: Final = 1_000_000


def print_sizes(document: dict[str, Any], mode: Mode) -> None:
    """Print the availability of each cluster size, and its outages if the document has them."""
    rows = document["rows"]
    _write_table(_SIZE_COLUMNS, [_size_cells(row) for row in rows], mode)
    if "mttf_s" in document:
        failover_columns = _FAILOVER_COLUMNS if "failover_s" in document else ()
        output.write_line("")
        _write_table((*_OUTAGE_COLUMNS, *failover_columns), [_outage_cells(row) for row in rows], mode)
    output.flush()

    _print_assumptions(document)
    if "failover_s" in document:
        output.message(f"total/year is down/year plus a pause of {document['failover_s']:g} s for each failover")
    output.message("these figures assume independent failures; if nodes share a rack or zone, use --zones")
    for row in rows:
        if row["even_warning"]:
            output.message(_even_size_note(row["n"], document["p"]))


def print_layouts(document: dict[str, Any], mode: Mode) -> None:
    """Print the availability of each layout, and name those that one zone can stop."""
    _write_table(_LAYOUT_COLUMNS, [_layout_cells(row) for row in document["rows"]], mode)
    output.flush()

    _print_assumptions(document)
    if "mttf_s" in document:
        output.message("outages are not counted, because --zone-p does not say how often a zone fails")
    for row in document["rows"]:
        if not row["survives_zone_failure"]:
            survivors = row["n"] - max(row["zones"])
            output.message(
                f"one zone can stop {layout_name(row['zones'])}: its failure leaves {survivors} of "
                f"{plural(row['n'], 'node')}, and quorum needs {row['majority']}"
            )


def _print_assumptions(document: dict[str, Any]) -> None:
    if "mttf_s" in document:
        mttf = _in_words(document["mttf_s"])
        mttr = _in_words(document["mttr_s"])
        output.message(f"on average, a node fails after {mttf}, and is repaired in {mttr}")
    output.message(f"availability if {assumption(document)}; down/year is that of quorum")


def _in_words(seconds: float) -> str:
    unit = next((unit for unit, length_s in _UNITS_S.items() if seconds >= length_s), "second")
    count = f"{seconds / _UNITS_S[unit]:.4g}"
    return f"1 {unit}" if count == "1" else f"{count} {unit}s"


def assumption(document: dict[str, Any]) -> str:
    """The failure probabilities, as a clause."""
    # A p that was computed from MTTF and MTTR has more digits than a reader needs.
    p = f"{document['p']:.3g}" if "mttf_s" in document else str(document["p"])
    clause = f"each node is down {exact_percent(Decimal(p))} of the time"
    if "zone_p" in document:
        clause += f" and each zone {exact_percent(Decimal(str(document['zone_p'])))}"
    return clause


def _write_table(columns: tuple[str, ...], rows: list[list[str]], mode: Mode) -> None:
    if mode is Mode.TABLE:
        columns = tuple(_NARROW.get(name, name) for name in columns)
    output.write_rows(columns, rows, mode)


def _size_cells(row: dict[str, Any]) -> list[str]:
    levels = [_availability(row, level) for level in LEVELS]
    downtime = duration(row["downtime_s_per_year"]["quorum"])
    return [str(row["n"]), str(row["majority"]), *levels, downtime, _availability(row, "documented")]


def _layout_cells(row: dict[str, Any]) -> list[str]:
    levels = [_availability(row, level) for level in LEVELS]
    downtime = duration(row["downtime_s_per_year"]["quorum"], narrow=False)
    return [layout_name(row["zones"]), str(row["n"]), *levels, downtime]


def _outage_cells(row: dict[str, Any]) -> list[str]:
    outages = row["outages"]["quorum"]
    mean_length = "-" if outages["mean_s"] is None else duration(outages["mean_s"], narrow=False)
    cells = [str(row["n"]), _frequency(outages["per_year"]), mean_length]
    if failovers := row.get("failovers"):
        cells.append(_rounded(failovers["per_year"]))
        cells.append(duration(failovers["paused_s_per_year"], narrow=False))
        cells.append(duration(failovers["total_downtime_s_per_year"], narrow=False))
    return cells


def _availability(row: dict[str, Any], name: str) -> str:
    return percent(row[name], row["downtime_s_per_year"][name] / YEAR_S)


def _frequency(per_year: float) -> str:
    if per_year >= 0.95:
        return f"{_rounded(per_year)} a year"
    if per_year * _YEARS_MAX < 1:
        return f"<1 in {_YEARS_MAX:,} years"
    return f"1 in {_rounded(1 / per_year)} years"


def _rounded(count: float) -> str:
    return f"{count:.2g}" if count < 10 else f"{count:,.0f}"


def _even_size_note(n: int, p: float) -> str:
    too_high = ", so the documented formula is too high" if overstatement(n, p) else ""
    return f"n={n} survives {plural(n // 2 - 1, 'failure')}, no more than n={n - 1}{too_high}"


def significant(probability: float) -> float:
    """The twelve digits that are exact. The others differ between processors, and must not decide a comparison."""
    return float(f"{probability:.12g}")


def percent(chance: float, loss: float) -> str:
    """A probability, with as many decimals as show its distance from 0% or 100%. `loss` is its complement.

    It is rounded down, so that it never shows a target that it misses.
    """
    distance = significant(100 * min(chance, loss))
    if not distance:
        return f"{chance:.0%}"
    if distance < 10**-_DECIMALS_MAX:
        return f"<{10**-_DECIMALS_MAX:.{_DECIMALS_MAX}f}%" if chance < loss else f">99.{'9' * _DECIMALS_MAX}%"

    decimals = next(places for places in range(2, _DECIMALS_MAX + 1) if distance >= 10**-places)
    # Computed from `distance`, so that it is rounded like the figure that is compared with a target.
    percentage = Decimal(str(distance)) if chance < loss else 100 - Decimal(str(distance))
    return f"{percentage.quantize(Decimal(10) ** -decimals, ROUND_DOWN)}%"


def exact_percent(share: Decimal) -> str:
    """A share as a percentage, with all its digits."""
    return f"{(share * 100).normalize():f}%"
