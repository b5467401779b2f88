"""Faults of disks: damaged, full, slow, and cut in the middle of a write."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.supervisor import NodeCorrupt, NotReady
from kvjepsen.nemesis import members
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, Field, Sign, Struck
from kvjepsen.run.capabilities import Need
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.encryption.cipher import NONCE_BYTES, Cipher
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import KvError, LocalError, StorageFull
from kvstore.storage import journal_format as form
from kvstore.storage.journal_format import replay_sealed, sealed_group

# No room on the disk of a minority, or of all. By order to `kvjepsen.programs.fault_agent`: allocation fails with
# ENOSPC.

_ALL_SHARE: Final = 0.4
_WRITES_MAX: Final = 80


class DiskFull(Fault):
    """It writes until a segment is full, so that more space is allocated."""

    name = "disk-full"
    title = "the disks of some nodes, or of all, have no room"
    needs = frozenset({Need.PROCESSES, Need.ORDERS})
    sign = Sign.NODES
    nodes_min = 1

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victims = field.names if field.rng.random() < _ALL_SHARE else field.minority()
        struck = Struck(victims, effects=[f"no room at {', '.join(victims)}"])
        try:
            await field.order(victims, full=True)
            yield struck
            refused = await _fill(field)
            if refused:
                struck.effects.append("507 storage_full")
        finally:
            await field.order(victims, full=False)


async def _fill(field: Field) -> bool:
    """Write until it is refused, or enough: whether it was."""
    async with AsyncClient(field.cluster.topology.endpoints, timeout_s=1.0, tls=field.cluster.tls) as client:
        for _ in range(_WRITES_MAX):
            try:
                await client.put(FILLER_KEY, field.rng.randbytes(limits.VALUE_BYTES_MAX))
            except StorageFull:
                return True
            except (KvError, LocalError):
                continue
    return False


# Where a dead node's journal ends, and how much of it was known to be durable: read with the store's own format.


class Segment(NamedTuple):
    """The file that is written to: its records end at `end`; below `mark` a group says that all was durable."""

    path: Path
    size: int
    end: int
    mark: int
    salt: bytes
    last_index: int
    last_term: int
    cipher: Cipher | None = None


def newest_segment(journal: Path, vault: Vault = NO_KEYS) -> Segment:
    """The last segment of the journal in this directory; `vault` opens it. Raises CorruptData, WrongKey."""
    path = max(journal.glob("*.seg"), key=lambda path: int(path.stem))
    data = path.read_bytes()
    header, start = form.decode_header(data, str(path))
    state = form.LogState(header)
    cipher: Cipher | None = None
    if header.key is None:
        found = form.replay(data, start, header.salt, state, str(path))
    else:
        cipher = vault.unwrap(str(path), header.key.key_id, header.key.wrapped, header.key.context)
        found = replay_sealed(data, start, header.salt, state, str(path), cipher)
    _, index, term = state.entries[-1]
    return Segment(path, len(data), found.end, found.mark, header.salt, index, term, cipher)


# A flipped bit on one node's disk, in what was durable: a record of its journal, or its snapshot.
#
# The node must refuse to start, and name the file and an offset: going on without what it had acknowledged could lose
# it. Then it is replaced as an operator would do it: removed by force, its directory emptied, and added again. What it
# alone has acknowledged at level ONE is lost with it, so workloads that write at ONE and this fault do not go together.

_SNAPSHOT_SHARE: Final = 0.4


class DamageMissed(LocalError):
    """A node did not notice that its disk had changed, or did not say where."""


class BitFlip(Fault):
    """One node: of those that are left a majority must be whole."""

    name = "bit-flip"
    title = "a bit changes on a node's disk: it refuses to start, and is replaced"
    needs = frozenset({Need.PROCESSES})
    nodes_min = 3
    loses_ones = True

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victim = field.any()
        await field.blocking(field.cluster.kill, victim)
        data = field.cluster.topology.data_dir(victim)
        path, offset = await field.blocking(flip_somewhere, data, field.rng, field.vault)
        struck = Struck([victim], f"{path.relative_to(data)}:{offset}", held_s=0.0)
        yield struck
        said = await self._refusal(field, victim)
        if path.name not in said or "offset" not in said:
            raise DamageMissed(f"{victim} does not start, but does not name {path} and an offset either:\n{said}")
        struck.effects.append(f"{victim} refused to start, and named {path.name}")
        await members.remove(field, victim, force=True)
        await members.wipe(field, victim)
        await members.add(field, victim)
        struck.effects.append(f"{victim} removed, added anew, and votes")

    async def _refusal(self, field: Field, victim: str) -> str:
        try:
            await field.blocking(field.cluster.start, victim)
            await field.blocking(field.cluster.wait_ready, [victim], READY_S_MAX)
        except NodeCorrupt as refused:
            return str(refused)
        except NotReady as otherwise:
            raise DamageMissed(f"{victim} did not end as a node with a damaged disk must: {otherwise}") from otherwise
        raise DamageMissed(f"{victim} runs, although a bit of what it had made durable is another")


def flip_somewhere(data: Path, rng: random.Random, vault: Vault = NO_KEYS) -> tuple[Path, int]:
    """Change one bit of the newest snapshot, or of the newest journal segment below its last mark: which, and where."""
    snapshots = sorted((data / "snapshots").glob("*.snap"))
    if snapshots and rng.random() < _SNAPSHOT_SHARE:
        path, size = snapshots[-1], snapshots[-1].stat().st_size
    else:
        segment = newest_segment(data / "journal", vault)
        path, size = segment.path, segment.mark
    offset = rng.randrange(size)
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return path, offset


# A slow disk: every fsync of some nodes takes 20 to 150 ms longer. By order to `kvjepsen.programs.fault_agent`.

_SLOW_MS: Final = (20, 150)
_SUM: Final = "kv_journal_sync_seconds_sum"


class SlowSync(Fault):
    """A minority, or the leader."""

    name = "slow-fsync"
    title = "every fsync of some nodes takes 20 to 150 ms longer"
    needs = frozenset({Need.PROCESSES, Need.ORDERS})
    sign = Sign.NODES
    nodes_min = 1
    slow_ms: tuple[float, float] = _SLOW_MS

    async def victims(self, field: Field) -> list[str]:
        """The nodes whose disks are slow."""
        return await field.leader_or_minority()

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victims = await self.victims(field)
        struck = Struck(victims)
        before = [await field.metric(name, _SUM) for name in victims]
        try:
            await field.order(victims, slow_sync_ms=list(self.slow_ms))
            yield struck
        finally:
            await field.order(victims, slow_sync_ms=[0, 0])
        spent = sum([await field.metric(name, _SUM) for name in victims]) - sum(before)
        if spent > self.slow_ms[0] / 1_000:
            struck.effects.append(f"{spent:.2f} s spent in fsync")


class SlowStorage(SlowSync):
    """The storage below all nodes, slower than an election timeout."""

    name = "slow-storage"
    title = "every fsync of all nodes takes 300 to 400 ms longer"
    slow_ms = (300, 400)

    async def victims(self, field: Field) -> list[str]:
        return field.names


# A torn tail: a node dies in the middle of writing a group to its journal, and part of that group is on the disk.
#
# A killed process leaves whole writes behind, so the torn one is put there while the node is dead: above everything
# that it has written, and so above all that anybody was promised. Some of a group's bytes, or sectors of it in the
# wrong order. No whole entry is among them: an entry that no leader has made must not be invented. The node has to
# start, cut it off, and miss nothing of what stood below.

_SECTOR: Final = 512
_COMMAND_BYTES: Final = 3 * _SECTOR


class _Torn(NamedTuple):
    """What was put where."""

    path: Path
    offset: int
    data: bytes

    def is_there(self) -> bool:
        """Whether it still is, byte for byte."""
        if not self.path.exists():
            return False  # the log has been cut since
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return file.read(len(self.data)) == self.data


class TornTail(Fault):
    """A minority, or every node at once."""

    name = "torn-tail"
    title = "nodes die in the middle of a write to the journal, of which a part is on the disk"
    needs = frozenset({Need.PROCESSES})
    nodes_min = 1

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victims = field.names if field.rng.random() < 0.3 else field.minority()
        torn: dict[str, _Torn] = {}
        struck = Struck(victims)
        try:
            for victim in victims:
                await field.blocking(field.cluster.kill, victim)
                torn[victim] = await field.blocking(_tear, field, victim)
            yield struck
        finally:
            for victim in victims:
                await field.blocking(field.cluster.start, victim)
        await field.blocking(field.cluster.wait_ready, victims, READY_S_MAX)
        for victim, what in torn.items():
            if what.is_there():
                raise NotReady(f"{victim} runs, but {len(what.data)} torn bytes at {what.path}:{what.offset} are left")
            struck.effects.append(f"{victim} cut {len(what.data):,} torn bytes at {what.offset:,}")


def _tear(field: Field, victim: str) -> _Torn:
    segment = newest_segment(field.cluster.topology.data_dir(victim) / "journal", field.vault)
    data = torn_group(segment, field.rng)[: segment.size - segment.end]
    with segment.path.open("r+b") as file:
        file.seek(segment.end)
        file.write(data)
    return _Torn(segment.path, segment.end, data)


def torn_group(segment: Segment, rng: random.Random) -> bytes:
    """What a power cut may leave of a group of one entry that was about to be written at the segment's end."""
    command = rng.randbytes(_COMMAND_BYTES)
    group = form.group_record(segment.salt, segment.end, segment.end)
    records = form.entry_head(command, segment.last_index + 1, segment.last_term) + command
    if segment.cipher is None:
        whole = group + records
    else:
        whole = sealed_group(segment.cipher, rng.randbytes(NONCE_BYTES), group, records)
    if rng.random() < 0.5:
        return whole[: rng.randint(form.GROUP_BYTES + 4, len(whole) - 1)]
    lost = rng.randrange(len(whole) // _SECTOR)
    return whole[: lost * _SECTOR] + bytes(_SECTOR) + whole[(lost + 1) * _SECTOR :]
