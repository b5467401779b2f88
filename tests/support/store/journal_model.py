"""A model of the journal's guarantees. Calls go to both the model and a real journal, and the two are compared after a
crash.

The guarantee: everything made durable by the last completed sync is present. Beyond that, the log is one of the logs
that the journal has had since, term and vote are one of the pairs it has had since, and likewise the commit index. No
other or partial state is allowed.
"""

import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.model.membership import Configuration
from kvstore.storage.disk import Disk
from kvstore.storage.entry import NOOP
from kvstore.storage.journal import Journal
from kvstore.testing.disk import SimDisk

DIRECTORY = "data/journal"


def node_disk() -> SimDisk:
    """A disk on which the data directory is already durable, as a node ensures at startup."""
    disk = SimDisk()
    disk.mkdir("data")
    disk.sync_dir("")
    disk.operations = 0
    return disk


class Log(NamedTuple):
    """A log in the model, with entries as (command, index, term).

    The first entry is the base left by a reset; its command is irrelevant.
    """

    entries: tuple[tuple[bytes, int, int], ...]

    @property
    def last(self) -> int:
        return self.entries[-1][1]

    def at(self, index: int) -> tuple[bytes, int, int]:
        return self.entries[index - self.entries[0][1]]

    def matches(self, found: list[tuple[bytes, int, int]]) -> bool:
        """Whether `found` is a suffix of this log."""
        base = found[0][1]
        if not self.entries[0][1] <= base <= self.last:
            return False
        expected = self.entries[base - self.entries[0][1] :]
        return found[0][1:] == expected[0][1:] and tuple(found[1:]) == expected[1:]


class JournalModel:
    """Forwards calls to a real Journal, and tracks the states that recovery may find after a crash."""

    def __init__(self, disk: Disk, segment_bytes: int, vault: Vault = NO_KEYS) -> None:
        self.segment_bytes = segment_bytes
        self.vault = vault
        self.covered = 1  # the index of the newest snapshot; the log may begin there or earlier
        self.logs = [Log(((NOOP, 1, 0),))]
        self.votes: list[tuple[int, str | None]] = [(0, None)]
        self.configurations = [Configuration(index=0, members=())]
        self.commits = [1]
        self.journal = Journal.open(disk, DIRECTORY, segment_bytes=segment_bytes, vault=vault, evicts=True)

    @property
    def log(self) -> Log:
        return self.logs[-1]

    def append(self, command: bytes) -> None:
        _, last, last_term = self.log.entries[-1]
        entry = (command, last + 1, max(last_term, self.votes[-1][0]))
        self.logs.append(Log((*self.log.entries, entry)))
        self.journal.append(*entry)

    def truncate(self, index: int) -> None:
        self.logs.append(Log(self.log.entries[: index - self.log.entries[0][1]]))
        self.journal.truncate(index)

    def set_term(self, term: int, voted_for: str | None) -> None:
        self.votes.append((term, voted_for))
        self.journal.set_term(term, voted_for)

    def set_commit(self, index: int) -> None:
        self.commits.append(max(self.commits[-1], index))
        self.journal.set_commit(index)

    def set_configuration(self, configuration: Configuration) -> None:
        self.configurations.append(configuration)
        self.journal.set_configuration(configuration)

    def sync(self, *, force_commit: bool = False, reserve: bool = False) -> None:
        commits = self.journal.dirty or force_commit
        self.journal.sync(force_commit=force_commit, reserve=reserve)
        self._mark_durable(commits)

    def compact(self, index: int, keep_bytes: int) -> None:
        self.covered = max(self.covered, index)
        self.journal.compact(index, keep_bytes)

    def reset(self, index: int, term: int, configuration: Configuration) -> None:
        self.covered = max(self.covered, index)
        self.logs.append(Log(((NOOP, index, term),)))
        self.configurations.append(configuration)
        self.commits.append(index)
        self.journal.reset(index, term, configuration)
        self._mark_durable(commits=True)

    def renew(self) -> None:
        self.journal.switch_to_active_key()

    def reopen(self, disk: Disk) -> None:
        """Open the journal after a crash, check it against the guarantee, and continue from there."""
        journal = Journal.open(disk, DIRECTORY, segment_bytes=self.segment_bytes, vault=self.vault, evicts=True)
        self.journal = journal

        matching = [log for log in self.logs if log.matches(journal.log[:])]
        assert matching, (
            f"{_summarize_entries(journal.log[:])} is none of {[_summarize_entries(log.entries) for log in self.logs]}"
        )
        assert journal.log.first_index <= max(self.covered, matching[-1].entries[0][1]), (
            "the log begins behind its snapshot"
        )
        assert (journal.term, journal.voted_for) in self.votes
        assert journal.configuration in self.configurations
        assert journal.commit_index in self.commits or journal.commit_index == journal.log.first_index
        assert max(self.commits[0], journal.log.first_index) <= journal.commit_index <= journal.entries[-1][1]
        assert not journal.dirty
        assert (journal.durable_index, journal.durable_term) == (journal.entries[-1][1], journal.term)
        assert journal.durable_commit == journal.commit_index

        self.logs = [matching[-1]]
        self.votes = [(journal.term, journal.voted_for)]
        self.configurations = [journal.configuration]
        self.commits = [journal.commit_index]

    def save_states(self) -> list[list[Any]]:
        """Copy the allowed states, so that `restore_states` can return to them before another crash is tried."""
        return [list(saved) for saved in (self.logs, self.votes, self.configurations, self.commits)]

    def restore_states(self, saved: list[list[Any]]) -> None:
        self.logs, self.votes, self.configurations, self.commits = (list(states) for states in saved)

    def check_memory(self) -> None:
        """Assert that the journal's in-memory state reflects all calls so far."""
        journal = self.journal
        assert self.log.matches(journal.log[:])
        assert (journal.term, journal.voted_for) == self.votes[-1]
        assert journal.configuration == self.configurations[-1]
        assert journal.commit_index == self.commits[-1]
        assert journal.durable_index <= journal.entries[-1][1]

    def _mark_durable(self, commits: bool) -> None:
        del self.logs[:-1], self.votes[:-1], self.configurations[:-1]
        if commits:
            del self.commits[:-1]


def _summarize_entries(entries: list[tuple[bytes, int, int]] | tuple[tuple[bytes, int, int], ...]) -> str:
    return f"{entries[0][1]}..{entries[-1][1]} ({[term for _, _, term in entries][:30]})"


FIRST_RECORD_OFFSET = 8192


def record_starts(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the offset and kind of each record in a segment, and finally the end offset with kind 0."""
    position = FIRST_RECORD_OFFSET
    while position + 9 <= len(data):
        length, kind = struct.unpack_from("<IB", data, position + 4)
        if not length:
            break
        yield position, kind
        position += 8 + length
    yield position, 0
