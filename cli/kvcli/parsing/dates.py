"""Points in time as people write them: `yesterday 17:00`, `2 hours ago`, `monday 9am`, `2026-12-17 17:00`. The zone is
that of the machine, where none is given.
"""

import re
from datetime import datetime, timedelta
from typing import Final

from kvstore.util.durations import parse_with_units

_CLOCK: Final = re.compile(r"(?P<hour>\d{1,2})(?::(?P<minute>\d\d))?(?::(?P<second>\d\d))?\s*(?P<am_pm>am|pm)?")
_DAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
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
    days_back = _days_back(day, now)
    if days_back is None:  # no day is named, so the whole text is a time of today, or a date
        days_back = 0
        clock = text
    elif not clock:
        return _days_before(now, days_back)

    match = _CLOCK.fullmatch(clock)
    if match is None or not (match["minute"] or match["am_pm"]):  # a bare number is no time of day
        return _parse_iso(text)
    try:
        today = _at_time_of_day(now, match)
    except ValueError:
        return None
    return _days_before(today, days_back)


def _days_before(moment: datetime, days: int) -> datetime:
    # By the calendar: a day has 23 or 25 hours now and then.
    return (moment - timedelta(days=days)).astimezone()


def _days_back(day: str, now: datetime) -> int | None:
    """How many days ago `day` was, or None if it names no day. On a Monday, "mon" is a week ago."""
    if day == "today":
        return 0
    if day == "yesterday":
        return 1
    for weekday, name in enumerate(_DAYS):
        if len(day) >= 3 and name.startswith(day):
            return (now.weekday() - weekday) % 7 or 7
    return None


def _at_time_of_day(day: datetime, clock: re.Match[str]) -> datetime:
    """`day` at the time that `_CLOCK` has matched. Raises ValueError if there is no such time."""
    hour = int(clock["hour"])
    if clock["am_pm"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if clock["am_pm"] == "pm" else 0)
    return day.replace(hour=hour, minute=int(clock["minute"] or 0), second=int(clock["second"] or 0), microsecond=0)


def _parse_iso(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text.upper()).astimezone()
    except (ValueError, OverflowError):
        return None
