"""Disk faults: corruption, a full disk, slow syncs, and torn writes."""

import random
import shutil
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.privileged import copy_tree
from kvcluster.supervisor import NodeCorrupt, NotReady
from kvjepsen.checking.probes import GUARDS
from kvjepsen.nemesis import guards, members
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, EffectScope, Fault, FaultContext, Injection
from kvjepsen.nemesis.power import copy_durably
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.encryption.cipher import NONCE_BYTES, Cipher
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import KvError, LocalError, StorageFull
from kvstore.storage import journal_format as form
from kvstore.storage.journal_format import replay_sealed, sealed_group

# A full disk on a minority or on all nodes: `kvjepsen.programs.fault_agent` makes allocation fail with ENOSPC.

_ALL_NODES_PROBABILITY: Final = 0.4
_WRITES_MAX: Final = 80


class DiskFull(Fault):
    """Simulates a full disk by making allocations of disk space fail.

    To trigger an allocation, the fault writes data until a node needs a new journal segment.
    """

    name = "disk-full"
    title = "the disks of some or all nodes are full"
    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    effect_scope = EffectScope.NODES
    nodes_min = 1

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        targets = context.names if context.rng.random() < _ALL_NODES_PROBABILITY else context.random_minority()
        injection = Injection(targets, effects=[f"disk full at {', '.join(targets)}"])
        try:
            await context.send_command(targets, full=True)
            yield injection

            values = (context.rng.randbytes(limits.VALUE_BYTES_MAX) for _ in range(_WRITES_MAX))
            async with context.client(timeout_s=1.0) as client:
                if await write_until_full(client, FILLER_KEY, values):
                    injection.effects.append("507 storage_full")
        finally:
            await context.send_command(targets, full=False)


async def write_until_full(client: AsyncClient, key: bytes, values: Iterable[bytes]) -> bool:
    """Put the values in turn until one is rejected as StorageFull. Return whether one was."""
    for value in values:
        try:
            await client.put(key, value)
        except StorageFull:
            return True
        except KvError, LocalError:
            continue  # no other error shows that a disk is full
    return False


# Finds the end of a stopped node's journal, and how much of it is known to be durable, using the store's own decoder.


class Segment(NamedTuple):
    """The newest segment file of a node's journal.

    Its records end at the offset `end`. The bytes before the offset `mark` are known to be durable.
    """

    path: Path
    size: int
    end: int
    mark: int
    salt: bytes
    last_index: int
    last_term: int
    cipher: Cipher | None = None


def newest_segment(journal: Path, vault: Vault = NO_KEYS) -> Segment:
    """Read the last segment in the `journal` directory, decrypting with `vault`. Raises CorruptData, WrongKey."""
    path = max(journal.glob("*.seg"), key=lambda path: int(path.stem))
    data = path.read_bytes()
    header, start = form.decode_header(data, str(path))
    state = form.LogState(header)

    cipher: Cipher | None = None
    if header.key is None:
        replayed = form.replay(data, start, header.salt, state, str(path))
    else:
        cipher = vault.unwrap(str(path), header.key.key_id, header.key.wrapped, header.key.context)
        replayed = replay_sealed(data, start, header.salt, state, str(path), cipher)

    _, index, term = state.entries[-1]
    return Segment(path, len(data), replayed.end, replayed.mark, header.salt, index, term, cipher)


# A flipped bit in one node's durable data: a journal record or a snapshot.
#
# The node must refuse to start and report the file and an offset, because continuing could lose acknowledged writes. It
# is then replaced as an operator would: removed by force, wiped, and added again. Writes that only this node
# acknowledged at ONE are lost, so this fault cannot run with workloads that write at ONE.

_SNAPSHOT_PROBABILITY: Final = 0.4


class CorruptionNotDetected(LocalError):
    """A node did not detect corruption on its disk, or did not report its location."""


class BitFlip(Fault):
    """Flips one bit in a node's durable data. Only one node is corrupted, so that an intact majority remains."""

    name = "bit-flip"
    title = "a bit flips on a node's disk: the node refuses to start, and is replaced"
    nodes_min = 3
    destroys_disk = True

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = context.random_node()
        await in_thread(context.cluster.kill, target)
        data = context.cluster.topology.data_dir(target)
        path, offset = await in_thread(flip_random_bit, data, context.rng, context.vault)
        injection = Injection([target], f"{path.relative_to(data)}:{offset}", duration_s=0.0)
        yield injection

        injection.effects.append(await _expect_start_failure(context, target, path))

        await members.remove_member(context, target, force=True)
        await members.wipe_member(context, target)
        await members.add_member(context, target)
        injection.effects.append(f"{target} was replaced, and is a voter again")


class WrongDisk(Fault):
    """Starts a node on damaged data, and then on none. It must refuse both, and then gets its own data back.

    A member that took part without its data could vote twice, and forget writes that it has acknowledged.
    """

    name = "wrong-disk"
    title = "a node is started with a flipped bit, then with an empty disk, and then with its own data"
    nodes_min = 3
    probes = (GUARDS,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = context.random_node()
        data = context.cluster.topology.data_dir(target)
        aside = context.cluster.topology.home(target) / "data.intact"
        injection = Injection([target], duration_s=0.0)
        yield injection

        await context.kill_at_once([target])
        aside.mkdir(mode=0o700)
        await in_thread(copy_tree, data, aside)

        path, _ = await in_thread(flip_random_bit, data, context.rng, context.vault)
        injection.effects.append(await _expect_start_failure(context, target, path))

        await members.wipe_member(context, target)
        await in_thread(context.cluster.start, target)
        await context.wait_until_responding(target)
        await guards.try_non_member(context, target, "a member with an empty disk")
        await context.kill_at_once([target])

        await members.wipe_member(context, target)
        await in_thread(copy_durably, aside, data)
        await in_thread(shutil.rmtree, aside)
        await in_thread(context.cluster.start, target)


async def _expect_start_failure(context: FaultContext, target: str, damaged: Path) -> str:
    """Start `target`, and describe its refusal. Raises CorruptionNotDetected."""
    try:
        await in_thread(context.cluster.start, target)
        await in_thread(context.cluster.wait_ready, [target], READY_S_MAX)
    except NodeCorrupt as error:
        if damaged.name in str(error) and "offset" in str(error):
            return f"{target} refused to start, and named {damaged.name}"
        raise CorruptionNotDetected(
            f"{target} does not start, but does not name {damaged} and an offset either:\n{error}"
        ) from error
    except NotReady as error:
        raise CorruptionNotDetected(f"{target} did not exit with a corruption error: {error}") from error
    raise CorruptionNotDetected(f"{target} started although a bit of {damaged} was flipped")


def flip_random_bit(data: Path, rng: random.Random, vault: Vault = NO_KEYS) -> tuple[Path, int]:
    """Flip one bit in the newest snapshot, or in the durable part of the newest segment. Return (file, offset)."""
    snapshots = sorted((data / "snapshots").glob("*.snap"))
    if snapshots and rng.random() < _SNAPSHOT_PROBABILITY:
        path = snapshots[-1]
        size = path.stat().st_size
    else:
        segment = newest_segment(data / "journal", vault)
        path = segment.path
        size = segment.mark

    offset = rng.randrange(size)
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ (1 << rng.randrange(8))]))
    return path, offset


# A slow disk: `kvjepsen.programs.fault_agent` adds 20 to 150 ms to every fsync on some nodes.

_SYNC_DELAY_RANGE_MS: Final = (20, 150)
_SYNC_SECONDS_METRIC: Final = "kv_journal_sync_seconds_sum"


class SlowSync(Fault):
    """Slows fsync on a minority of the nodes, or on the leader."""

    name = "slow-fsync"
    title = "every fsync of some nodes takes 20 to 150 ms longer"
    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    effect_scope = EffectScope.NODES
    nodes_min = 1
    slow_ms: tuple[float, float] = _SYNC_DELAY_RANGE_MS

    async def choose_targets(self, context: FaultContext) -> list[str]:
        """The nodes whose disks are slow."""
        return await context.leader_or_minority()

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        targets = await self.choose_targets(context)
        injection = Injection(targets)
        seconds_before = await _total_sync_seconds(context, targets)
        try:
            await context.send_command(targets, slow_sync_ms=list(self.slow_ms))
            yield injection
        finally:
            await context.send_command(targets, slow_sync_ms=[0, 0])

        spent = await _total_sync_seconds(context, targets) - seconds_before
        shortest_delay_s = self.slow_ms[0] / 1_000
        if spent > shortest_delay_s:
            injection.effects.append(f"{spent:.2f} s spent in fsync")


async def _total_sync_seconds(context: FaultContext, names: list[str]) -> float:
    return sum([await context.metric(name, _SYNC_SECONDS_METRIC) for name in names])


class SlowStorage(SlowSync):
    """Slows the disks of all nodes, so that an fsync outlasts an election timeout."""

    name = "slow-storage"
    title = "every fsync of all nodes takes 300 to 400 ms longer"
    slow_ms = (300, 400)

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.names


# A torn tail: a node dies while writing a group to its journal, and only part of the group reaches the disk.
#
# A killed process leaves only whole writes, so the torn group is added while the node is down, after everything that it
# has written or acknowledged. It is a prefix of a group, or a group with a missing sector. It never contains a whole
# entry, since that would invent an entry that no leader created. The node must start, truncate the tail, and lose
# nothing before it.

_SECTOR_BYTES: Final = 512
_COMMAND_BYTES: Final = 3 * _SECTOR_BYTES
_TEAR_ALL_PROBABILITY: Final = 0.3


class _TornWrite(NamedTuple):
    """The torn bytes and their location."""

    path: Path
    offset: int
    data: bytes

    def is_on_disk(self) -> bool:
        """Whether the torn bytes are still in the file, unchanged."""
        if not self.path.exists():
            return False  # the segment has been compacted away
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return file.read(len(self.data)) == self.data


class TornTail(Fault):
    """Kills a minority or all nodes, and leaves a partly written record at the end of each one's journal."""

    name = "torn-tail"
    title = "nodes die during a journal write, which reaches the disk only in part"
    nodes_min = 1

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        targets = context.names if context.rng.random() < _TEAR_ALL_PROBABILITY else context.random_minority()
        torn: dict[str, _TornWrite] = {}
        injection = Injection(targets)
        try:
            for target in targets:
                await in_thread(context.cluster.kill, target)
                if tail := await in_thread(_tear_journal, context, target):
                    torn[target] = tail
            yield injection
        finally:
            for target in targets:
                await in_thread(context.cluster.start, target)

        await in_thread(context.cluster.wait_ready, targets, READY_S_MAX)
        for target, tail in torn.items():
            if tail.is_on_disk():
                raise NotReady(f"{target} runs, but {len(tail.data)} torn bytes at {tail.path}:{tail.offset} are left")
            injection.effects.append(f"{target} cut {len(tail.data):,} torn bytes at {tail.offset:,}")


def _tear_journal(context: FaultContext, target: str) -> _TornWrite | None:
    """Returns None if the newest segment has no room for the write."""
    segment = newest_segment(context.cluster.topology.data_dir(target) / "journal", context.vault)
    data = torn_group(segment, context.rng)
    if segment.end + len(data) > segment.size:
        return None

    with segment.path.open("r+b") as file:
        file.seek(segment.end)
        file.write(data)
    return _TornWrite(segment.path, segment.end, data)


def torn_group(segment: Segment, rng: random.Random) -> bytes:
    """Return a torn write: the bytes that might remain if power is lost while one entry is appended to `segment`."""
    command = rng.randbytes(_COMMAND_BYTES)
    group = form.group_record(segment.salt, offset=segment.end, mark=segment.end)
    records = form.entry_record_prefix(command, segment.last_index + 1, segment.last_term) + command
    if segment.cipher is None:
        whole = group + records
    else:
        whole = sealed_group(segment.cipher, rng.randbytes(NONCE_BYTES), group, records)

    # Either the write ends after the group's header and before its last byte, or one of its sectors is missing.
    if rng.random() < 0.5:
        return whole[: rng.randint(form.GROUP_RECORD_BYTES + 4, len(whole) - 1)]
    gap_start = rng.randrange(len(whole) // _SECTOR_BYTES) * _SECTOR_BYTES
    return whole[:gap_start] + bytes(_SECTOR_BYTES) + whole[gap_start + _SECTOR_BYTES :]
