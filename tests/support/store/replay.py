"""Applies a log twice, straight through and from snapshot to snapshot, and compares the two after each entry."""

from itertools import islice

from kvstore.model import commands
from kvstore.state.machine import Machine
from kvstore.storage.entry import REGULAR_ENTRY


def _load(frames, *, rehash):
    loader = Machine.loader(rehash=rehash)
    for frame in frames:
        loader.add(frame)
    return loader.finish()


def _apply(machine, entry):
    data, index, term = entry
    if data[:1] == REGULAR_ENTRY:
        return machine.apply(index, term, commands.decode(data[1:]))
    return machine.skip(index, term)


def _summary(machine):
    contents = machine.contents
    return {
        "digest": machine.digest,
        "revision": machine.revision,
        "data_bytes": contents.data_bytes(),
        "compacted": machine.history.compacted,
        "stamp_floor": contents.stamp_floor,
        "eviction_pending": machine.eviction_pending,
        "memory_by_table": contents.memory_by_table(),
        "database_usage": machine.database_usage(),
    }


def check_replays_agree(entries, rng):
    """`entries` start at index 2. Returns the final digest, and the number of snapshots that were loaded."""
    straight = Machine()
    twin = Machine()
    frames = None  # of the snapshot that the twin is writing, if any
    loaded = 0

    for entry in entries:
        assert _apply(straight, entry) == _apply(twin, entry), entry
        assert _summary(straight) == _summary(twin), entry

        if frames is None:
            if rng.random() < 0.1:
                frames = twin.snapshot()
                frames_read = []
                entries_since = []
            continue

        entries_since.append(entry)
        if rng.random() < 0.5:
            frames_read += islice(frames, rng.randint(1, 6))  # as on a node, entries are applied while it is written
            continue

        twin = _load([*frames_read, *frames], rehash=rng.random() < 0.5)
        frames = None
        loaded += 1
        for missed in entries_since:
            _apply(twin, missed)
        assert list(twin.snapshot()) == list(straight.snapshot()), entry

    digest = straight.digest
    straight.reset_for_new_cluster()
    _load(straight.snapshot(), rehash=True)
    return digest, loaded
