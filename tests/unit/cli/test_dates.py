"""Parsing dates and times in everyday formats."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from kvcli.parsing.dates import parse_past

NOW = datetime(2026, 3, 30, 9, 30)  # a Monday, the day after clocks in Berlin were put forward


@pytest.fixture(autouse=True)
def berlin_time_zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", "2026-03-30T09:30:00+02:00"),
        ("yesterday 17:00", "2026-03-29T17:00:00+02:00"),
        ("Yesterday  1:30", "2026-03-29T01:30:00+01:00"),
        ("yesterday", "2026-03-29T09:30:00+02:00"),
        ("today 9:05:30", "2026-03-30T09:05:30+02:00"),
        ("08:00", "2026-03-30T08:00:00+02:00"),
        ("2 hours ago", "2026-03-30T07:30:00+02:00"),
        ("90m", "2026-03-30T08:00:00+02:00"),
        ("3 days ago", "2026-03-27T08:30:00+01:00"),
        ("2026-03-27", "2026-03-27T00:00:00+01:00"),
        ("2026-03-27 17:00", "2026-03-27T17:00:00+01:00"),
        ("2026-03-27T17:00:00Z", "2026-03-27T18:00:00+01:00"),
    ],
)
def test_common_date_formats_are_parsed(text: str, expected: str) -> None:
    assert parse_past(text, NOW).isoformat() == expected


@pytest.mark.parametrize(
    "text", ["", "17", "25:00", "yesterday 17:61", "5:00 pm", "friday 17:00", "soon", "27.03.2026", "99999999999999 w"]
)
def test_unparsable_date_error_shows_the_accepted_formats(text: str) -> None:
    with pytest.raises(ValueError, match="is not a time; write 'yesterday 17:00'"):
        parse_past(text, NOW)


@pytest.mark.parametrize("text", ["17:00", "2026-12-24"])
def test_future_date_is_refused_as_a_past_time(text: str) -> None:
    with pytest.raises(ValueError, match="in the future"):
        parse_past(text, NOW)
