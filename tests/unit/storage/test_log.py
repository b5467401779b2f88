"""A journal keeps only the end of its log in memory, and reads the rest from its segments."""

import random
import tracemalloc

import pytest

from kvstore.encryption.envelope import NO_KEYS
from kvstore.errors import CorruptData
from kvstore.model.membership import Configuration
from kvstore.storage.disk import OsDisk
from kvstore.storage.entry import CONFIGURATION
from kvstore.storage.journal import Journal
from kvstore.storage.journal_format import ENTRY_OVERHEAD_BYTES
from kvstore.testing.disk import LOST
from tests.support.store.journal_model import DIRECTORY, FIRST_RECORD_OFFSET, JournalModel, node_disk
from tests.support.store.vaults import vault as vault_with

SEGMENT_BYTES = 12 << 10
with_and_without_keys = pytest.mark.parametrize("vault", [NO_KEYS, vault_with(7)], ids=["plain", "encrypted"])


def filled_journal(disk, vault=NO_KEYS, directory=DIRECTORY, segment_bytes=SEGMENT_BYTES):
    """A journal with the committed entries 2 to 100, each a twentieth of a segment."""
    journal = Journal.open(disk, directory, segment_bytes=segment_bytes, vault=vault, evicts=True)
    for index in range(2, 101):
        journal.append(bytes(segment_bytes // 20), index, term=1)
        journal.set_commit(index)
        journal.sync()
    return journal


def assert_matches_model(model):
    model.check_memory()
    log = model.journal.log
    expected = [entry for entry in model.log.entries if entry[1] > log.first_index]
    assert list(log.entries_after(log.first_index)) == expected
    assert log.tail[0].index <= model.journal.commit_index
    assert (log.term_at(log.first_index - 1), log.term_at(model.log.last + 1)) == (None, None)

    candidates = set(log.configuration_candidates())
    for command, index, term in expected:
        assert log.term_at(index) == term
        assert log.bytes_since(index - 1) - log.bytes_since(index) == ENTRY_OVERHEAD_BYTES + len(command)
        assert command[:1] != CONFIGURATION or (command, index, term) in candidates


@with_and_without_keys
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 60))])
def test_log_reads_back_through_truncations_compactions_and_crashes(seed, vault):
    rng = random.Random(seed)
    disk = node_disk()
    model = JournalModel(disk, SEGMENT_BYTES, vault)
    read_bytes = 0

    for step in range(600):
        journal = model.journal
        last = model.log.last
        draw = rng.random()
        if draw < 0.55:
            model.append(rng.choice([b"\0", b"\0", CONFIGURATION]) + rng.randbytes(rng.choice([0, 20, 100, 900])))
        elif draw < 0.8:
            model.sync()
        elif draw < 0.9:
            model.set_commit(rng.randint(journal.commit_index, last))
        elif draw < 0.96:
            model.set_term(journal.term + 1, None)
            model.truncate(rng.randint(journal.commit_index, last) + 1)
        elif draw < 0.98:
            model.compact(rng.randint(1, journal.durable_commit), 0)
        elif draw < 0.998:
            disk = disk.after_crash(LOST)
            model.reopen(disk)
        else:
            model.reset(last + 5, journal.term, Configuration(index=0, members=()))

        if step % 20 == 0:
            assert_matches_model(model)
            read_bytes += model.journal.log.read_bytes_total
    assert read_bytes


def test_memory_does_not_grow_with_the_log_nor_at_recovery(tmp_path):
    segment_bytes = 1 << 20
    directory = str(tmp_path / "journal")
    tracemalloc.start()
    try:
        journal = filled_journal(OsDisk(), directory=directory, segment_bytes=segment_bytes)
        assert tracemalloc.get_traced_memory()[1] < segment_bytes
        journal.close()
        del journal

        journal = Journal.open(OsDisk(), directory, segment_bytes=segment_bytes, evicts=True)
        assert sum(len(entry[0]) for entry in journal.log.entries_after(1)) > 4.9 * segment_bytes
        current, peak = tracemalloc.get_traced_memory()
        journal.close()
    finally:
        tracemalloc.stop()

    assert current < segment_bytes
    assert peak < 4 * segment_bytes


def test_compaction_waits_for_a_reader_until_it_is_dropped():
    journal = filled_journal(node_disk())
    unread = journal.log.entries_after(50)
    reader = journal.log.entries_after(10, 60)

    def compact():
        for _ in journal.segments:
            journal.compact(100, keep_bytes=0)
        return journal.log.first_index

    assert 1 < compact() <= 10
    assert [entry[1] for entry in reader] == list(range(11, 61))
    assert 10 < compact() <= 50
    del unread
    assert compact() > 50


@with_and_without_keys
@pytest.mark.parametrize("offset", [0, 5, 38, 41, 300, None])
def test_damage_to_evicted_entries_fails_their_read_and_the_next_start(offset, vault):
    disk = node_disk()
    journal = filled_journal(disk, vault)
    path = journal.segments[1].path
    file = disk.open(path)
    if offset is None:
        file.truncate(FIRST_RECORD_OFFSET)
    else:
        file.pwrite(bytes([file.pread(1, FIRST_RECORD_OFFSET + offset)[0] ^ 1]), FIRST_RECORD_OFFSET + offset)

    with pytest.raises(CorruptData, match=path):
        list(journal.log)
    with pytest.raises(CorruptData, match=path):
        Journal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES, vault=vault, evicts=True)
