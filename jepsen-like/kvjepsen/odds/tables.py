"""The tables and sentences in which the terminal and the report show odds.json. Does no I/O."""

import math
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvjepsen.odds.counts import contradicts
from kvjepsen.odds.in_flight import describe
from kvjepsen.odds.plan import LEVELS, Layout
from kvjepsen.odds.results import InFlightCount
from kvjepsen.odds.verdict import Verdict
from kvstore.util.plurals import plural

WRONG: Final = " (WRONG)"
_COUNT_COLUMNS: Final = ("trials", *LEVELS, "exact predicts", "documented predicts")
OVER_TIME_COLUMNS: Final = (
    "n", "level", "down (formula)", "outages (formula)", "mean s (formula)", "not served", "failover loss", "verdict",
)  # fmt: skip
KIND_COLUMNS: Final = ("protocol", "kind", "trials", "served", "first uses", "wrong", "exact is")
LISTED_TRIALS_MAX: Final = 20
_LISTED_NOTES_MAX: Final = 12
_DECIMALS_MIN: Final = 4
_DECIMALS_MAX: Final = 10


class Table(NamedTuple):
    """A table with its title."""

    title: str
    columns: Sequence[str]
    rows: list[list[str]]


def count_tables(document: dict[str, Any]) -> Iterator[Table]:
    """What was served: by the number of failed nodes, and by failed zone if there are zones."""
    if counts := document["counts"]:
        rows = [[f"{row['failed']} of {row['n']}", *_count_cells(row)] for row in counts]
        yield Table("Trials in which a write was served, at each level", ("failed", *_COUNT_COLUMNS), rows)
    if counts := document["zone_counts"]:
        rows = [[Layout.from_json(row).name, ",".join(row["zone"]), *_count_cells(row)] for row in counts]
        yield Table("Of these, the trials with exactly one zone down", ("zones", "failed", *_COUNT_COLUMNS), rows)


def _count_cells(row: dict[str, Any]) -> list[str]:
    levels = ", ".join(level.upper() for level in LEVELS if row["exact"][level]) or "nothing"
    predictions = {
        "exact": "only ONE" if levels == "ONE" else levels,
        "documented": "QUORUM" if row["documented"]["quorum"] else "no QUORUM",
    }
    return [
        f"{row['trials']:,}",
        *(f"{row['served'][level]:,}" for level in LEVELS),
        *(text + WRONG if contradicts(row, formula) else text for formula, text in predictions.items()),
    ]


def availability_tables(cells: Sequence[dict[str, Any]]) -> Iterator[Table]:
    """The availability that follows from the trials: a table for each kind of evidence and each `zone_p`."""
    groups: dict[tuple[str, float], list[list[str]]] = {}
    for cell in cells:
        groups.setdefault((cell["from"], cell["zone_p"]), []).append(_availability_cells(cell))

    for (source, zone_p), rows in groups.items():
        if source == "drawn":
            title = "Availability in the random trials"
            evidence = ["served", "share", "95 %"]
        else:
            title = "Availability, with each trial weighted by the probability of its failures"
            evidence = ["weighted"]
        if zone_p:
            title += f" (zone-p {zone_p:g})"
        yield Table(
            title, ["zones" if zone_p else "n", "p", "level", "documented", "exact", *evidence, "exact is"], rows
        )


def _availability_cells(cell: dict[str, Any]) -> list[str]:
    documented, exact, observed = (format_share(cell[name]) for name in ("documented", "exact", "observed"))
    evidence = [observed]
    if cell["from"] == "drawn":
        low, high = cell["ci95"]
        evidence = [f"{cell['successes']}/{cell['trials']}", observed, f"{low:.3f}-{high:.3f}"]
    return [Layout.from_json(cell).name, f"{cell['p']:g}", cell["level"], documented, exact, *evidence, cell["verdict"]]


def kind_table_rows(kinds: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return one row per protocol and kind of request, matching KIND_COLUMNS."""
    fields = ("protocol", "kind", "trials", "successes", "first_uses", "mismatches", "verdict")
    return [[str(row[name]) for name in fields] for row in kinds]


def _kind_lines(kinds: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield one line for each protocol and verdict, which names the kinds of request that have it."""
    groups: dict[tuple[str, str], list[str]] = {}
    for row in kinds:
        groups.setdefault((row["protocol"], row["verdict"]), []).append(row["kind"])
    for (protocol, verdict), names in groups.items():
        why = ", since no minority of a new cluster failed" if verdict == "inconclusive" else ""
        yield f"{protocol} at quorum ({', '.join(names)}): {verdict}{why}"


def over_time_rows(over_time: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return one row per run and level, matching OVER_TIME_COLUMNS: observed values next to expected ones."""
    return [
        [
            str(run["n"]),
            level,
            _observed_and_expected(result, "unavailability", digits=4),
            _observed_and_expected(result, "outages", digits=1),
            _observed_and_expected(result, "mean_s", digits=1),
            format_share(result["not_served"]),
            format_share(result["failover_loss"]),
            run["verdict"],
        ]
        for run in over_time
        for level, result in run["levels"].items()
    ]


def _observed_and_expected(result: dict[str, Any], figure: str, digits: int) -> str:
    observed = result["structural"][figure]
    observed_text = "-" if observed is None else f"{observed:.{digits}f}"
    return f"{observed_text} ({result['formula'][figure]:.{digits}f})"


def over_time_line(each: dict[str, Any]) -> str:
    """Return a one-line summary of a run in which nodes failed and recovered at random times."""
    return (
        f"over time, n={each['n']}: {each['failures']} failures in {each['seconds']:g} s, MTTF {each['mttf_s']:g} s, "
        f"MTTR {each['mttr_s']:g} s, {sum(result['probes'] for result in each['levels'].values()):,} writes"
    )


def in_flight_line(in_flight: dict[str, Any]) -> str:
    """Return a one-line summary of the writes that were in flight at the surviving nodes."""
    return f"in flight while a minority failed: {describe(InFlightCount(**in_flight))}"


def summary_lines(document: dict[str, Any]) -> Iterator[str]:
    """Yield the lines to print below the tables. The last is the verdict."""
    if any(cell["from"] != "drawn" for cell in document["cells"]):
        yield "if every subset ends as predicted, weighted must equal exact; the statistical check is --trials N"
    yield from map(over_time_line, document["over_time"])
    notes = document["notes"]
    yield from notes[:_LISTED_NOTES_MAX]
    if len(notes) > _LISTED_NOTES_MAX:
        yield f"{plural(len(notes) - _LISTED_NOTES_MAX, 'more note')}; --out and -o json list all"

    yield from _kind_lines(document["kinds"])
    if in_flight := document.get("in_flight"):
        yield in_flight_line(in_flight)
    if (failover := document["failover_s"]) is not None:
        median, p99, worst = (f"{failover[name]:.2f} s" for name in ("median", "p99", "worst"))
        rounds = failover["rounds"]
        yield f"failover, measured apart: no write for {median} (median of {rounds}), p99 {p99}, worst {worst}"

    yield from document["setup_failures"]
    if unreached := document["unreached"]:
        named = ", ".join(unreached[:LISTED_TRIALS_MAX])
        more = f" and {len(unreached) - LISTED_TRIALS_MAX:,} more" if len(unreached) > LISTED_TRIALS_MAX else ""
        yield f"not reached, not counted: {named}{more}; run it again with the same --out to go on"
    if any(cell["unknown"] for cell in document["cells"]):
        yield "writes that ended unknown count as not served; the cells of odds.json say how many there were"

    effort = f"{document['seconds']:.0f} s"
    if document["trials"]:
        effort = f"{plural(document['trials'], 'trial')}, {effort}"
    if document["mutant"]:
        effort += f", with the bug {document['mutant']}"
    yield f"{effort}: {conclusion(document['verdict'], document['documented_refuted'])}"


def conclusion(verdict: Verdict, documented_refuted: Sequence[int]) -> str:
    """Return text that says which availability formula the observations confirm, and which they refute."""
    if verdict == "incomplete":
        return "incomplete, so neither formula is confirmed"
    exact = f"the exact formula (a majority is alive) is {verdict}"
    if not documented_refuted:
        return f"{exact}; no trial contradicts the documented one (no majority has failed)"
    sizes = ", ".join(map(str, documented_refuted))
    return f"{exact}; the documented one (no majority has failed) is refuted for n={sizes}"


def format_share(value: float | None) -> str:
    """A share with four decimals, or with more if that is needed to show two digits of its distance from 1."""
    if value is None:
        return "-"
    # Two figures that differ only by floating-point error must be rounded in the same direction.
    value = round(value, _DECIMALS_MAX + 2)
    distance = round(1 - value, _DECIMALS_MAX)
    decimals = _DECIMALS_MIN
    if distance > 0:
        first_digit_place = -math.floor(math.log10(distance))  # 5 for a distance of 0.000012
        decimals = min(max(first_digit_place + 1, _DECIMALS_MIN), _DECIMALS_MAX)
    return f"{value:.{decimals}f}"
