"""Replaces a snapshot that was damaged on disk while its node ran. The state in memory is intact, so nothing is lost.

The file is verified when a follower rejects it, when it cannot be read, and before it is reused as a backup.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final

from kvstore import limits
from kvstore.errors import KvError
from kvstore.node.base.alarms import SNAPSHOT_DAMAGED, Alarm, Alarms
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.snapshots.compaction import Compaction, Offload
from kvstore.storage.snapshots import SnapshotStore
from kvstore.util.tasks import Tasks

_RETRY_S: Final = 10.0
# The repair may take less than a second. The alarm outlasts it, so that an operator learns of the failing disk.
ALARM_AFTER_REPAIR_S: Final = 3_600.0


class SnapshotRepair:
    """Verifies the newest snapshot on demand. If it is damaged, raises an alarm and writes a new one."""

    def __init__(
        self, context: NodeContext, snapshots: SnapshotStore, compaction: Compaction, offload: Offload, alarms: Alarms
    ) -> None:
        self._context = context
        self._name = context.engine.name
        self._snapshots = snapshots
        self._compaction = compaction
        self._offload = offload
        self._alarms = alarms

        self._tasks = Tasks("snapshot repair", context.loop)
        self._verifying: asyncio.Task[None] | None = None
        self._verified_s = -math.inf
        self._repairing: asyncio.Task[None] | None = None
        snapshots.request_verification = self._start_verification

    def verify_if_it_covers(self, index: int, *, unless_within_s: float) -> asyncio.Task[None] | None:
        """Start to verify the newest snapshot if it covers the log entry `index`, unless that was done so recently."""
        newest = self._snapshots.latest()
        if newest is None or newest.index < index:
            return None
        is_idle = self._verifying is None or self._verifying.done()
        if is_idle and self._context.loop.time() - self._verified_s < unless_within_s:
            return None
        return self._start_verification()

    def close(self) -> None:
        """Stop verifying and repairing."""
        self._tasks.cancel()

    def _start_verification(self) -> asyncio.Task[None]:
        if self._verifying is None or self._verifying.done():
            self._verifying = self._tasks.start(self._verify())
        return self._verifying

    async def _verify(self) -> None:
        problem = await self._offload(self._snapshots.find_new_damage)
        self._verified_s = self._context.loop.time()
        if problem is None:
            return

        self._compaction.failed_total += 1
        if self._repairing is not None:
            self._repairing.cancel()  # or it would clear the new alarm
        self._repairing = self._tasks.start(self._repair(problem))

    async def _repair(self, problem: str) -> None:
        self._set_alarm(f"{problem}; the node cannot restart until it has written a new snapshot")
        while not await self._try_to_replace():
            await asyncio.sleep(_RETRY_S)

        self._set_alarm(f"{problem}; a new snapshot has replaced it")
        await asyncio.sleep(ALARM_AFTER_REPAIR_S)
        self._alarms.clear(SNAPSHOT_DAMAGED, self._name)

    async def _try_to_replace(self) -> bool:
        deadline = self._context.deadline_in(limits.TIMEOUT_MS_MAX / 1000)
        with suppress(KvError, OSError, Expired):  # `Compaction` logs and counts a failed snapshot
            _, file = await self._compaction.open_current_snapshot(self._context.state, deadline)
            file.close()
        return not self._snapshots.is_damaged

    def _set_alarm(self, detail: str) -> None:
        self._alarms.set(Alarm(SNAPSHOT_DAMAGED, self._name, detail))
