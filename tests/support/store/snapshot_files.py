"""Writing and reading small snapshots."""

import random
from collections.abc import Iterator

from kvstore.model.membership import Configuration, Member
from kvstore.storage.disk import File
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore

MEMBERS = Configuration(index=3, members=(Member("n1", "a:1", "http://a", voter=True, identity="id1"),))
FRAMES = [b"header", b"x" * 5000, random.Random(1).randbytes(3000), b"\0"]


def save(store: SnapshotStore, index: int, frames: list[bytes], term: int = 2) -> SnapshotInfo:
    writer = store.writer(index, term, MEMBERS)
    for frame in frames:
        writer.add(frame)
    return writer.commit()


def read_chunks(file: File, size: int) -> Iterator[tuple[int, bytes]]:
    for offset in range(0, file.size(), size):
        yield offset, file.pread(size, offset)
    file.close()
