"""Where and when a snapshot or a backup comes from. Only its first frame is read."""

from contextlib import closing
from typing import NamedTuple

from kvstore.encryption.envelope import Vault, WrongKey
from kvstore.errors import CorruptData, UnknownFeatureLevel
from kvstore.model.lineage import founding
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.storage.disk import Disk
from kvstore.storage.snapshots import read_snapshot


class SnapshotOrigin(NamedTuple):
    """The founding of a snapshot's cluster (`kvstore.model.lineage`), and the wall clock time of its last write."""

    founding: int | None
    last_write_ms: int


def read_origin(disk: Disk, path: str, vault: Vault) -> SnapshotOrigin | None:
    """The origin of the snapshot at `path`, or None if it cannot be read."""
    loader = Machine.loader()
    try:
        with closing(read_snapshot(disk, path, vault)) as frames:
            loader.add(next(frames, b""))
    except CorruptData, CorruptSnapshot, UnknownFeatureLevel, WrongKey, OSError:
        return None

    header = loader.header
    return SnapshotOrigin(founding(header["settings"], header["revision"]), header["last_stamp"][0])
