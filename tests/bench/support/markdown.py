"""Markdown output of benchmarks: tables, and the section of a page that a benchmark writes."""

import argparse
import re
import statistics
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from pathlib import Path

from kvstore import __version__
from tests.bench.support.processes import CORES


def table(header: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """A table in which all columns after the first `text_columns` are right-aligned."""
    rule = ["---"] * text_columns + ["---:"] * (len(header) - text_columns)
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [header, rule, *rows])


def tables(text: str) -> Iterator[tuple[list[str], list[list[str]]]]:
    """The header and the rows of each table in `text`."""
    for lines in re.findall(r"(?m)(?:^\|.*\n?)+", text):
        header, _rule, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines.splitlines())
        yield header, rows


def median(values: Iterable[float], digits: int = 0) -> str:
    """Formats the median of `values`, for example `1,234`."""
    return f"{statistics.median(values):,.{digits}f}"


def median_and_range(values: Iterable[float], digits: int = 0) -> str:
    """Formats the median and range, for example `1,234 (1,200 to 1,300)`.

    The range is omitted if both ends print alike.
    """
    ordered = sorted(values)
    low = f"{ordered[0]:,.{digits}f}"
    high = f"{ordered[-1]:,.{digits}f}"
    return low if low == high else f"{median(ordered, digits)} ({low} to {high})"


def _significant(value: float, digits: int) -> str:
    """Rounds `value` to so many significant digits, and keeps trailing zeros: `0.70`, `1.0`, `13`."""
    return f"{Decimal(f'{value:.{digits - 1}e}'):f}"


def ratio(numerators: Iterable[float], denominators: Iterable[float], significant_digits: int = 2) -> str:
    """Formats the quotient of the two medians, and the range of the rounds' own quotients: `2.0 (1.7 to 2.5)`.

    A table shows both medians too, so that a reader can check the quotient.
    """
    above = list(numerators)
    below = list(denominators)
    of_medians = statistics.median(above) / statistics.median(below)
    of_rounds = [ours / theirs for ours, theirs in zip(above, below, strict=True)]

    low, middle, high = (
        _significant(each, significant_digits) for each in (min(of_rounds), of_medians, max(of_rounds))
    )
    return low if low == high else f"{middle} ({low} to {high})"


def caption(rounds: int) -> str:
    """The caption of a table, which says how it was measured."""
    return f"kvstore {__version__} on {CORES} cores; medians of {rounds} rounds."


def add_page_option(parser: argparse.ArgumentParser) -> None:
    """Adds the option `--page`: the page into which `publish` writes the results."""
    parser.add_argument("--page", type=Path, help="also write the result into this Markdown file")


def _markers(section: str) -> tuple[str, str]:
    return f"<!-- {section}: begin -->", f"<!-- {section}: end -->"


def section(page_text: str, name: str) -> str:
    """What `publish` has written into the section `name` of a page."""
    begin, end = _markers(name)
    return page_text.partition(begin)[2].partition(end)[0].strip()


def publish(text: str, page: Path | None, section: str) -> None:
    """Prints `text`, and writes it into `page` between `<!-- SECTION: begin -->` and `<!-- SECTION: end -->`.

    A page that lacks these markers gets them at its end.
    """
    print(text)
    if page is None:
        return

    begin, end = _markers(section)
    old = page.read_text(encoding="utf-8") if page.exists() else ""
    if begin not in old or end not in old:
        old = f"{old.rstrip()}\n\n{begin}\n{end}\n".lstrip()

    before = old.split(begin, 1)[0]
    after = old.split(end, 1)[1]
    page.write_text(f"{before}{begin}\n{text.strip()}\n{end}{after}", encoding="utf-8")
