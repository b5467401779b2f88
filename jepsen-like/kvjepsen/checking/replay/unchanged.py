"""What the comparison `unchanged` of a transaction may give (docs/reference/http-api.md)."""

import math
from fnmatch import fnmatchcase
from typing import NamedTuple

from kvjepsen.checking.replay.leases import Leases
from kvjepsen.checking.replay.model import LEASE, Request
from kvjepsen.checking.replay.timeline import Timeline

_EITHER = (True, False)


class Retention(NamedTuple):
    """What the store is known to have kept throughout a run: its history was never `compacted` beyond that revision."""

    compacted: float = math.inf
    has_all_tombstones: bool = True


def outcomes(
    unchanged: Request, revision: int, timeline: Timeline, leases: Leases, retention: Retention
) -> tuple[bool, ...]:
    """Whether it holds at `revision`. Both are right where the manual lets it fail because the store cannot tell."""
    since = unchanged["since"]
    if since > revision:
        return (False,)
    if not timeline.knows(since, revision):
        return _EITHER

    changed = {key for each in timeline.changed_between(since + 1, revision) for key in timeline.changes[each]}
    if not changed.isdisjoint(unchanged.get("keys", ())):
        return (False,)

    covered = [key for key in changed if _covers(unchanged, key)]
    for key in covered:
        before = timeline.state_at(since).get(key)
        now = timeline.state_at(revision).get(key)
        if (before and not before[LEASE]) or (now and (not now[LEASE] or leases[now[LEASE]].is_own)):
            return (False,)

    # What is left are locks, and keys that came and went. Only the history shows that they do not count.
    can_tell = since >= retention.compacted or (retention.has_all_tombstones and not covered)
    return (True,) if can_tell else _EITHER


def _covers(unchanged: Request, key: str) -> bool:
    if "prefix" not in unchanged or not key.startswith(unchanged["prefix"]):
        return False
    if key in unchanged.get("except_keys", ()):
        return False
    rest = key.removeprefix(unchanged["prefix"])
    return any(fnmatchcase(rest, pattern) for pattern in unchanged.get("patterns", ["*"]))
