"""Points in time as people write them: `yesterday 17:00`, `2 hours ago`, `2026-12-17 17:00`. The zone is that of the
machine, where none is given.
"""

import re
from datetime import datetime, timedelta
from typing import Final

from kvstore.util.durations import parse_with_units

_CLOCK: Final = re.compile(r"(\d{1,2}):(\d\d)(?::(\d\d))?")
_DAYS_BACK: Final = {"today": 0, "yesterday": 1}
FORMS: Final = "'yesterday 17:00', '2 hours ago', '2026-12-17 17:00' or 2026-12-17T17:00:00Z"


def parse_past(text: str, now: datetime) -> datetime:
    """Parse a time in the past, relative to the local time `now`. Raises ValueError."""
    moment = _parse(" ".join(text.lower().split()), now)
    if moment is None:
        raise ValueError(f"{text!r} is not a time; write {FORMS}")
    if moment > now.astimezone():
        raise ValueError(f"{text!r} is {moment:%Y-%m-%d %H:%M:%S}, which is in the future; write {FORMS}")
    return moment


def _parse(text: str, now: datetime) -> datetime | None:
    if text == "now":
        return now.astimezone()
    if (ago_s := parse_with_units(text.removesuffix(" ago"))) is not None:
        try:
            return (now.astimezone() - timedelta(seconds=ago_s)).astimezone()
        except OverflowError:
            return None

    day, _, clock = text.partition(" ")
    days_back = _DAYS_BACK.get(day)
    if days_back is None:  # no day is named, so the whole text is a time of today, or a date
        days_back = 0
        clock = text
    elif not clock:
        return _days_before(now, days_back)

    match = _CLOCK.fullmatch(clock)
    if match is None:
        return _parse_iso(text)
    hour, minute, second = map(int, match.groups("0"))
    try:
        today = now.replace(hour=hour, minute=minute, second=second, microsecond=0)
    except ValueError:
        return None
    return _days_before(today, days_back)


def _days_before(moment: datetime, days: int) -> datetime:
    # By the calendar: a day has 23 or 25 hours now and then.
    return (moment - timedelta(days=days)).astimezone()


def _parse_iso(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text.upper()).astimezone()
    except ValueError, OverflowError:
        return None
