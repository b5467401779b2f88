"""Mutants that make a node's reports about its files untrue (`kvjepsen.simulator.invariants.storage`)."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from kvstore.node.hinted.hints import HintLog
from kvstore.storage.snapshots import SnapshotStore


@contextmanager
def rotation_ignores_hint_log() -> Iterator[None]:
    """A key rotation is reported as done while the hint log still needs the old key."""
    with mock.patch.object(HintLog, "key_ids", []):
        yield


@contextmanager
def damaged_snapshot_sent_again() -> Iterator[None]:
    """A leader keeps sending a snapshot that it knows to be damaged."""
    original = SnapshotStore.open_latest

    def open_latest(self: SnapshotStore) -> object:
        with mock.patch.object(self, "_damaged", None):
            return original(self)

    with mock.patch.object(SnapshotStore, "open_latest", open_latest):
        yield


STORAGE_MUTANTS = {
    "rotation-ignores-hints": rotation_ignores_hint_log,
    "damaged-snapshot-resent": damaged_snapshot_sent_again,
}
