"""The data directory: its lock, its identity, and its recovery at a start.

The layout of a data directory:

identity.json     cluster id, node name, random identity, number of starts, first configuration, checksum
lock              held while a process uses the directory
journal/          segments of the log
intents/          the hint log: segments of this node's own writes at level ONE
snapshots/        the latest snapshot
fenced-by-*, unfenced-from-*  see kvstore.node.lineage
diverged-at-*     see kvstore.node.health.divergence
initial_data_bytes  the size of the data at the first start with a bound (kvstore.runtime.memory)
"""

import fcntl
import hashlib
import json
import os
import random
import time
from typing import IO, Any, Final, NamedTuple

import google_crc32c

from kvstore import limits
from kvstore.config import ServerConfig
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import CorruptData, LocalError
from kvstore.model.membership import Configuration, Member
from kvstore.raft import membership
from kvstore.state.machine import Machine
from kvstore.storage.disk import Disk, make_durable_directory, read_file, write_file_atomically
from kvstore.storage.journal import Journal
from kvstore.storage.segments import has_segments, reporting_full_disk
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore, has_snapshot

IDENTITY_FILE = "identity.json"
# A marker file that exists while a restore or recovery is writing the directory (new_cluster).
UNFINISHED_MARKER_FILE = "unfinished"
DIVERGED_MARKER_PREFIX = "diverged-at-"
IDENTITY_BYTES_MAX = 4_096
FORMAT = 1


class Bootstrap(NamedTuple):
    """How a node with an empty data directory becomes a member.

    If `joins` is None, the node founds a new cluster with `members` (name -> HOST:PORT). Otherwise `joins` is the id of
    an existing cluster, which the node joins as a learner until a log entry promotes it. `same_addresses` is true if
    all founding members are expected to be configured with the same addresses.
    """

    name: str
    members: dict[str, str]
    cluster_token: str
    joins: str | None = None
    same_addresses: bool = True


def bootstrap_of(config: ServerConfig) -> Bootstrap:
    """The `Bootstrap` of a node that founds a new cluster with these settings."""
    own_address = config.advertised("peer")
    addresses = {**config.peers, config.name: own_address}
    members = {name: str(address) for name, address in addresses.items()}
    same_addresses = not config.peers_fixed and not own_address.is_wildcard
    return Bootstrap(config.name, members, config.cluster_token, same_addresses=same_addresses)


class Identity(NamedTuple):
    """The cluster and member that a data directory belongs to.

    `identity` is a random id of the directory itself. `incarnation` counts how often a node was started on it.
    """

    cluster_id: str
    name: str
    identity: str
    incarnation: int


class DataDirectory(NamedTuple):
    """An opened and recovered data directory.

    `initial` is the configuration before the first log entry. Its index is 0 if the directory has joined an existing
    cluster.
    """

    identity: Identity
    initial: Configuration
    journal: Journal
    snapshots: SnapshotStore
    machine: Machine
    hints: Journal
    disk: Disk
    path: str
    vault: Vault = NO_KEYS


class UnfinishedDirectory(LocalError):
    """A directory whose restore or recovery did not finish."""

    exit_code = 7


def cluster_id_of(bootstrap: Bootstrap, rng: random.Random) -> str:
    """The id of a new cluster, which every founder computes alike.

    It is a hash of the token and the members' names. Without a token it also covers their peer addresses, provided that
    all members see the same ones. A single node without a token gets a random id.
    """
    token = bootstrap.cluster_token
    if len(bootstrap.members) == 1 and not token:
        return f"{rng.getrandbits(64):016x}"

    members = sorted(bootstrap.members.items())
    if bootstrap.same_addresses and not token:
        lines = [f"{name}={peer}" for name, peer in members]
    else:
        lines = [name for name, _ in members]
    text = "\n".join([token, *lines])
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def open_directory(
    disk: Disk,
    directory: str,
    bootstrap: Bootstrap,
    rng: random.Random,
    *,
    segment_bytes: int = limits.SEGMENT_BYTES,
    vault: Vault = NO_KEYS,
) -> DataDirectory:
    """Open and recover a data directory, or initialize an empty one.

    New files are encrypted with the keys in `vault`. Raises WrongKey if a file cannot be decrypted. Raises CorruptData,
    which names the file, the offset and a remedy, if a file is damaged.
    """
    if disk.exists(os.path.join(directory, UNFINISHED_MARKER_FILE)):
        raise UnfinishedDirectory(
            f"{directory}: a restore or recovery into this directory did not finish. Run the same command again "
            "(kv snapshot restore, kv member recover), then start the node"
        )

    make_durable_directory(disk, directory)
    identity, initial, journal_exists = _load_identity(disk, directory, bootstrap, rng)
    snapshots = SnapshotStore(disk, os.path.join(directory, "snapshots"), vault)

    journal_path = os.path.join(directory, "journal")
    if journal_exists:
        _require_segments(disk, journal_path, "the journal is missing, and with it this node's votes")
    journal = Journal.open(
        disk, journal_path, segment_bytes=segment_bytes, entropy=rng.randbytes, vault=vault, evicts=True
    )

    hints_path = os.path.join(directory, "intents")
    if journal_exists:
        problem = "the hint log is missing, and with it writes that this node may have acknowledged"
        _require_segments(disk, hints_path, problem)

    machine = _load_state(directory, journal, snapshots, initial)
    snapshot = snapshots.latest()
    stored = identity, initial
    is_before_first_election = snapshot is None and journal.term == 0 and journal.last_index == 1
    if is_before_first_election:
        identity, initial = _adopt_current_settings(identity, initial, bootstrap, rng)

    # The configuration is recomputed from the log: after a crash, the journal's copy may be ahead of it or behind it.
    base_configuration = initial if snapshot is None else snapshot.configuration
    journal.set_configuration(
        membership.latest_configuration(journal.log.configuration_candidates(), base_configuration)
    )
    journal.sync()

    hints = Journal.open(
        disk,
        hints_path,
        segment_bytes=min(segment_bytes, limits.HINT_SEGMENT_BYTES),
        entropy=rng.randbytes,
        vault=vault,
        has_snapshots=False,
    )

    if not journal_exists or (identity, initial) != stored:
        write_identity(disk, directory, identity, initial, journal_exists=True)
    return DataDirectory(identity, initial, journal, snapshots, machine, hints, disk, directory, vault)


def _require_segments(disk: Disk, path: str, problem: str) -> None:
    if not has_segments(disk, path):
        raise CorruptData(path, 0, problem, "Restore it from a backup, or replace this member by a new one.")


def record_join(disk: Disk, directory: str, identity: Identity, initial: Configuration) -> None:
    """Store that the directory has joined a cluster, although it was initialized to found one. Raises StorageFull."""
    joined = Configuration(0, initial.members)  # index 0 marks a directory that has joined
    with reporting_full_disk(IDENTITY_FILE):
        write_identity(disk, directory, identity, joined, journal_exists=True)


def has_identity(disk: Disk, directory: str) -> bool:
    """Whether the directory belongs to a node already."""
    return disk.exists(os.path.join(directory, IDENTITY_FILE))


def first_configuration(bootstrap: Bootstrap) -> Configuration:
    """The cluster configuration that applies before the first log entry.

    Its members have no data directory identities yet; the first leader records those (rule M5).
    """
    joins = bootstrap.joins is not None
    learner = bootstrap.name if joins else None
    members = [
        Member(name, peer, http="", voter=name != learner, identity="") for name, peer in bootstrap.members.items()
    ]
    index = 0 if joins else 1  # see `DataDirectory.initial`
    return Configuration(index, tuple(sorted(members)))


def _load_identity(
    disk: Disk, directory: str, bootstrap: Bootstrap, rng: random.Random
) -> tuple[Identity, Configuration, bool]:
    """Count this start in the identity file, which is created if the directory is new.

    Returns the directory's identity, its first configuration, and whether its journal was created.
    """
    path = os.path.join(directory, IDENTITY_FILE)
    if disk.exists(path):
        stored, initial, journal_exists = read_identity(disk, path)
        if stored.name != bootstrap.name:
            raise CorruptData(
                path,
                0,
                f"this directory belongs to node {stored.name!r}, not to {bootstrap.name!r}",
                f"Start it with --name {stored.name}, or give another --data-dir.",
            )
        identity = stored._replace(incarnation=stored.incarnation + 1)
    else:
        if disk.exists(os.path.join(directory, "journal")) or has_snapshot(disk, os.path.join(directory, "snapshots")):
            raise CorruptData(
                path,
                0,
                "missing, although there is a journal or a snapshot",
                "Restore it from a backup; the data cannot be used without it.",
            )
        cluster_id = bootstrap.joins or cluster_id_of(bootstrap, rng)
        identity = Identity(cluster_id, bootstrap.name, f"{rng.getrandbits(64):016x}", incarnation=1)
        initial = first_configuration(bootstrap)
        journal_exists = False

    write_identity(disk, directory, identity, initial, journal_exists=journal_exists)
    return identity, initial, journal_exists


def _adopt_current_settings(
    identity: Identity, initial: Configuration, bootstrap: Bootstrap, rng: random.Random
) -> tuple[Identity, Configuration]:
    """The identity and the first configuration, with the cluster id and the members of `bootstrap`.

    This is for a new cluster of several members that has never held an election, because the settings at its first
    start may have been wrong. For a single or a joining node, nothing changes.
    """
    wanted = first_configuration(bootstrap)
    is_founder = initial.index == 1 and wanted.index == 1  # neither has it joined a cluster, nor was it restored
    if not is_founder or len(wanted.members) < 2:
        return identity, initial
    return identity._replace(cluster_id=cluster_id_of(bootstrap, rng)), wanted


def read_identity(disk: Disk, path: str) -> tuple[Identity, Configuration, bool]:
    """The identity, the first configuration and `journal_exists` from the file at `path`. Raises CorruptData."""
    try:
        stored = json.loads(read_file(disk, path, IDENTITY_BYTES_MAX))
        identity = Identity(
            str(stored["cluster_id"]), str(stored["name"]), str(stored["identity"]), int(stored["incarnation"])
        )
        initial = Configuration.from_wire(stored["configuration"])
        journal_exists = bool(stored["journal_begun"])
        if stored["format"] != FORMAT:
            raise ValueError(f"format {stored['format']!r}")
        checksum = stored.pop("checksum", None)  # releases up to 0.12 write none
        if checksum not in (None, _checksum(stored)):
            raise ValueError("wrong checksum")
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptData(
            path,
            0,
            f"not an identity file ({error})",
            "Restore it from a backup, or replace this member by a new one.",
        ) from error
    return identity, initial, journal_exists


def write_identity(
    disk: Disk, directory: str, identity: Identity, initial: Configuration, *, journal_exists: bool
) -> None:
    """Write the identity file durably.

    `journal_exists` records that the journal was created, so that a later start can treat a missing journal as data
    loss.
    """
    stored = {
        "format": FORMAT,
        **identity._asdict(),
        "configuration": initial.as_wire(),
        "journal_begun": journal_exists,
    }
    stored["checksum"] = _checksum(stored)
    write_file_atomically(disk, directory, IDENTITY_FILE, [json.dumps(stored).encode()])


def _checksum(fields: dict[str, Any]) -> int:
    return int(google_crc32c.value(json.dumps(fields, sort_keys=True).encode()))


def _load_state(directory: str, journal: Journal, snapshots: SnapshotStore, initial: Configuration) -> Machine:
    """Load the newest snapshot into a state machine, and make the log continue from that snapshot.

    This avoids the faults that jepsen-like/regressions lists as facts 10 and 11.
    """
    info = snapshots.latest()
    # The log of a restored directory starts at the index of its first configuration, even before there is a journal.
    log_start = max(journal.log.first_index, initial.index)
    if info is None:
        if log_start > 1:
            raise CorruptData(
                os.path.join(directory, "snapshots"),
                0,
                f"there is no snapshot, but the log starts at index {log_start}",
                "Restore the snapshot from a backup, or replace this member by a new one.",
            )
        return Machine()
    if log_start > info.index:
        raise CorruptData(
            info.path,
            0,
            f"the snapshot ends at index {info.index}, but the log starts only at {log_start}",
            "A newer snapshot or the end of the journal was lost. "
            "Restore it from a backup, or replace this member by a new one.",
        )

    _continue_log_from(journal, info)
    loader = Machine.loader(rehash=False)  # `recovery.record_check` verifies the records
    for frame in snapshots.frames(info):
        loader.add(frame)
    return loader.finish()


def _continue_log_from(journal: Journal, info: SnapshotInfo) -> None:
    """Make the log consistent with the snapshot `info`.

    If the log contains the snapshot's last entry, the log is kept. Otherwise it is discarded and restarts at the
    snapshot. That is needed if the node crashed after it stored a received snapshot, but before it reset its log.
    """
    if journal.term < info.term:
        # A restored directory, or a crash before the term was synced. No vote of that term was sent in either case.
        journal.set_term(info.term, None)
    if journal.log.term_at(info.index) != info.term:
        journal.reset(info.index, info.term, info.configuration)
    elif journal.commit_index < info.index:
        journal.set_commit(info.index)


# -- the lock: one process at a time works on a data directory


# A process that was just killed may hold the lock until its last thread has ended.
_LOCK_WAIT_S: Final = 1.0
_POLL_S: Final = 0.02


class DirectoryInUse(LocalError):
    """Another process works on this data directory."""

    exit_code = 7


LOCK_FILE: Final = "lock"


def lock_directory(directory: str, *, writes: bool = True) -> IO[str]:
    """Lock the directory until the returned file is closed. Blocks for at most a second.

    Readers share the lock. Raises DirectoryInUse if another process is in the way. If `writes` is false and there is no
    lock file yet, raises FileNotFoundError.
    """
    file = open(os.path.join(directory, LOCK_FILE), "w" if writes else "r")  # noqa: SIM115 - held by the caller
    # NFS grants an exclusive lock only on a file that is open for writing.
    mode = fcntl.LOCK_EX if writes else fcntl.LOCK_SH
    deadline = time.perf_counter() + _LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(file, mode | fcntl.LOCK_NB)
            return file
        except OSError:
            if time.perf_counter() > deadline:
                file.close()
                raise DirectoryInUse(f"{directory} is used by another process; stop that one first") from None
            time.sleep(_POLL_S)
