"""A state machine with varied contents, and its backup."""

from pathlib import Path

from kvstore.model.commands import Origin, compact, delete, grant, open_session, put
from kvstore.model.features import LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.state.machine import Machine
from kvstore.storage.disk import OsDisk
from kvstore.storage.snapshots import SnapshotStore
from tests.support.store.machines import apply, apply_hints, hint_put, new_machine

OLD_CONFIGURATION = Configuration(index=1, members=(Member("n1", "127.0.0.1:9", http="", voter=True, identity="old"),))


def busy_machine(level: int = LEVEL) -> Machine:
    """A machine with records, a tombstone, a lease with a key, a session, an idempotency key, and a level ONE write of
    n2.
    """
    machine = new_machine(level)
    for number in range(700):
        apply(machine, put(b"%04d" % number, b"v%d" % number), at=1_000 + number)

    apply(machine, delete(b"0003"), grant(ttl_ms=5_000), open_session(), at=3_000)
    apply(machine, put(b"leased", b"x", lease=1), put(b"once", b"y", idempotency_token=b"name"), at=3_001)
    origin = Origin("n2", epoch=7, previous_epoch=0, first_sequence=1)
    apply_hints(machine, origin, hint_put(b"one", b"z", ms=3_002), at=3_002)
    apply(machine, compact(12), at=3_003)
    return machine


def write_backup(machine: Machine, directory: Path) -> str:
    machine.skip(machine.applied_index + 1, term=4)
    store = SnapshotStore(OsDisk(), str(directory))
    writer = store.writer(machine.applied_index, machine.applied_term, OLD_CONFIGURATION)
    for frame in machine.snapshot():
        writer.add(frame)
    return writer.commit().path
