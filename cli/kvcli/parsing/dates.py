"""Points in time as people write them: `yesterday 17:00`, `2 hours ago`, `monday 9am`, `2026-12-17 17:00`. The zone is
that of the machine, where none is given.
"""

import re
from datetime import datetime, timedelta
from typing import Final

from kvstore.util.durations import parse_with_units

_CLOCK: Final = re.compile(r"(\d{1,2})(?::(\d\d))?(?::(\d\d))?\s*(am|pm)?")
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
    back = _days_back(day, now)
    if back is None:
        back, clock = 0, text or "?"
    if clock:
        match = _CLOCK.fullmatch(clock)
        if match is None or (match[2] is None and match[4] is None):
            return _written_out(text)
        try:
            then = now.replace(hour=_hour(match), minute=int(match[2] or 0), second=int(match[3] or 0), microsecond=0)
        except ValueError:
            return None
    else:
        then = now
    # By the calendar: a day has 23 or 25 hours now and then.
    return (then - timedelta(days=back)).astimezone()


def _days_back(day: str, now: datetime) -> int | None:
    if day in ("today", "yesterday"):
        return int(day == "yesterday")
    names = [name for name in _DAYS if len(day) >= 3 and name.startswith(day)]
    return (now.weekday() - _DAYS.index(names[0])) % 7 or 7 if names else None


def _hour(match: re.Match[str]) -> int:
    hour = int(match[1])
    if match[4] is None:
        return hour
    if not 1 <= hour <= 12:
        raise ValueError(hour)
    return hour % 12 + 12 * (match[4] == "pm")


def _written_out(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text.upper()).astimezone()
    except (ValueError, OverflowError):
        return None
