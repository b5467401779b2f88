"""A ratio in a table is the quotient of figures that the table shows, and lies within the range that follows it."""

import re
from decimal import Decimal
from itertools import permutations
from typing import NamedTuple

import pytest

from tests.bench import readme
from tests.bench.support import markdown
from tests.support.pages import names, prose, read

NUMBER = r"\d[\d,]*(?:\.\d+)?"
FIGURE = re.compile(rf"({NUMBER})(?: \(({NUMBER}) to ({NUMBER})\))?")

Row = list[str]


class Interval(NamedTuple):
    """The values that are rounded to a printed number."""

    low: Decimal
    high: Decimal

    @classmethod
    def of(cls, printed: str) -> Interval:
        value = Decimal(printed.replace(",", ""))
        half_unit = Decimal(5).scaleb(value.as_tuple().exponent - 1)
        return cls(value - half_unit, value + half_unit)


def is_quotient(ratio: str, numerator: str, denominator: str) -> bool:
    """Whether these cells agree, given that each is rounded."""
    figures = [FIGURE.fullmatch(cell) for cell in (ratio, numerator, denominator)]
    if not all(figures):
        return False

    quotient, above, below = (Interval.of(figure[1]) for figure in figures)
    return quotient.low * below.low <= above.high and above.low <= quotient.high * below.high


def is_within_its_range(ratio: str) -> bool:
    numbers = FIGURE.fullmatch(ratio).groups()
    if None in numbers:
        return True

    middle, lowest, highest = map(Interval.of, numbers)
    return lowest.low < middle.high and middle.low < highest.high


def wrong_ratio_columns(text: str) -> list[str]:
    """The titles of the columns of ratios that no two other columns explain in every row."""
    wrong = []
    for header, all_rows in markdown.tables(text):
        ratio_columns = [column for column, title in enumerate(header) if re.search(r"\bratio\b", title)]
        other_columns = set(range(len(header))) - set(ratio_columns)
        for column in ratio_columns:
            rows = [row for row in all_rows if row[column]]
            is_explained = any(
                all(is_quotient(row[column], row[above], row[below]) for row in rows)
                for above, below in permutations(other_columns, 2)
            )
            if not is_explained or not all(is_within_its_range(row[column]) for row in rows):
                wrong.append(header[column])
    return wrong


def test_every_ratio_is_the_quotient_of_its_figures() -> None:
    assert [(page, title) for page in names() for title in wrong_ratio_columns(prose(page))] == []


@pytest.mark.parametrize("excerpt", readme.EXCERPTS, ids=lambda excerpt: excerpt.section)
def test_readme_has_the_figures_of_the_benchmarks(excerpt: readme.Excerpt) -> None:
    assert markdown.section(read("README.md"), excerpt.section) == excerpt.text(), "run python -m tests.bench.readme"


@pytest.mark.parametrize(
    ("cells", "is_wrong"),
    [
        (["10,458", "5,223", "2.0 (1.7 to 2.5)"], False),
        (["10,458", "5,223", "2.5 (1.7 to 2.5)"], True),
        (["10,458", "5,223", "2.0 (2.2 to 2.5)"], True),
        (["10.9", "11.0", "0.99 (0.97 to 1.0)"], False),
        (["0.5", "1.1", "0.48"], False),
        (["0.50", "1.10", "0.48"], True),
        (["", "", "0.48"], True),
    ],
)
def test_a_wrong_ratio_is_detected(cells: Row, is_wrong: bool) -> None:
    assert bool(wrong_ratio_columns(markdown.table(["ours", "theirs", "ratio"], [cells]))) == is_wrong


def test_benchmarks_print_the_quotient_of_the_medians_with_the_range_of_the_rounds() -> None:
    assert markdown.ratio([100, 200, 300], [40, 160, 100]) == "2.0 (1.2 to 3.0)"
