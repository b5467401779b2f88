"""Reclaims disk space after deletes, which free space only once a snapshot has replaced the log.

Regular snapshots are due when the log has grown, and deletes hardly add to it. So a node also takes a snapshot when its
state has shrunk. While its disk is full, it tries again whenever it has applied something new.

A follower whose disk filled before the others' cannot store the deletes. It needs the leader's snapshot, so the leader
keeps that up to date while such a follower waits.

This module also drops old log segments. The journal itself does that only when it syncs, and a follower may still have
needed them when the snapshot was taken.
"""

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from kvstore import limits
from kvstore.errors import KvError, StorageFull
from kvstore.model import commands
from kvstore.node.admission.proposals import NotProposed, Proposals
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.snapshots.compaction import Compaction
from kvstore.raft.node import RaftNode
from kvstore.state.machine import MachineOwner
from kvstore.storage.snapshots import SnapshotStore
from kvstore.util.tasks import Tasks

# The pause between two steps of dropping the log.
RECLAIM_PAUSE_S: Final = 0.005
# After a snapshot for a full follower, the next one waits this long, or this many times as long as it took.
FOLLOWER_SNAPSHOT_PAUSE_S_MIN: Final = 10.0
FOLLOWER_SNAPSHOT_PAUSE_FACTOR: Final = 10
# A full disk has less than a segment free.
FOLLOWER_SNAPSHOT_BYTES_MAX: Final = limits.SEGMENT_BYTES

log = structlog.get_logger()


class DiskRecovery:
    """Checks periodically whether a snapshot would free disk space, from `start` until `close`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        engine: RaftNode,
        proposals: Proposals,
        snapshots: SnapshotStore,
        compaction: Compaction,
        state: MachineOwner,
    ) -> None:
        self._loop = loop
        self._engine = engine
        self._proposals = proposals
        self._snapshots = snapshots
        self._compaction = compaction
        self._state = state
        self._tasks = Tasks("disk recovery", loop, essential=True)
        self._follower_snapshot_at = 0.0

    def start(self) -> None:
        """Start checking."""
        self._tasks.start(self._run())

    def close(self) -> None:
        """Stop checking."""
        self._tasks.cancel()

    async def _run(self) -> None:
        attempted_index = 0
        followers_were_stuck = False
        while True:
            await asyncio.sleep(limits.DISK_RECOVERY_CHECK_S)
            if not self._engine.full:
                self._compaction.snapshot_if_state_shrank(self._state.machine)
                self._compaction.snapshot_if_log_grew(self._state.machine)  # less free space shortens the interval
                await self._snapshot_for_full_follower()
            elif self._state.machine.applied_index > attempted_index:
                attempted_index = self._state.machine.applied_index
                await self._take_snapshot()

            # Only the leader can drop the history. Its followers get one interval to find room for it in a snapshot.
            followers_are_stuck = self._history_fills_followers()
            if followers_are_stuck and followers_were_stuck:
                with suppress(KvError, OSError, NotProposed):
                    await self._drop_history()
            followers_were_stuck = followers_are_stuck

            await self._drop_old_log_segments()

    async def _snapshot_for_full_follower(self) -> None:
        """Bring the snapshot up to date if a follower waits for one, and it may be small enough."""
        lead = self._engine.leadership
        if lead is None or not lead.disks.has_full_follower_behind(self._state.machine.applied_index):
            return
        if self._compaction.next_snapshot_bytes_min(self._state.machine) > FOLLOWER_SNAPSHOT_BYTES_MAX:
            return
        began = self._loop.time()
        if began < self._follower_snapshot_at:
            return

        await self._take_snapshot()
        ended = self._loop.time()
        pause_s = max(FOLLOWER_SNAPSHOT_PAUSE_S_MIN, FOLLOWER_SNAPSHOT_PAUSE_FACTOR * (ended - began))
        self._follower_snapshot_at = ended + pause_s

    def _history_fills_followers(self) -> bool:
        """Whether this leader has room but a majority has none, and most of the state is history."""
        engine = self._engine
        machine = self._state.machine
        return engine.storage_full() and not engine.full and machine.history.size_bytes > machine.contents.data_bytes()

    async def _drop_old_log_segments(self) -> None:
        while (newest := self._snapshots.latest()) is not None:
            if not self._engine.compact(newest, has_spare_room=self._compaction.has_spare_room()):
                return
            await asyncio.sleep(RECLAIM_PAUSE_S)

    async def _take_snapshot(self) -> None:
        deadline = self._loop.time() + limits.TIMEOUT_MS_MAX / 1000
        # A failed snapshot is logged and counted by `Compaction`.
        with suppress(KvError, OSError, Expired, NotProposed):
            try:
                _, file = await self._compaction.open_current_snapshot(self._state, deadline)
                file.close()
            except StorageFull:
                await self._drop_history()

    async def _drop_history(self) -> None:
        """On the leader, discard old revisions if the disks are too full for a snapshot that includes them.

        Deleting keys does not free enough space, because the history still holds their values.
        """
        machine = self._state.machine
        worthwhile = machine.history.size_bytes >= limits.DISK_RECOVERY_HISTORY_BYTES_MIN
        if worthwhile and self._engine.storage_full() and machine.contents.data_bytes() < self._snapshots.free_bytes():
            log.warning(
                "history_compacted", revision=machine.revision, reason="no room for a snapshot that includes it"
            )
            await self._proposals.add(commands.checked(commands.compact(machine.revision), machine.auth.revision))
