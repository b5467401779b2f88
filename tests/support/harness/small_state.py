"""The state machine of the small store, and its sixteen switchable bugs, some of which are implemented here."""

import random
from collections.abc import Callable
from typing import Any

BUGS = (
    "stale read",
    "lost acknowledged write",
    "lost tail after restart",
    "two leaders acknowledging",
    "dirty read of a failed write",
    "double apply of a retried cas",
    "cas that ignores the comparison",
    "delete resurrection",
    "cross-key swap",
    "ALL acknowledged at n-1",
    "acknowledged before fsync",
    "vote forgotten",
    "follower read served as QUORUM",
    "non-monotonic session",
    "replica divergence",
    "commit of an older term's entry",
)

Respond = Callable[..., None]


class Entry:
    """One command in the log. `id` names the request, so that one sent twice is applied once."""

    def __init__(self, term: int, id: Any, f: str, key: str, value: Any, expected_revision: int | None = None) -> None:
        self.term = term
        self.id = id
        self.f = f
        self.key = key
        self.value = value
        self.expected_revision = expected_revision
        # Not drawn from the run's generator: it must be the same on every node, and with every bug.
        self.random_draw = random.Random(repr(id)).random()


class State:
    """The state that results from applying the log."""

    def __init__(self) -> None:
        self.records: dict[str, tuple[Any, int, int]] = {}
        self.revision = 0
        self.results: dict[Any, tuple[Any, ...]] = {}
        self.dirty: dict[str, Any] = {}  # a bug: values of writes that were refused

    def apply(self, entry: Entry, bug: str, *, replayed: bool, deviates: bool) -> tuple[Any, ...]:
        """Apply the entry, and return ("ok", revision, version) or ("fail", error)."""
        if entry.f == "noop":
            return ("ok",)
        if entry.id in self.results and bug != "double apply of a retried cas":
            return self.results[entry.id]
        result = self._apply(entry, bug, replayed=replayed, deviates=deviates)
        self.results[entry.id] = result
        return result

    def _apply(self, entry: Entry, bug: str, *, replayed: bool, deviates: bool) -> tuple[Any, ...]:
        value, revision, version = self.records.get(entry.key, (None, 0, 0))
        if entry.expected_revision is not None and entry.expected_revision != revision:
            return ("fail", "precondition_failed")
        if entry.f == "delete" and value is None:
            return ("fail", "key_not_found")
        if entry.f == "cas" and value != entry.value[0] and bug != "cas that ignores the comparison":
            self.dirty[entry.key] = entry.value[1]
            return ("fail", "precondition_failed")

        self.dirty.pop(entry.key, None)
        new_value = {
            "write": lambda: entry.value,
            "cas": lambda: entry.value[1],
            "delete": lambda: None,
            "increment": lambda: (value or 0) + entry.value,
            "append": lambda: [*(value or []), entry.value],
            "add": lambda: [*(value or []), entry.value],
        }[entry.f]()
        self.revision += 1

        if bug == "replica divergence" and deviates and entry.random_draw < 0.03:
            return ("ok", self.revision, version + 1)
        if entry.f == "delete":
            if not (bug == "delete resurrection" and replayed):
                del self.records[entry.key]
            return ("ok", self.revision, 0)
        self.records[entry.key] = (new_value, self.revision, version + 1)
        return ("ok", self.revision, version + 1)

    def digest(self) -> int:
        return hash(repr(sorted(self.records.items())))
