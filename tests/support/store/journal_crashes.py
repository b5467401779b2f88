"""A journal workload, and a state machine that crashes its disk."""

import errno
import random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvstore.errors import StorageFull
from kvstore.model.membership import Configuration, Member
from kvstore.storage.journal import JournalFailed
from kvstore.testing.disk import KEPT, LOST, Fate, PowerLoss, SimDisk
from tests.support.store.journal_model import JournalModel, node_disk

UNLIMITED_BYTES = 1 << 40  # the capacity of a disk that has not been filled
SEEDS = range(5)


def members(*names: str, index: int = 0) -> Configuration:
    return Configuration(
        index, tuple(Member(name, f"{name}:1", f"http://{name}", voter=True, identity="") for name in sorted(names))
    )


def workload(model: JournalModel) -> None:
    """Every kind of change, over several segments, with a compaction and two resets."""
    model.set_term(1, voted_for="n1")
    model.set_configuration(members("n1", "n2"))
    model.sync()

    for round_ in range(12):
        for size in (0, 40, 150):
            model.append(b"\0" + bytes([round_]) * size)
        model.set_commit(model.log.last - 2)
        model.sync(force_commit=round_ % 2 == 0)

    model.set_term(2, voted_for=None)
    model.truncate(model.log.last - 1)
    model.append(b"\0second term")
    model.sync()

    model.compact(20, keep_bytes=100)
    model.append(b"\0" + b"large" * 400)
    model.append(b"\0unsynced")
    model.truncate(model.log.last)
    model.set_term(3, voted_for="n2")
    model.sync()

    model.set_commit(model.log.last)
    model.compact(model.log.last, keep_bytes=0)
    model.append(b"\0lost by the reset")
    model.reset(index=100, term=3, configuration=members("n1", "n2", "n3", index=90))
    for _ in range(8):
        model.append(b"\0" + b"x" * 150)
        model.sync()

    model.set_term(7, voted_for="n3")
    model.reset(index=200, term=6, configuration=members("n1"))
    model.append(b"\0after")
    model.sync(force_commit=True)


def crash_outcomes() -> list[Fate]:
    return [LOST, KEPT, *(random.Random(seed).randrange for seed in SEEDS)]


class JournalCrashMachine(RuleBasedStateMachine):
    """Random journal calls. At any disk operation the power may fail, the disk may fill up, or an fsync may fail."""

    @initialize(segment_bytes=st.sampled_from([8192, 8192 + 300, 8192 + 900, 20_000]))
    def begin(self, segment_bytes: int) -> None:
        self.disk = node_disk()
        self.model = JournalModel(self.disk, segment_bytes)

    @rule(sizes=st.lists(st.integers(0, 700), min_size=1, max_size=6))
    def append(self, sizes: list[int]) -> None:
        for size in sizes:
            self.model.append(b"\0" + random.Random(size).randbytes(size))

    @precondition(lambda self: self.model.log.last > self.model.commits[-1])
    @rule(data=st.data())
    def truncate(self, data: st.DataObject) -> None:
        self.model.truncate(data.draw(st.integers(self.model.commits[-1] + 1, self.model.log.last)))

    @rule(voted_for=st.sampled_from([None, "n1", "n2"]), more=st.integers(1, 3))
    def next_term(self, voted_for: str | None, more: int) -> None:
        self.model.set_term(self.model.votes[-1][0] + more, voted_for=voted_for)

    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        self.model.set_commit(data.draw(st.integers(1, self.model.log.last)))

    @rule(names=st.lists(st.sampled_from(["n1", "n2", "n3"]), unique=True))
    def configure(self, names: list[str]) -> None:
        self.model.set_configuration(members(*names, index=self.model.log.last))

    @rule(force_commit=st.booleans(), reserve=st.booleans())
    def sync(self, force_commit: bool, reserve: bool) -> None:
        try:
            self.model.sync(force_commit=force_commit, reserve=reserve)
        except StorageFull:
            assert self.disk.capacity_bytes < UNLIMITED_BYTES

    @rule(data=st.data(), keep_bytes=st.sampled_from([0, 500, 5000]))
    def compact(self, data: st.DataObject, keep_bytes: int) -> None:
        journal = self.model.journal
        index = data.draw(st.integers(1, journal.commit_index))
        bytes_before = journal.bytes_since(journal.entries[0][1]) - journal.bytes_since(index)

        self.model.compact(index, keep_bytes=keep_bytes)

        bytes_kept = journal.bytes_since(journal.entries[0][1]) - journal.bytes_since(index)
        assert bytes_kept >= min(keep_bytes, bytes_before)

    @rule(ahead=st.integers(0, 50))
    def reset(self, ahead: int) -> None:
        _, last, last_term = self.model.log.entries[-1]
        try:
            self.model.reset(last + ahead, last_term, members("n1", index=1))
        except StorageFull:
            assert self.disk.capacity_bytes < UNLIMITED_BYTES
            self.model.logs.pop()
            self.model.configurations.pop()
            self.model.commits.pop()

    @rule(full=st.booleans())
    def fill_or_empty_the_disk(self, full: bool) -> None:
        if not full:
            self.disk.capacity_bytes = UNLIMITED_BYTES
        elif self.disk.capacity_bytes == UNLIMITED_BYTES:
            used_bytes = UNLIMITED_BYTES - SimDisk.free_bytes(self.disk, "")
            self.disk.capacity_bytes = used_bytes

    @rule(after=st.integers(1, 12), act=st.sampled_from(["sync", "compact", "reset"]), randomly=st.randoms())
    def lose_power(self, after: int, act: str, randomly: random.Random) -> None:
        self.disk.crash_at = self.disk.operations + after
        try:
            if act == "sync":
                self.model.sync(force_commit=True)
            elif act == "compact":
                self.model.compact(self.model.journal.commit_index, keep_bytes=0)
            else:
                self.model.reset(self.model.log.last + 3, self.model.log.entries[-1][2], members("n9"))
        except PowerLoss, StorageFull:
            pass

        self._restart(randomly.randrange)

    @rule(randomly=st.randoms(), operation=st.sampled_from(["sync", "pwrite"]))
    def fail(self, randomly: random.Random, operation: str) -> None:
        self.model.append(b"\0something to write")
        self.disk.failing[operation] = errno.EIO
        with pytest.raises((JournalFailed, StorageFull)) as raised:
            self.model.sync()
        if raised.type is JournalFailed:
            with pytest.raises(JournalFailed):
                self.model.journal.sync()
        self.disk.failing.clear()

        # Only the process restarts, so it may read data that is in the page cache but not on disk.
        self.disk.capacity_bytes = UNLIMITED_BYTES
        self.model.journal.close()
        self.model.reopen(self.disk)
        self._restart(randomly.randrange)

    @rule()
    def restart_cleanly(self) -> None:
        base = self.model.journal.entries[0][1:]
        self.model.journal.close()
        self.model.reopen(self.disk)
        assert self.model.journal.entries[0][1:] == base

    def _restart(self, fate: Fate) -> None:
        self.disk = self.disk.after_crash(fate)
        self.disk.capacity_bytes = UNLIMITED_BYTES
        self.model.reopen(self.disk)

    @invariant()
    def memory_matches_model(self) -> None:
        self.model.check_memory()
