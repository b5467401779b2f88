"""Encrypted segments, snapshots and backups: what is refused, where, and that nothing readable is left."""

import errno
import itertools
import random
import struct
from pathlib import Path

import google_crc32c
import pytest

from kvstore import limits
from kvstore.encryption.envelope import NO_KEYS, Vault, WrongKey
from kvstore.encryption.keys import KeyRing
from kvstore.errors import CorruptData
from kvstore.model.membership import Configuration
from kvstore.storage import journal_format as form
from kvstore.storage.disk import OsDisk
from kvstore.storage.encrypted_file import check_if_encrypted, create_encrypted, encrypted_size, open_decrypted
from kvstore.storage.journal import Journal
from kvstore.storage.segments import last_index_before_key
from kvstore.storage.snapshots import SnapshotStore, check_snapshot
from kvstore.testing.disk import KEPT, LOST, SimDisk
from tests.support.store.journal_model import DIRECTORY, FIRST_RECORD_OFFSET, node_disk, record_starts
from tests.support.store.snapshot_files import FRAMES, read_chunks, save
from tests.support.store.vaults import key, ring, vault

SEGMENT_BYTES = 8192 + 6144
FIRST_SEGMENT = f"{DIRECTORY}/{1:016d}.seg"
SECOND_SEGMENT = f"{DIRECTORY}/{2:016d}.seg"
CHUNK_BYTES = limits.ENCRYPTED_CHUNK_BYTES
MARKER = b"PLANTED-d1a7"


def open_journal(disk: SimDisk, keys: Vault) -> Journal:
    return Journal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES, vault=keys)


def write_journal(keys: Vault, groups: int = 4, size: int = 30) -> tuple[SimDisk, Journal]:
    """A journal with groups of two entries, as a killed process leaves it."""
    disk = node_disk()
    journal = open_journal(disk, keys)
    journal.set_term(1, "n1")
    for _ in range(groups):
        append_group(journal, size)
    return disk, journal


def append_group(journal: Journal, size: int = 30) -> None:
    for _ in range(2):
        journal.append(b"\0" + MARKER * (size // len(MARKER)), journal.last_index + 1, term=1)
    journal.sync()


def group_offsets(data: bytes) -> list[int]:
    return [start for start, kind in record_starts(data) if kind == form.KIND_GROUP]


def encrypted_records(data: bytes) -> list[tuple[int, int]]:
    """Start and end of each encrypted record."""
    starts = list(record_starts(data))
    return [(at, after) for (at, kind), (after, _) in itertools.pairwise(starts) if kind == form.KIND_SEALED]


def rewrite(disk: SimDisk, path: str, data: bytes) -> SimDisk:
    found = disk.after_crash(KEPT)
    found.open(path).pwrite(data, 0)
    found.open(path).sync()
    return found


def with_checksum(record: bytes) -> bytes:
    return struct.pack("<I", google_crc32c.value(record[4:])) + record[4:]


# -- the journal


def test_journal_round_trips_with_its_keys_and_leaks_no_plaintext() -> None:
    disk, journal = write_journal(vault(1), groups=60)
    assert len(journal.segments) > 1
    assert open_journal(disk.after_crash(LOST), vault(1)).entries == journal.entries
    assert open_journal(disk.after_crash(LOST), vault(2, 1)).entries == journal.entries
    for name in disk.list(DIRECTORY):
        assert MARKER not in disk.read(f"{DIRECTORY}/{name}")


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        (NO_KEYS, "key 1, and no keys were given"),
        (vault(2, 3), "key 1, and only 2, 3 are there"),
        (Vault(KeyRing(1, {1: key(2)})), "another key 1"),
    ],
    ids=["no keys", "other numbers", "other key with its number"],
)
def test_without_its_key_a_journal_is_not_opened_and_not_changed(keys: Vault, problem: str) -> None:
    disk, _ = write_journal(vault(1))
    before = {name: disk.read(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)}

    with pytest.raises(WrongKey, match=problem) as raised:
        open_journal(disk, keys)
    assert (raised.value.exit_code, raised.value.key_id) == (7, 1)
    assert {name: disk.read(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)} == before


def test_bit_flip_below_the_durable_mark_is_reported_with_position() -> None:
    disk, _ = write_journal(vault(1))
    starts = [start for start, _ in record_starts(disk.read(FIRST_SEGMENT))]

    for offset in [
        *range(320),
        *range(320, FIRST_RECORD_OFFSET, 61),
        *range(FIRST_RECORD_OFFSET, group_offsets(disk.read(FIRST_SEGMENT))[-1], 3),
    ]:
        damaged = disk.after_crash(KEPT)
        damaged.flip(FIRST_SEGMENT, offset, bit=offset % 8)
        with pytest.raises(CorruptData) as raised:
            open_journal(damaged, vault(1))
        assert raised.value.path == FIRST_SEGMENT
        if offset >= FIRST_RECORD_OFFSET:
            assert raised.value.offset == max(start for start in starts if start <= offset)


def tear(disk: SimDisk, offset: int) -> None:
    """Leave the first segment as if nothing from `offset` on had reached the disk."""
    disk.cut(FIRST_SEGMENT, offset)
    disk.open(FIRST_SEGMENT).truncate(SEGMENT_BYTES)


def test_torn_record_group_is_discarded_entirely_wherever_it_was_torn() -> None:
    disk, journal = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)
    last = group_offsets(data)[-1]
    end = len(data.rstrip(b"\0"))

    for size in [*range(last, last + 60), *range(last + 60, end, 7), end - 1]:
        torn = disk.after_crash(KEPT)
        tear(torn, size)
        opened = open_journal(torn, vault(1))
        assert opened.entries == journal.entries[:-2], size

        append_group(opened)
        assert open_journal(torn.after_crash(LOST), vault(1)).entries == opened.entries


def test_tampered_group_with_a_valid_checksum_is_refused() -> None:
    disk, _ = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)

    for start, end in encrypted_records(data)[:2]:
        for offset in range(start + 9, end, 3):
            record = bytearray(data[start:end])
            record[offset - start] ^= 1
            tampered = rewrite(disk, FIRST_SEGMENT, data[:start] + with_checksum(bytes(record)) + data[end:])
            with pytest.raises(CorruptData, match="changed, or belongs to another place") as raised:
                open_journal(tampered, vault(1))
            assert raised.value.offset == start


def test_swapped_groups_are_refused() -> None:
    disk, _ = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)
    (first, first_end), (second, second_end) = encrypted_records(data)[1:3]
    assert first_end - first == second_end - second

    swapped = (
        data[:first] + data[second:second_end] + data[first_end:second] + data[first:first_end] + data[second_end:]
    )
    with pytest.raises(CorruptData, match="belongs to another place"):
        open_journal(rewrite(disk, FIRST_SEGMENT, swapped), vault(1))


def test_plaintext_records_are_refused_in_an_encrypted_segment() -> None:
    disk, journal = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)
    end = list(record_starts(data))[-1][0]
    command = b"\0forged"
    record = form.entry_record_prefix(command, journal.last_index + 1, 1) + command

    with pytest.raises(CorruptData, match="an unencrypted record"):
        open_journal(rewrite(disk, FIRST_SEGMENT, data[:end] + record + data[end + len(record) :]), vault(1))


def test_a_segment_of_another_journal_with_the_same_keys_is_refused() -> None:
    disk, _ = write_journal(vault(1), groups=60)
    other, _ = write_journal(vault(1), groups=60, size=36)
    with pytest.raises(CorruptData):
        open_journal(rewrite(disk, FIRST_SEGMENT, other.read(FIRST_SEGMENT)), vault(1))


def test_tampered_header_with_a_valid_checksum_is_refused() -> None:
    disk, _ = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)
    length = struct.unpack_from("<I", data, 12)[0]

    for offset in range(16, length):
        head = bytearray(data)
        head[offset] ^= 1
        head[8:12] = struct.pack("<I", google_crc32c.value(bytes(head[12:length])))
        with pytest.raises((CorruptData, WrongKey)):
            open_journal(rewrite(disk, FIRST_SEGMENT, bytes(head)), vault(1))


def test_new_active_key_starts_a_segment_and_old_segments_need_the_old_key() -> None:
    keys = vault(1, 2)
    disk, journal = write_journal(keys)

    keys.replace(ring(2, 1))
    journal.switch_to_active_key()
    append_group(journal)
    assert [segment.key_id for segment in journal.segments] == [1, 2]
    behind = last_index_before_key(journal.segments, 2)
    assert behind == journal.segments[-1].base_index
    with pytest.raises(WrongKey):
        open_journal(disk.after_crash(LOST), vault(2))
    assert open_journal(disk.after_crash(LOST), vault(2, 1)).entries == journal.entries

    journal.set_commit(journal.last_index)
    journal.compact(behind, keep_bytes=0)
    journal.sync(force_commit=True)
    assert open_journal(disk.after_crash(LOST), vault(2)).entries[1:] == journal.entries[1:]
    assert last_index_before_key(journal.segments, 2) == 0


def test_journal_switches_from_plain_to_encrypted_and_back() -> None:
    disk, journal = write_journal(NO_KEYS)
    encrypted = open_journal(disk, vault(1))
    append_group(encrypted)
    assert [segment.key_id for segment in encrypted.segments] == [0, 1]

    plain_again = open_journal(disk.after_crash(LOST), vault(1, active=0))
    append_group(plain_again)
    assert [segment.key_id for segment in plain_again.segments] == [0, 1, 0]
    assert plain_again.entries[: len(journal.entries)] == journal.entries
    assert (
        open_journal(disk.after_crash(LOST), vault(1, active=0)).entries[: len(encrypted.entries)] == encrypted.entries
    )


def test_groups_written_at_the_same_offset_have_different_nonces() -> None:
    disk, _ = write_journal(vault(1))
    data = disk.read(FIRST_SEGMENT)
    start, _end = encrypted_records(data)[-1]

    torn = disk.after_crash(KEPT)
    tear(torn, start + 5)
    opened = open_journal(torn, vault(1))
    append_group(opened)

    again = torn.read(FIRST_SEGMENT)
    nonces = [again[at + 9 : at + 21] for at, _ in encrypted_records(again)] + [data[start + 9 : start + 21]]
    assert len(set(nonces)) == len(nonces)


# -- snapshots


def test_snapshot_opens_only_with_its_own_key() -> None:
    disk = node_disk()
    info = save(SnapshotStore(disk, "data/snapshots", vault(5)), index=10, frames=FRAMES)
    assert b"x" * 50 not in disk.read(info.path)

    reopened = SnapshotStore(disk.after_crash(LOST), "data/snapshots", vault(6, 5))
    assert reopened.latest() == info
    assert info.key_id == 5
    assert list(reopened.frames(info)) == FRAMES
    assert not reopened.uses_active_key

    for keys in (NO_KEYS, vault(6), Vault(KeyRing(5, {5: key(6)}))):
        with pytest.raises(WrongKey, match="key 5"):
            SnapshotStore(disk.after_crash(LOST), "data/snapshots", keys).latest()
    assert disk.open_files == 0


def test_snapshot_of_the_same_entry_under_another_key_replaces_it() -> None:
    disk = node_disk()
    keys = vault(1)
    store = SnapshotStore(disk, "data/snapshots", keys)
    save(store, index=10, frames=FRAMES)

    keys.replace(ring(2, 1))
    assert save(store, index=10, frames=FRAMES).key_id == 2
    assert len(disk.list("data/snapshots")) == 1
    assert list(SnapshotStore(disk, "data/snapshots", vault(2)).frames(store.latest())) == FRAMES  # type: ignore[arg-type]


@pytest.mark.parametrize(("sender_key", "receiver_key"), [(1, 2), (1, None), (None, 2)])
def test_snapshot_is_sent_decrypted_and_encrypted_again_by_the_receiver(
    sender_key: int | None, receiver_key: int | None
) -> None:
    from_disk = node_disk()
    disk = node_disk()
    sender = SnapshotStore(from_disk, "data/snapshots", vault(sender_key) if sender_key else NO_KEYS)
    keys = vault(receiver_key) if receiver_key else NO_KEYS
    receiver = SnapshotStore(disk, "data/snapshots", keys)

    save(sender, index=10, frames=[*FRAMES, random.Random(2).randbytes(3 * CHUNK_BYTES)])
    opened = sender.open_latest()
    assert opened is not None
    info, file = opened

    incoming = receiver.incoming(info.index, info.term, info.size)
    for offset, data in read_chunks(file, 7_000):
        incoming.write(offset, data)
    received = incoming.commit()

    assert (received.size, received.key_id) == (info.size, receiver_key or 0)
    again = SnapshotStore(disk.after_crash(LOST), "data/snapshots", keys)
    assert list(again.frames(received)) == list(sender.frames(info))
    assert from_disk.open_files == disk.open_files == 0


def test_backup_is_the_stored_encrypted_file(tmp_path: Path) -> None:
    disk = node_disk()
    store = SnapshotStore(disk, "data/snapshots", vault(5))
    info = save(store, index=10, frames=FRAMES)

    opened = store.open_latest_raw()
    assert opened is not None
    raw_info, raw_file = opened
    data = raw_file.pread(1 << 20, 0)
    assert raw_info.size == len(data) == len(disk.read(info.path)) == encrypted_size(info.size)

    (tmp_path / "backup").write_bytes(data)
    path = str(tmp_path / "backup")
    assert check_if_encrypted(OsDisk(), path) == 5
    assert check_snapshot(OsDisk(), path, vault(5))[:2] == (10, 2)


# -- encrypted files


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_reads_and_writes_work_in_any_chunk_sizes(tmp_path: Path, size: int) -> None:
    rng = random.Random(size)
    path = str(tmp_path / "file")
    content = rng.randbytes(size)
    file, key_id = create_encrypted(OsDisk(), path, vault(4))

    offset = 0
    while offset < size:
        piece = content[offset : offset + rng.randint(1, CHUNK_BYTES)]
        file.pwrite(piece, offset)
        offset += len(piece)

    file.sync()
    file.sync()
    with pytest.raises(ValueError, match="once"):
        file.pwrite(b"more", size)
    file.close()

    found, found_id = open_decrypted(OsDisk(), path, vault(4))
    assert (found.size(), key_id, found_id) == (size, 4, 4)
    assert Path(path).stat().st_size == encrypted_size(size)
    assert found.pread(size + 10, 0) == content

    for _ in range(20):
        start = rng.randint(0, size + 5)
        length = rng.randint(0, 2 * CHUNK_BYTES)
        assert found.pread(length, start) == content[start : start + length]
    found.close()


def sealed_bytes(tmp_path: Path, content: bytes, number: int = 4) -> bytes:
    path = tmp_path / "made"
    path.unlink(missing_ok=True)
    file, _ = create_encrypted(OsDisk(), str(path), vault(number))
    file.pwrite(content, 0)
    file.sync()
    file.close()
    return path.read_bytes()


def read_all(tmp_path: Path, data: bytes, keys: Vault) -> bytes:
    path = tmp_path / "changed"
    path.write_bytes(data)
    file, _ = open_decrypted(OsDisk(), str(path), keys)
    try:
        return file.pread(1 << 30, 0)
    finally:
        file.close()


def test_truncated_or_flipped_file_is_refused_with_or_without_key(tmp_path: Path) -> None:
    data = sealed_bytes(tmp_path, random.Random(1).randbytes(2 * CHUNK_BYTES + 100))
    rng = random.Random(2)
    stored_chunk_bytes = CHUNK_BYTES + 20
    header_bytes = len(data) - 2 * stored_chunk_bytes - 120

    cuts = [
        *range(8, header_bytes + 30),
        header_bytes + stored_chunk_bytes,
        header_bytes + 2 * stored_chunk_bytes,
        *(rng.randrange(8, len(data)) for _ in range(8)),
    ]
    for size in cuts:
        with pytest.raises(CorruptData):
            read_all(tmp_path, data[:size], vault(4))
        with pytest.raises(CorruptData):
            check_if_encrypted(OsDisk(), str(tmp_path / "changed"))

    for offset in [*range(8, header_bytes + 30, 3), *(rng.randrange(8, len(data)) for _ in range(10)), len(data) - 1]:
        flipped = data[:offset] + bytes([data[offset] ^ 4]) + data[offset + 1 :]
        with pytest.raises(CorruptData):
            read_all(tmp_path, flipped, vault(4))
        with pytest.raises(CorruptData):
            check_if_encrypted(OsDisk(), str(tmp_path / "changed"))


def test_swapped_chunks_are_refused_despite_valid_checksums(tmp_path: Path) -> None:
    content = random.Random(1).randbytes(3 * CHUNK_BYTES)
    data = sealed_bytes(tmp_path, content)
    other = sealed_bytes(tmp_path, content)
    stored = CHUNK_BYTES + 20
    header = len(data) - 3 * stored

    def chunk(of: bytes, number: int, position: int, last: bool = False) -> bytes:
        body = of[header + number * stored + 4 : header + (number + 1) * stored]
        crc = google_crc32c.extend(google_crc32c.value(struct.pack("<Q?3x", position, last)), body)
        return struct.pack("<I", crc) + body

    forged = {
        "another place": data[:header]
        + chunk(data, number=1, position=0)
        + chunk(data, number=0, position=1)
        + data[header + 2 * stored :],
        "another file": data[:header] + chunk(other, number=0, position=0) + data[header + stored :],
        "cut at a chunk": data[:header] + chunk(data, number=0, position=0, last=True),
    }
    for forgery, forged_file in forged.items():
        (tmp_path / "changed").write_bytes(forged_file)
        # the checksums alone cannot detect it
        assert check_if_encrypted(OsDisk(), str(tmp_path / "changed")) == 4, forgery
        with pytest.raises(CorruptData, match="belongs to another place"):
            read_all(tmp_path, forged_file, vault(4))
    assert read_all(tmp_path, data, vault(4)) == content


def test_a_write_that_failed_is_never_tried_again_with_other_bytes(tmp_path: Path) -> None:
    disk = node_disk()
    disk.mkdir("data/s")
    file, _ = create_encrypted(disk, "data/s/file", vault(4))

    disk.failing["pwrite"] = errno.EIO
    with pytest.raises(OSError, match="error"):
        file.pwrite(bytes(2 * CHUNK_BYTES), 0)

    disk.failing.clear()
    with pytest.raises(OSError, match="error"):
        file.pwrite(b"other", 0)
    with pytest.raises(OSError, match="error"):
        file.sync()
    file.close()


def test_header_distinguishes_plain_from_encrypted_journals() -> None:
    header = form.SegmentHeader(
        flags=0,
        sequence=3,
        salt=b"12345678",
        previous_end=0,
        base_index=1,
        base_term=0,
        term=2,
        voted_for="n1",
        commit_index=1,
        configuration=Configuration(index=0, members=()),
    )
    plain, start = form.decode_header(form.encode_header(header), "x")
    assert (plain, start) == (header, FIRST_RECORD_OFFSET)

    region, _ = form.encode_sealed_header(header, vault(9), 9)
    found, start = form.decode_header(region, "x")
    assert found._replace(key=None) == header
    assert found.key is not None
    assert (found.key.key_id, start, len(region)) == (9, FIRST_RECORD_OFFSET, FIRST_RECORD_OFFSET)
