"""Conversion of arguments: durations, revisions, leases and times. A mistake is refused before anything is sent, with
a message that names the argument and the remedy.

Durations are seconds or a `timedelta`. A lifetime is called `ttl`; the name of every other duration ends in `_s`.
"""

import math
import operator
from datetime import datetime, timedelta
from typing import Any, Final, Literal, Protocol

from kvstore import limits
from kvstore.client.data import Data, maybe_bytes
from kvstore.errors import BadRequest
from kvstore.model.primitives import Level

Duration = float | timedelta
"""Seconds, or a timedelta."""

LevelName = Literal["one", "quorum", "all", "ONE", "QUORUM", "ALL"] | Level
"""How many members a request waits for: one node, a majority, or every member. Any letter case is accepted."""

OMITTED: Final[Any] = ...
"""The default of a write's condition, which tells an omitted one from an explicit None."""


class InvalidArgument(BadRequest, ValueError):
    """An argument whose value a node would refuse. The request was not sent."""


class HasId(Protocol):
    """A lease object."""

    @property
    def id(self) -> int:
        """The id of the lease."""


def seconds(name: str, duration: Duration) -> float:
    """`duration` in seconds. Raises TypeError or InvalidArgument, which name the argument."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    try:
        number = duration if type(duration) in (int, float) else float(duration)
    except TypeError, ValueError:
        raise TypeError(f"'{name}' must be a number of seconds or a timedelta, not {_described(duration)}") from None
    if math.isnan(number):
        raise InvalidArgument(f"'{name}' must be a number of seconds, not nan")
    return number


def optional_seconds(name: str, duration: Duration | None) -> float | None:
    """As `seconds`; None stays None."""
    return None if duration is None else seconds(name, duration)


def lifetime(ttl: Duration) -> float:
    """The seconds of `ttl`, within the bounds of a lease."""
    number = seconds("ttl", ttl)
    if not limits.LEASE_TTL_MS_MIN <= number * 1000 <= limits.LEASE_TTL_MS_MAX:
        min_s = limits.LEASE_TTL_MS_MIN / 1000
        max_days = limits.LEASE_TTL_MS_MAX / 86_400_000
        raise InvalidArgument(f"'ttl' must be between {min_s:g} second and {max_days:g} days, not {number:g} s")
    return number


def revision_number(name: str, revision: int | None) -> int | None:
    """A revision, or None. A record is refused, with the attribute to pass instead."""
    if revision is None or type(revision) is int:
        return revision
    for attribute in ("mod_revision", "revision"):
        if hasattr(revision, attribute):
            raise TypeError(f"'{name}' must be an int, not {type(revision).__name__}. Pass its .{attribute}.")
    return _integer(name, revision, "an int")


def expected_revision(name: str, revision: int | None) -> int | None:
    """The revision that a write is conditional on, or None if it was OMITTED.

    An explicit None raises TypeError. It is the `revision` of a write at level one, and `record and
    record.mod_revision` for an absent key: in both cases the caller counts on a condition.
    """
    if revision is None:
        raise TypeError(
            f"'{name}' is None. For no condition, omit it; for a key that must not exist, pass 0. "
            "A write at level one gets its revision later: take it from wait_receipt(written.receipt)."
        )
    return None if revision is OMITTED else revision_number(name, revision)


def refuse_empty_bounds(**bounds: Data | None) -> None:
    """Raises InvalidArgument if a bound of a delete or a grant is empty, as an unset variable is."""
    for name, bound in bounds.items():
        if maybe_bytes(name, bound) == b"":
            remedy = "For no upper bound, omit it" if name == "end" else 'To begin at the first key, pass start="\\0"'
            raise InvalidArgument(f"'{name}' is empty, so nothing was changed. {remedy}.")


def lease_number(name: str, lease: int | HasId) -> int:
    """The id of a lease, given as such or as a lease object."""
    if getattr(lease, "id", None) == 0:
        raise InvalidArgument(f"'{name}' has not been granted yet. Use it inside its 'with' block.")
    return _integer(name, getattr(lease, "id", lease), "a lease or its id")


def milliseconds(name: str, moment: datetime) -> int:
    """Milliseconds since 1970. A datetime without a time zone is local time."""
    if not isinstance(moment, datetime):
        raise TypeError(
            f"'{name}' must be a datetime, not {_described(moment)}. For example: datetime.now() - timedelta(days=1)"
        )
    return int(moment.timestamp() * 1000)


def _integer(name: str, value: Any, expected: str) -> int:
    try:
        return int(value) if isinstance(value, str) else operator.index(value)
    except TypeError, ValueError:
        raise TypeError(f"'{name}' must be {expected}, not {_described(value)}") from None


def _described(value: object) -> str:
    return repr(value[:40]) if isinstance(value, str) else type(value).__name__


def level_name(level: Any) -> Any:
    """`level` in lower case. What is not text is left as it is, for the error that refuses it."""
    return level.lower() if isinstance(level, str) else level
