"""The cost of encryption at rest for the journal and for snapshots, measured in one process.

    python -m tests.bench.encryption [--directory DIR]

Each round writes the same group of entries to a plain and an encrypted journal, so that both see the same disk
conditions. The journals are measured with and without fsync.
"""

import argparse
import os
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Final

from kvstore.encryption.cipher import KEY_BYTES
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.encryption.keys import KeyRing
from kvstore.model.membership import Configuration
from kvstore.storage.disk import Disk, OsDisk, OsFile
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotStore
from tests.bench.support import markdown

_FRAME_BYTES: Final = 1 << 20


class _UnsyncedFile(OsFile):
    def sync(self) -> None:
        """Skips the fsync."""


class _UnsyncedDisk(OsDisk):
    """A disk whose files skip the fsync."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        return _UnsyncedFile(os.open(path, os.O_RDWR | (os.O_CREAT | os.O_EXCL if create else 0), 0o600))


def _vaults() -> dict[str, Vault]:
    return {"plain": NO_KEYS, "encrypted": Vault(KeyRing(1, {1: random.Random(1).randbytes(KEY_BYTES)}))}


def measure_journals(disk: Disk, directory: Path, rounds: int, entries: int, size: int) -> dict[str, float]:
    """The median seconds to append and sync `entries` entries of `size` bytes, for each journal."""
    journals = {
        name: Journal.open(disk, str(directory / f"{name}-{entries}-{size}"), vault=vault)
        for name, vault in _vaults().items()
    }
    durations_s: dict[str, list[float]] = {name: [] for name in journals}
    command = random.Random(2).randbytes(size)

    for _ in range(rounds):
        for name, journal in journals.items():
            started = time.perf_counter()
            for _ in range(entries):
                journal.append(command, journal.entries[-1][1] + 1, term=1)
            journal.sync()
            durations_s[name].append(time.perf_counter() - started)

    for journal in journals.values():
        journal.close()
    return {name: statistics.median(seconds) for name, seconds in durations_s.items()}


def measure_snapshots(directory: Path, frames: int) -> dict[str, tuple[float, float]]:
    """Seconds to write and to check a snapshot of `frames` MiB."""
    durations_s = {}
    frame = random.Random(3).randbytes(_FRAME_BYTES // 2) + bytes(_FRAME_BYTES // 2)
    for name, vault in _vaults().items():
        store = SnapshotStore(OsDisk(), str(directory / f"snapshots-{name}"), vault)
        started = time.perf_counter()
        writer = store.writer(index=1, term=1, configuration=Configuration(index=0, members=()))
        for _ in range(frames):
            writer.add(frame)
        info = writer.commit()
        written = time.perf_counter()
        store.check(info.path)
        durations_s[name] = (written - started, time.perf_counter() - written)
    return durations_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", type=Path, help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=500)
    parser.add_argument("--frames", type=int, default=128, help="size of the snapshot in MiB")
    options = parser.parse_args()

    rows = []
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        for entries, size in ((1, 200), (64, 200), (1, 64 << 10), (64, 16 << 10)):
            for mode, disk in (("without fsync", _UnsyncedDisk()), ("with fsync", OsDisk())):
                seconds = measure_journals(disk, Path(directory) / mode, options.rounds, entries, size)
                title = f"{entries} entries of {size:,} bytes, {mode}, us"
                rows.append(_row(title, 1e6 * seconds["plain"], 1e6 * seconds["encrypted"]))
        by_vault = measure_snapshots(Path(directory), options.frames)

    for action, plain_s, encrypted_s in zip(("write", "check"), by_vault["plain"], by_vault["encrypted"], strict=True):
        rows.append(_row(f"{action} a snapshot of {options.frames} MiB, ms", 1e3 * plain_s, 1e3 * encrypted_s))
    print(markdown.table(["", "plain", "encrypted", "difference"], rows))


def _row(title: str, plain: float, encrypted: float) -> list[str]:
    return [title, f"{plain:.1f}", f"{encrypted:.1f}", f"{encrypted - plain:+.1f}"]


if __name__ == "__main__":
    main()
