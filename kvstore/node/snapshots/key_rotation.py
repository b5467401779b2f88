"""Key rotation: files that use another key than the active one are replaced, even without any writes.

The log and the hint log start a new segment at once, and a snapshot is taken with the active key. After followers
have had some time to fetch the old segments, these are dropped, including the tail that is usually kept. Until then
`in_use` reports the keys that are still needed. Backups are not rewritten.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping

import structlog

from kvstore import limits
from kvstore.encryption.envelope import Vault
from kvstore.errors import KvError
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.hinted.hints import HintLog
from kvstore.node.snapshots.compaction import Compaction
from kvstore.state.machine import MachineOwner
from kvstore.storage.journal import Journal
from kvstore.storage.segments import last_index_before_key
from kvstore.storage.snapshots import SnapshotStore
from kvstore.util.tasks import Tasks

log = structlog.get_logger()


class KeyRotation:
    """Replaces this node's files that use an old encryption key. Does nothing if there are no encryption keys."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        vault: Vault,
        journal: Journal,
        hints: HintLog,
        snapshots: SnapshotStore,
        compaction: Compaction,
        state: MachineOwner,
    ) -> None:
        self._loop = loop
        self._vault = vault
        self._journal = journal
        self._hints = hints
        self._snapshots = snapshots
        self._compaction = compaction
        self._state = state

        self._rotated = asyncio.Event()
        self._since_s = 0.0
        self._tasks = Tasks("key rotation", loop, essential=True)
        self._warned = False

    def start(self) -> None:
        """Start the rotation task. It also replaces files that still had an old key when the node last stopped."""
        if self._vault.has_keys:
            self.on_key_rotated()
            self._tasks.start(self._run())

    def on_key_rotated(self) -> None:
        """Signal that the active key has changed."""
        self._since_s = self._loop.time()
        self._rotated.set()

    def close(self) -> None:
        """Cancel the rotation task."""
        self._tasks.cancel()

    def in_use(self) -> Mapping[int, int]:
        """A map from encryption key id to the number of files that use that key. Id 0 counts unencrypted files."""
        return Counter(self._journal.key_ids + self._hints.key_ids + self._snapshots.key_ids)

    @property
    def done(self) -> bool:
        """Whether all files use the active key."""
        return set(self.in_use()) == {self._vault.active}

    async def _run(self) -> None:
        while True:
            await self._rotated.wait()
            self._rotated.clear()
            if self.done:
                continue

            while not self.done:
                try:
                    await self._replace_old_files()
                except (KvError, OSError, Expired) as error:
                    if not self._warned:
                        log.warning("renewal_waits", error=str(error), active=self._vault.active)
                    self._warned = True
                # Polled: it may be waiting for disk space, for entries to be applied, or for followers.
                await asyncio.sleep(limits.ENCRYPTION_RENEWAL_S)

            self._warned = False
            log.info("all_files_by_active_key", active=self._vault.active)

    async def _replace_old_files(self) -> None:
        self._journal.switch_to_active_key()
        if self._hints.unsettled:
            # An applied hint stays on disk until the commit index is durable, which usually waits for the next write.
            self._journal.save_commit_soon()
            self._hints.release_applied(self._journal.durable_commit)
        self._hints.switch_to_active_key(self._vault.active)
        if self._journal.segments[-1].key_id != self._vault.active:
            return  # the next sync begins the new segment; an earlier snapshot might not cover the old one

        # The segments with an old key can be dropped once a snapshot with the active key covers them.
        machine = self._state.machine
        old_key_index = last_index_before_key(self._journal.segments, self._vault.active)
        newest = self._snapshots.latest()
        covered_index = 0 if newest is None else newest.index
        needs_snapshot = not self._snapshots.uses_active_key or covered_index < old_key_index
        if needs_snapshot and machine.applied_index >= old_key_index:
            deadline = self._loop.time() + limits.TIMEOUT_MS_MAX / 1000
            newest, file = await self._compaction.open_current_snapshot(self._state, deadline)
            file.close()

        # Followers get some time to fetch those segments first.
        if old_key_index and newest is not None and self._loop.time() >= self._since_s + limits.ENCRYPTION_SETTLE_S:
            self._journal.compact(min(old_key_index, newest.index, machine.applied_index), 0)
