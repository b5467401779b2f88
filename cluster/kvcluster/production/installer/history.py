"""The history of a cluster's plan, which the operator's directory and every host keep.

The plan is a set of named entries (`kvcluster.production.entries`), and each change of the directory appends a
generation. One rule protects the hosts from outdated copies: a host accepts only a history that contains its own, and
stores it before its node changes.

That needs no quorum. Two copies that reach different hosts can both be accepted; each is refused as soon as it reaches
a host of the other. Their histories are then merged, and for each entry the later change wins.
"""

import hashlib
import json
import time
from collections.abc import Container, Iterable, Mapping
from typing import Final, NamedTuple

FORMAT: Final = 1
CLUSTER: Final = "cluster"
"""The entry that identifies the cluster. A restore changes it."""

Entries = dict[str, str]


class Generation(NamedTuple):
    """One change of the plan. In `changes`, None removes an entry. An initial generation has the whole plan."""

    time_s: float
    changes: dict[str, str | None]
    is_initial: bool = False

    @property
    def id(self) -> str:
        """Distinguishes generations that have the same number in different copies."""
        return hashlib.sha256(json.dumps(self, sort_keys=True).encode()).hexdigest()[:16]


class History:
    """Generations, oldest first. Its length is the number of the current generation."""

    def __init__(self, generations: Iterable[Generation] = ()) -> None:
        ordered = sorted(
            generations, key=lambda generation: (not generation.is_initial, generation.time_s, generation.id)
        )
        self._by_id = {generation.id: generation for generation in ordered}
        self.generations = list(self._by_id.values())

    @classmethod
    def starting_with(cls, entries: Entries, time_s: float) -> History:
        """A history of one generation."""
        return cls([Generation(time_s, dict(entries), is_initial=True)])

    @classmethod
    def decode(cls, text: str) -> History:
        """The inverse of `encode`. Raises ValueError."""
        match json.loads(text):
            case {"format": int(number)} if number > FORMAT:
                raise ValueError("it was written by a newer version of kvstore")
            case {"generations": list(rows)}:
                return cls(map(_decode_generation, rows))
        raise ValueError("it has no generations")

    def encode(self) -> str:
        """The history as JSON."""
        return json.dumps({"format": FORMAT, "generations": self.generations}, indent=1) + "\n"

    def __len__(self) -> int:
        return len(self.generations)

    def __or__(self, other: History) -> History:
        return History([*self.generations, *other.generations])

    def __and__(self, other: History) -> History:
        return History(generation for generation in self.generations if generation.id in other._by_id)

    def __sub__(self, other: History) -> History:
        return History(generation for generation in self.generations if generation.id not in other._by_id)

    def restricted_to(self, names: Container[str]) -> History:
        """Only the changes of these entries, without an initial generation."""
        generations = []
        for generation in self.generations:
            changes = {name: value for name, value in generation.changes.items() if name in names}
            if changes and not generation.is_initial:
                generations.append(Generation(generation.time_s, changes))
        return History(generations)

    def contains(self, other: History) -> bool:
        """Whether it has every generation of `other`."""
        return self._by_id.keys() >= other._by_id.keys()

    def has_generation(self, number: int, generation_id: str) -> bool:
        """Like `contains`, for a history of which only the current generation is known. A merge can raise numbers."""
        return generation_id in list(self._by_id)[number - 1 :]

    def is_related(self, other: History) -> bool:
        """Whether both are about the same cluster, or about clusters that restores have made of it."""
        return not set(self.values_of(CLUSTER)).isdisjoint(other.values_of(CLUSTER))

    def up_to(self, number: int) -> History:
        """The first `number` generations."""
        return History(self.generations[:number])

    def entries(self) -> Entries:
        """The current plan."""
        entries: Entries = {}
        for generation in self.generations:
            # Copies of a directory from before 0.13 may each bring an initial generation. Only the newest one counts.
            entries = with_changes({} if generation.is_initial else entries, generation.changes)
        return entries

    def values_of(self, name: str) -> list[str]:
        """Every value that an entry has had, oldest first."""
        return [value for generation in self.generations if (value := generation.changes.get(name)) is not None]

    def removed(self) -> set[str]:
        """The names of the entries that any generation has removed."""
        return {name for generation in self.generations for name, value in generation.changes.items() if value is None}

    def extended_to(self, entries: Entries) -> History:
        """This history, with one more generation if `entries` are not its current plan."""
        if not self:
            return self.starting_with(entries, time.time())
        if not (changes := changes_between(self.entries(), entries)):
            return self
        # The clock of another operator may be ahead.
        time_s = max(time.time(), self.generations[-1].time_s + 0.001)
        return History([*self.generations, Generation(time_s, changes)])


def changes_between(old: Entries, new: Entries) -> dict[str, str | None]:
    """The changes that turn `old` into `new`."""
    return {name: new.get(name) for name in old | new if old.get(name) != new.get(name)}


def with_changes(entries: Entries, changes: Mapping[str, str | None]) -> Entries:
    """A copy of `entries` with `changes` applied."""
    return {name: value for name, value in {**entries, **changes}.items() if value is not None}


def _decode_generation(row: object) -> Generation:
    match row:
        case [float(time_s) | int(time_s), dict(changes), bool(is_initial)]:
            if all(isinstance(value, str | None) for value in changes.values()):
                return Generation(time_s, changes, is_initial)
    raise ValueError("a generation is damaged")
