"""Each file of a data directory is missing, empty, truncated, or has a flipped bit.

The directory must open with everything that its node has acknowledged, or be refused. The one exception is a flipped
bit in the last write before a crash, which looks like a torn write. Likewise, a recovery must find everything, or
name what it loses.
"""

import random
from collections import Counter
from contextlib import closing
from functools import partial

import pytest

from kvstore.encryption.envelope import NO_KEYS
from kvstore.errors import CorruptData
from kvstore.model import commands
from kvstore.node.base.directory import Bootstrap, open_directory
from kvstore.node.hinted.records import WriteRecord, read_records
from kvstore.node.recovery.log_replay import recover_state
from kvstore.node.recovery.survivors import Unrecoverable
from kvstore.storage import journal_format as form
from kvstore.storage.entry import REGULAR_ENTRY
from kvstore.storage.journal import Journal
from kvstore.testing import SimCluster
from kvstore.testing.cluster import DATA_DIR, SIM_SEGMENT_BYTES, silence_logs
from kvstore.testing.disk import KEPT, SimDisk
from tests.support.long_cases import long_except
from tests.support.store.failing_disk import FailingDisk
from tests.support.store.journal_model import record_starts
from tests.support.store.sim_levels import ALL, NODES, isolate, write, write_one
from tests.support.store.vaults import vault

FOLDERS = ("journal", "intents", "snapshots")
VALUE = b"v" * 500


def directory_after(writes, keys, *, crashes):
    """The disk of a member that has acknowledged `writes` at level ALL, and as many at level ONE that only it holds."""
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster.vaults["n1"] = keys
        cluster.start_all()
        cluster.run_for(2.0)

        for number in range(writes):
            write(cluster, "n1", b"all/%d" % number, VALUE, ALL)
        cluster.run_for(0.5)

        isolate(cluster, "n1")
        cluster.run_for(2.0)  # a leader would still append the following writes to its log
        for number in range(writes):
            write_one(cluster, "n1", b"one/%d" % number, VALUE)

        if not crashes:
            cluster.run(cluster.stop("n1"))
        return cluster.disks["n1"].after_crash(KEPT)


def contents(disk, keys):
    """Everything that a node finds at its start. Raises CorruptData."""
    bootstrap = Bootstrap("n1", {name: f"{name}:1" for name in NODES}, "")
    opened = open_directory(disk, DATA_DIR, bootstrap, random.Random(1), segment_bytes=SIM_SEGMENT_BYTES, vault=keys)
    journal = opened.journal
    machine = opened.machine
    for command, index, term in journal.log.entries_after(machine.applied_index):
        if command[:1] == REGULAR_ENTRY:
            machine.apply(index, term, commands.decode(command[1:]))
        else:
            machine.skip(index, term)

    return {
        "identity": opened.identity._replace(incarnation=0),
        "members": (opened.initial, journal.configuration),
        "vote": (journal.term, journal.voted_for),
        "last entry": journal.last_term_and_index,
        "keys": len(machine),
        "digest": machine.digest,
        "hints": sum(isinstance(record, WriteRecord) for _, record in read_records(opened.hints)),
    }


def files_of(disk):
    names = [name for name in disk.list(DATA_DIR) if name not in FOLDERS]
    names += [f"{folder}/{name}" for folder in FOLDERS for name in disk.list(f"{DATA_DIR}/{folder}")]
    return [f"{DATA_DIR}/{name}" for name in names]


def last_write(disk, path):
    """The offsets of the last group, if `path` is the last segment of its journal."""
    folder = path.rpartition("/")[0]
    segments = [f"{folder}/{name}" for name in disk.list(folder) if name.endswith(".seg")]
    if segments[-1:] != [path]:
        return range(0)
    starts = list(record_starts(disk.read(path)))
    return range(max(start for start, kind in starts if kind == form.KIND_GROUP), starts[-1][0])


def offsets_in(data, places):
    """About `places` offsets of bytes in use, the last of them, and a few offsets in the unused zeros."""
    used = [offset for offset, byte in enumerate(data) if byte]
    used = used[:: len(used) // places + 1] + used[-1:]
    return sorted({*used, *range(0, len(data), 4_000)})


def kinds_of_damage(disk, path, places, *, crashes):
    """Yields each kind's description, and a function that inflicts it on a disk."""
    yield "missing", partial(SimDisk.remove, path=path)
    looks_torn = last_write(disk, path) if crashes else ()
    for offset in offsets_in(disk.read(path), places):
        yield f"truncated to {offset} bytes", partial(SimDisk.cut, path=path, size=offset)
        if offset not in looks_torn:
            yield f"bit flipped at {offset}", partial(SimDisk.flip, path=path, offset=offset, bit=offset % 8)


def put_back(disk, path, data):
    if disk.exists(path):
        disk.remove(path)
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(data, 0)


@pytest.mark.parametrize("places", [5, pytest.param(400, marks=pytest.mark.long)])
@pytest.mark.parametrize("crashes", long_except([False, True], [False]), ids=["stopped", "killed"])
@pytest.mark.parametrize("keys", long_except([NO_KEYS, vault(1)], [NO_KEYS]), ids=["plain", "encrypted"])
@pytest.mark.parametrize("writes", [2, 18], ids=["one segment", "compacted"])
def test_damaged_directory_opens_whole_or_is_refused(writes, keys, crashes, places):
    disk = directory_after(writes, keys, crashes=crashes)
    whole = contents(disk.after_crash(KEPT), keys)
    assert (whole["keys"], whole["hints"]) == (writes, writes)
    assert disk.exists(f"{DATA_DIR}/journal/{1:016d}.seg") == (writes == 2)
    assert disk.exists(f"{DATA_DIR}/intents/{3:016d}.seg") == (writes > 2)

    outcomes = Counter()
    losses = []
    for path in files_of(disk):
        for kind, inflict in kinds_of_damage(disk, path, places, crashes=crashes):
            damaged = disk.after_crash(KEPT)
            inflict(damaged)
            try:
                found = contents(damaged, keys)
                outcomes["opened"] += 1
            except CorruptData:
                outcomes["refused"] += 1
                with pytest.raises(CorruptData):  # a service manager starts the node again
                    contents(damaged, keys)
                put_back(damaged, path, disk.read(path))
                found = contents(damaged, keys)
            if found != whole:
                losses.append(f"{path}: {kind}")

    print(dict(outcomes))
    assert losses == []
    assert outcomes.keys() == {"opened", "refused"}


@pytest.mark.parametrize("places", [3, pytest.param(100, marks=pytest.mark.long)])
@pytest.mark.parametrize("crashes", long_except([False, True], [True]), ids=["stopped", "killed"])
@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("writes", long_except([2, 18], [18]), ids=["one segment", "compacted"])
def test_damaged_directory_is_recovered_whole_or_the_loss_is_named(writes, keys, crashes, places):
    disk = directory_after(writes, keys, crashes=crashes)
    outcomes = Counter()
    for path in files_of(disk):
        for kind, inflict in kinds_of_damage(disk, path, places, crashes=crashes):
            damaged = disk.after_crash(KEPT)
            inflict(damaged)
            try:
                state = recover_state(damaged, [DATA_DIR], wall_ms=2**42, vault=keys, skip_bad_entries=True)
            except Unrecoverable:
                assert path.endswith(".snap") or kind == "missing", f"{path}: {kind}"
                continue
            assert len(state.machine) == 2 * writes or state.losses, f"{path}: {kind}"
            outcomes["named" if state.losses else "whole"] += 1
    assert outcomes.keys() == {"whole", "named"}


@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("writes", [2, 18], ids=["one segment", "compacted"])
def test_read_error_in_any_block_loses_nothing_or_the_loss_is_named(writes, keys):
    disk = directory_after(writes, keys, crashes=True)
    places = [(f"{DATA_DIR}/{folder}", None) for folder in FOLDERS]
    places += [(path, offset) for path in files_of(disk) for offset in (None, *range(0, len(disk.read(path)), 4096))]
    outcomes = set()
    for path, offset in places:
        try:
            state = recover_state(
                FailingDisk(disk, path, offset), [DATA_DIR], wall_ms=2**42, vault=keys, skip_bad_entries=True
            )
        except Unrecoverable:
            assert "snapshots" in path, (path, offset)
            continue
        assert len(state.machine) == 2 * writes or state.losses, (path, offset)
        outcomes.add("named" if state.losses else "whole")
    assert outcomes == {"whole", "named"}


@pytest.mark.parametrize("folder", FOLDERS)
@pytest.mark.parametrize(
    "kept",
    [pytest.param((), marks=pytest.mark.long), ("spare", "reserve")],
    ids=["empty", "with its preallocated files"],
)
def test_directory_that_has_lost_a_folder_is_refused(folder, kept):
    disk = directory_after(writes=18, keys=NO_KEYS, crashes=False)
    for name in set(disk.list(f"{DATA_DIR}/{folder}")).difference(kept):
        disk.remove(f"{DATA_DIR}/{folder}/{name}")
    with pytest.raises(CorruptData, match=folder):
        contents(disk, NO_KEYS)


def test_damage_in_the_last_write_is_noticed_after_a_stop_even_if_it_filled_its_segment():
    def open_journal(disk):
        return Journal.open(disk, "journal", segment_bytes=SIM_SEGMENT_BYTES)

    with closing(open_journal(SimDisk())) as empty:
        largest = max(size for size in range(SIM_SEGMENT_BYTES) if empty.fits_current_segment(size))

    for size in range(largest - 100, largest + 1):
        disk = SimDisk()
        with closing(open_journal(disk)) as journal:
            journal.append(b"x" * size, index=2, term=0)
            journal.set_commit(2)
            journal.sync()
            path = journal.segments[-1].path
        with closing(open_journal(disk.after_crash(KEPT))) as intact:
            assert intact.last_index == 2

        disk.flip(path, disk.read(path).index(b"x" * size))
        with pytest.raises(CorruptData):
            open_journal(disk)
