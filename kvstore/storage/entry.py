"""An entry of the Raft log."""

from typing import Final, NamedTuple

# The first byte of a command. 2 and 3 are PySyncObj's pickled kinds, which are never written and refused from peers.
REGULAR_ENTRY: Final = b"\x00"
NOOP: Final = b"\x01"
CONFIGURATION: Final = b"\x04"
ENTRY_KINDS: Final = frozenset(REGULAR_ENTRY + NOOP + CONFIGURATION)


class EntryId(NamedTuple):
    """Identifies an entry. Two logs that both have it are identical up to it (Log Matching, Raft 5.3)."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int


class LogEntry(NamedTuple):
    """A command at its index in the log, with the term of the leader that appended it.

    The first byte of `command` is the kind of the entry. PySyncObj reads the fields by position, in this order.
    """

    command: bytes
    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int

    @property
    def id(self) -> EntryId:
        """The entry's index and term."""
        return EntryId(self.index, self.term)
