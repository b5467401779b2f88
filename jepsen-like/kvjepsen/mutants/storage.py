"""Mutants that make a node's reports about its files untrue (`kvjepsen.simulator.invariants.storage`)."""

from unittest import mock

from kvjepsen.mutants import Patch
from kvstore.node.hinted.hints import HintLog
from kvstore.storage.snapshots import SnapshotStore


def rotation_ignores_hint_log() -> Patch:
    """A key rotation is reported as done while the hint log still needs the old key."""
    return mock.patch.object(HintLog, "key_ids", [])


def damaged_snapshot_sent_again() -> Patch:
    """A leader keeps sending a snapshot that it knows to be damaged."""
    original = SnapshotStore.open_latest

    def open_latest(self: SnapshotStore) -> object:
        with mock.patch.object(self, "_damaged", None):
            return original(self)

    return mock.patch.object(SnapshotStore, "open_latest", open_latest)


STORAGE_MUTANTS = {
    "rotation-ignores-hints": rotation_ignores_hint_log,
    "damaged-snapshot-resent": damaged_snapshot_sent_again,
}
