"""The disk-damage nemeses: recovery truncates a torn tail without loss, and detects a flipped bit."""

import random
from pathlib import Path

import pytest

from kvjepsen.nemesis.disks import flip_random_bit, newest_segment, torn_group
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import CorruptData
from kvstore.storage.disk import OsDisk
from kvstore.storage.journal import Journal
from tests.support.long_cases import long_except
from tests.support.store.vaults import vault

ENTRY_COUNT = 8


def write_unclosed_journal(data: Path, keys: Vault = NO_KEYS) -> Path:
    """A data directory with a journal, as a killed process leaves it: never closed."""
    directory = data / "journal"
    directory.mkdir(parents=True)
    journal = Journal.open(OsDisk(), str(directory), vault=keys)
    journal.set_term(3, "n1")
    for index in range(1, ENTRY_COUNT + 1):
        journal.append(b"x" * (10 * index), journal.entries[-1][1] + 1, 3)
        journal.sync()
    return directory


def recovered_entries(directory: Path, keys: Vault = NO_KEYS) -> list[tuple[bytes, int, int]]:
    journal = Journal.open(OsDisk(), str(directory), vault=keys)
    journal.close()
    return list(journal.entries)


@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("seed", long_except(range(6), range(2)))
def test_torn_record_group_is_truncated_and_earlier_entries_survive(tmp_path: Path, seed: int, keys: Vault) -> None:
    directory = write_unclosed_journal(tmp_path, keys)
    segment = newest_segment(directory, keys)
    torn = torn_group(segment, random.Random(seed))
    with segment.path.open("r+b") as file:
        file.seek(segment.end)
        file.write(torn)

    entries = recovered_entries(directory, keys)

    assert len(entries) == ENTRY_COUNT + 1
    assert entries[-1] == (b"x" * 10 * ENTRY_COUNT, entries[0][1] + ENTRY_COUNT, 3)
    assert segment.path.read_bytes()[segment.end : segment.end + len(torn)] != torn


@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("seed", range(6))
def test_flipped_bit_in_journal_is_always_detected(tmp_path: Path, seed: int, keys: Vault) -> None:
    directory = write_unclosed_journal(tmp_path, keys)
    mark = newest_segment(directory, keys).mark

    _, offset = flip_random_bit(tmp_path, random.Random(seed), keys)

    assert offset < mark
    with pytest.raises(CorruptData, match="offset"):
        Journal.open(OsDisk(), str(directory), vault=keys)


def test_newest_segment_reports_the_log_position(tmp_path: Path) -> None:
    segment = newest_segment(write_unclosed_journal(tmp_path))
    assert segment.last_term == 3
    assert segment.mark < segment.end < segment.size
    assert segment.last_index - ENTRY_COUNT in (0, 1)
