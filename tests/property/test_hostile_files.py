"""Arbitrary bytes in a segment, snapshot or backup raise CorruptData or WrongKey.

That holds for plain and encrypted files, with valid or invalid checksums. Reading takes little memory, whatever a
length field claims.
"""

import random
import struct
import tempfile
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import google_crc32c
import msgpack
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.encryption.envelope import NO_KEYS, Vault, WrongKey
from kvstore.errors import CorruptData, UnknownFeatureLevel
from kvstore.model.membership import Configuration
from kvstore.node.recovery.new_cluster import verify
from kvstore.state.machine import Machine
from kvstore.storage.disk import OsDisk
from kvstore.storage.encrypted_file import check_if_encrypted
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotStore
from tests.support.examples import examples
from tests.support.store.backups import busy_machine, write_backup
from tests.support.store.machines import contents_of
from tests.support.store.vaults import vault

MEMORY_BYTES_MAX = 24 << 20
SEGMENT_BYTES = 24 << 10
EXAMPLES = settings(
    max_examples=examples(60),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
KEYS = {"plain": NO_KEYS, "encrypted": vault(1)}
ENCRYPTION_MODES = st.sampled_from(sorted(KEYS))

# Offsets. A header starts with its magic, its checksum and its length; a record with its checksum and its length.
HEADER_CHECKSUM = 8
HEADER_LENGTH = 12
HEADER_BODY = 16
FIRST_RECORD = 8192
RECORD_LENGTH = FIRST_RECORD + 4
RECORD_BODY = FIRST_RECORD + 8
GROUP_END = FIRST_RECORD + 33  # of the record that starts a group; its last 8 bytes are the durable mark


@contextmanager
def assert_bounded_memory() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < MEMORY_BYTES_MAX, f"{peak:,} bytes"


@contextmanager
def temporary_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as directory:
        yield Path(directory)


@cache
def segment(mode: str) -> bytes:
    with temporary_directory() as directory:
        journal = Journal.open(OsDisk(), str(directory / "j"), segment_bytes=SEGMENT_BYTES, vault=KEYS[mode])
        journal.set_term(1, "n1")
        for index in range(2, 30):
            journal.append(b"\0" + bytes([index]) * index, index, 1)
            journal.sync()
        journal.truncate(28)
        journal.close()
        return (directory / "j" / f"{1:016d}.seg").read_bytes()


@cache
def snapshot(mode: str) -> bytes:
    with temporary_directory() as directory:
        store = SnapshotStore(OsDisk(), str(directory), KEYS[mode])
        writer = store.writer(900, 4, Configuration(0, ()))
        for frame in busy_machine().snapshot():
            writer.add(frame)
        return Path(writer.commit().path).read_bytes()


def read_segment(data: bytes, keys: Vault) -> None:
    with temporary_directory() as directory:
        (directory / "j").mkdir()
        (directory / "j" / f"{1:016d}.seg").write_bytes(data)
        Journal.open(OsDisk(), str(directory / "j"), segment_bytes=SEGMENT_BYTES, vault=keys).close()


def read_snapshot(data: bytes, keys: Vault) -> None:
    """Read a snapshot both as a starting node and as a restore does."""
    with temporary_directory() as directory:
        path = directory / "snapshots" / f"{900:020d}-{4:020d}.snap"
        path.parent.mkdir()
        path.write_bytes(data)

        with suppress(CorruptData, WrongKey):
            check_if_encrypted(OsDisk(), str(path))
        with suppress(CorruptData, WrongKey):
            verify(OsDisk(), str(path), keys)

        store = SnapshotStore(OsDisk(), str(path.parent), keys)
        info = store.latest()
        assert info is not None
        for _ in store.frames(info):
            pass


def assert_read_or_refused(read: Callable[[bytes, Vault], None], data: bytes, keys: Vault) -> None:
    with assert_bounded_memory(), suppress(CorruptData, WrongKey):
        read(data, keys)


def checksum(data: bytes | bytearray) -> bytes:
    return struct.pack("<I", google_crc32c.value(bytes(data)))


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Change, cut, move or repeat some bytes, or insert invalid lengths. Sometimes repair the affected checksum."""
    mutated = bytearray(data)
    used = len(data.rstrip(b"\0"))
    for _ in range(rng.randint(1, 3)):
        at = rng.choice([rng.randrange(120), rng.randrange(used), min(used - 1, FIRST_RECORD + rng.randrange(300))])
        damage = rng.choice(["flip a bit", "odd length", "truncate", "repeat", "overwrite", "largest number"])
        at = min(at, len(mutated) - 1)
        if at < 0:
            break

        if damage == "flip a bit":
            mutated[at] ^= 1 << rng.randrange(8)
        elif damage == "odd length":
            mutated[at : at + 4] = rng.choice([b"\xff\xff\xff\xff", b"\0\0\0\0", b"\xff\xff\xff\x7f", rng.randbytes(4)])
        elif damage == "truncate":
            del mutated[at:]
        elif damage == "repeat":
            count = rng.randrange(200)
            mutated[at:at] = mutated[rng.randrange(used) :][:count]
        elif damage == "overwrite":
            mutated[at : at + rng.randrange(40)] = rng.randbytes(rng.randrange(40))
        else:
            mutated[at : at + 8] = b"\xff" * 8

    # Repair the checksum of the header, and that of a segment's first record.
    length = struct.unpack_from("<I", mutated, HEADER_LENGTH)[0] if len(mutated) >= HEADER_BODY else 0
    if rng.random() < 0.7 and HEADER_BODY <= length <= len(mutated):
        mutated[HEADER_CHECKSUM:HEADER_LENGTH] = checksum(mutated[HEADER_LENGTH:length])
    if rng.random() < 0.5 and len(mutated) > RECORD_BODY:
        (length,) = struct.unpack_from("<I", mutated, RECORD_LENGTH)
        if RECORD_BODY + length <= len(mutated):
            mutated[FIRST_RECORD:RECORD_LENGTH] = checksum(mutated[RECORD_LENGTH : RECORD_BODY + length])
    return bytes(mutated)


@EXAMPLES
@given(ENCRYPTION_MODES, st.integers(0, 1 << 32))
def test_mutated_segment_is_read_or_refused(mode: str, seed: int) -> None:
    assert_read_or_refused(read_segment, mutate(segment(mode), random.Random(seed)), KEYS[mode])


@EXAMPLES
@given(ENCRYPTION_MODES, st.integers(0, 1 << 32))
def test_mutated_snapshot_is_read_or_refused(mode: str, seed: int) -> None:
    assert_read_or_refused(read_snapshot, mutate(snapshot(mode), random.Random(seed)), KEYS[mode])


@EXAMPLES
@given(st.sampled_from([b"kvjrnl\r\n", b"kvsnap\r\n", b"kvseal\r\n", b""]), st.binary(max_size=400), ENCRYPTION_MODES)
def test_arbitrary_bytes_are_refused(magic: bytes, rest: bytes, mode: str) -> None:
    for read in (read_segment, read_snapshot):
        with assert_bounded_memory(), pytest.raises((CorruptData, WrongKey)):
            read(magic + rest, KEYS[mode])


def headers() -> Iterator[tuple[Callable[[bytes, Vault], None], bytes]]:
    """Headers with valid checksums and odd votes or configurations, each with the function that reads it."""
    odd: list[Any] = [None, 1, [], [1], [1, 2], [0, [[1]]], [0, [["a"] * 5]], {"a": 1}, [-1, []], b"x", [1 << 63, []]]
    for wire in odd:
        body = struct.pack("<HHIQQ", 1, 0, 0, 900, 4) + msgpack.packb(wire)
        rest = struct.pack("<I", HEADER_BODY + len(body)) + body
        yield read_snapshot, b"kvsnap\r\n" + checksum(rest) + rest

        fixed = struct.pack("<HHIIQ8sQQQQQ", 1, 1, 0, FIRST_RECORD, 1, b"12345678", 0, 1, 0, 0, 1)
        for tail in ([None, wire], wire, [wire, [0, []]]):
            body = fixed + msgpack.packb(tail)
            rest = struct.pack("<I", HEADER_BODY + len(body)) + body
            yield (
                read_segment,
                (b"kvjrnl\r\n" + checksum(rest) + rest).ljust(16384, b"\0"),
            )


def test_odd_headers_with_valid_checksums_are_read_or_refused() -> None:
    for read, data in headers():
        assert_read_or_refused(read, data, NO_KEYS)


@pytest.mark.parametrize("mode", sorted(KEYS))
@pytest.mark.parametrize("mark", [8193, 1 << 40, (1 << 64) - 1])
def test_record_group_that_claims_later_data_is_durable_is_refused(mode: str, mark: int) -> None:
    data = segment(mode)
    group = data[RECORD_LENGTH : GROUP_END - 8] + struct.pack("<Q", mark)

    with pytest.raises(CorruptData, match="another segment or offset"):
        read_segment(data[:FIRST_RECORD] + checksum(group) + group + data[GROUP_END:], KEYS[mode])


def test_lengths_of_4_gib_take_no_memory() -> None:
    largest_length = b"\xff\xff\xff\xff"
    for mode in KEYS:
        data = snapshot(mode)
        (length,) = struct.unpack_from("<I", data, HEADER_LENGTH)
        for at in (HEADER_LENGTH, length, length + 4, length + 8):
            assert_read_or_refused(read_snapshot, data[:at] + largest_length + data[at + 4 :], KEYS[mode])

            # A sparse file that really is as long as the field claims.
            with temporary_directory() as directory, assert_bounded_memory():
                path = directory / "backup"
                path.write_bytes(data[:at] + largest_length + data[at + 4 :])
                with path.open("ab") as file:
                    file.truncate(6 << 30)
                with pytest.raises((CorruptData, WrongKey)):
                    verify(OsDisk(), str(path), KEYS[mode])

        for at in (HEADER_LENGTH, RECORD_LENGTH):
            assert_read_or_refused(
                read_segment, segment(mode)[:at] + largest_length + segment(mode)[at + 4 :], KEYS[mode]
            )

        with temporary_directory() as directory, assert_bounded_memory():
            (directory / "j").mkdir()
            with (directory / "j" / f"{1:016d}.seg").open("wb") as file:
                file.write(segment(mode))
                file.truncate(6 << 30)
            with pytest.raises(CorruptData, match="larger than any segment"):
                Journal.open(OsDisk(), str(directory / "j"), segment_bytes=SEGMENT_BYTES, vault=KEYS[mode])


FRAMES = [msgpack.unpackb(frame, use_list=True) for frame in busy_machine().snapshot()]
CONTENTS = contents_of(map(msgpack.packb, FRAMES))
INVALID_VALUES = st.sampled_from([None, -1, 0, 1 << 63, b"", "x", [], {}, 2.5, True, [[[]]]])


@EXAMPLES
@given(st.integers(0, 1 << 32), INVALID_VALUES)
def test_an_odd_value_anywhere_in_a_backup_is_refused_or_leaves_the_keys_intact(seed: int, odd: Any) -> None:
    """Some values are valid, for example a counter of 0, and the digest covers only the data."""
    rng = random.Random(seed)
    frames = msgpack.unpackb(msgpack.packb(FRAMES))

    container: Any = rng.choice(frames)
    for _ in range(rng.randint(0, 4)):
        children = container.values() if isinstance(container, dict) else container
        inner = [child for child in children if isinstance(child, list | dict)]
        if not inner:
            break
        container = rng.choice(inner)
    if isinstance(container, dict):
        container[rng.choice(sorted(container))] = odd
    elif container:
        container[rng.randrange(len(container))] = odd

    try:
        loaded = contents_of(verify_frames(frames).snapshot())
    except CorruptData, UnknownFeatureLevel:
        return
    assert (loaded["records"], loaded["tombstones"]) == (CONTENTS["records"], CONTENTS["tombstones"])


def verify_frames(frames: list[Any]) -> Machine:
    """Write a backup with right checksums, and load it."""
    with temporary_directory() as directory:
        header = CONTENTS["header"]
        writer = SnapshotStore(OsDisk(), str(directory)).writer(header["index"], header["term"], Configuration(0, ()))
        for frame in frames:
            writer.add(msgpack.packb(frame))
        return verify(OsDisk(), writer.commit().path)[1]


def test_a_backup_with_right_checksums_and_wrong_contents_is_refused() -> None:
    assert contents_of(verify_frames(FRAMES).snapshot()) == CONTENTS

    missing = [FRAMES[:at] + FRAMES[at + 1 :] for at in range(len(FRAMES))]
    repeated = [FRAMES[: at + 1] + FRAMES[at:] for at in range(len(FRAMES))]
    edits = {b"v699": b"v000", b"0699": b"0700", b"0003": b"000!"}  # a value, a key and a tombstone
    edited = [msgpack.unpackb(msgpack.packb(FRAMES).replace(*edit)) for edit in edits.items()]

    for frames in (*missing, *repeated, *edited):
        with pytest.raises(CorruptData):
            verify_frames(frames)


def test_unmutated_sample_files_are_valid(tmp_path: Path) -> None:
    for mode, keys in KEYS.items():
        read_segment(segment(mode), keys)
        read_snapshot(snapshot(mode), keys)
    with pytest.raises(CorruptData):
        read_snapshot(snapshot("plain")[:-1], NO_KEYS)
    assert verify(OsDisk(), write_backup(busy_machine(), tmp_path / "snapshots"))[0].keys > 600
