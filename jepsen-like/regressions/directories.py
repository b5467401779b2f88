"""Builds a kvstore data directory on a simulated disk that can crash: log entries, and a snapshot of some of them."""

import random

from kvstore.model import commands
from kvstore.model.primitives import Stamp
from kvstore.node.base.directory import Bootstrap, DataDirectory, open_directory
from kvstore.storage.snapshots import SnapshotInfo
from kvstore.testing.disk import SimDisk

SEGMENT_BYTES = 16 << 10


def open_node(disk: SimDisk) -> DataDirectory:
    """Recover the directory of the single node `a`, as the server does at start-up."""
    alone = Bootstrap("a", {"a": "a:1"}, cluster_token="")
    return open_directory(disk, "data", alone, random.Random(1), segment_bytes=SEGMENT_BYTES)


def write(node: DataDirectory, last: int, value: bytes = b"v") -> None:
    """Append, commit and sync entries up to index `last`. Each puts a different key."""
    for index in range(node.journal.last_index + 1, last + 1):
        command = commands.encode([commands.put(b"k%d" % index, value)], Stamp(index, 0, "a", 0))
        node.journal.append(b"\0" + command, index, term=1)
        node.journal.set_commit(index)
        node.journal.sync()


def apply(node: DataDirectory, last: int) -> None:
    """Apply the log up to index `last`."""
    for command, index, term in node.journal.log:
        if node.machine.applied_index < index <= last:
            node.machine.apply(index, term, commands.decode(command[1:]))


def snapshot(node: DataDirectory) -> SnapshotInfo:
    """Take a snapshot of the applied state, without compacting the log."""
    machine = node.machine
    writer = node.snapshots.writer(machine.applied_index, machine.applied_term, node.journal.configuration)
    for frame in machine.snapshot():
        writer.add(frame)
    return writer.commit()
