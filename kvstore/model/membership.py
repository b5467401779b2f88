"""The cluster's configuration: the full list of members, which each change replaces (Raft dissertation 4.1).

A configuration takes effect as soon as it is appended to the log. After the log is truncated, the configuration is
recomputed from the snapshot and the remaining log. Log entries, segment headers and snapshots all store it in the form
that `as_wire` returns.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Member(NamedTuple):
    """A member of the cluster.

    `peer` is its HOST:PORT for other members, and `http` its URL for clients. `identity` is the random id of its data
    directory, "" until the leader has recorded it.
    """

    name: str
    peer: str
    http: str
    voter: bool
    identity: str

    @property
    def is_unregistered_founder(self) -> bool:
        """Whether this is a founder whose identity is not recorded yet. No other voter lacks an identity."""
        return self.voter and not self.identity

    @property
    def is_unregistered_learner(self) -> bool:
        """Whether this member was added, and its identity is not recorded yet."""
        return not self.voter and not self.identity


@dataclass(frozen=True, slots=True)
class Configuration:
    """All members, sorted by name, and the log `index` at which they took effect."""

    index: int
    members: tuple[Member, ...]
    names: tuple[str, ...] = field(init=False, compare=False)
    voters: tuple[str, ...] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        """Cache the sorted names of all members (`names`) and of the `voters`, which every write reads."""
        object.__setattr__(self, "names", tuple(member.name for member in self.members))
        object.__setattr__(self, "voters", tuple(member.name for member in self.members if member.voter))

    def member(self, name: str) -> Member | None:
        """The member called `name`, or None."""
        return next((member for member in self.members if member.name == name), None)

    def as_wire(self) -> list[Any]:
        """The configuration as plain lists, for encoding with msgpack."""
        return [self.index, [list(member) for member in self.members]]

    @classmethod
    def from_wire(cls, wire: Any) -> Configuration:
        """The reverse of `as_wire`. Raises ValueError for anything else."""
        try:
            index, members = wire
            if not isinstance(index, int) or index < 0:
                raise ValueError("index")

            parsed = []
            for name, peer, http, voter, identity in members:
                are_texts = all(isinstance(text, str) for text in (name, peer, http, identity))
                if not are_texts or not isinstance(voter, bool):
                    raise ValueError("member")
                parsed.append(Member(name, peer, http, voter, identity))
        except (TypeError, ValueError) as error:
            raise ValueError(f"not a configuration: {error}") from error
        return cls(index, tuple(sorted(parsed)))


def majority(voters: int) -> int:
    """The smallest number of voters that is more than half of them."""
    return voters // 2 + 1
