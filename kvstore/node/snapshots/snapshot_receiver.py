"""Stores and loads a snapshot from the leader, while the node keeps serving its old state.

A thread writes the chunks, syncs the file and reads it back. The event loop builds the new state from its frames, a
slice in each turn.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from kvstore.node.snapshots.compaction import Offload
from kvstore.node.snapshots.snapshot_pacing import take_frames
from kvstore.state.machine import Machine
from kvstore.storage.snapshots import IncomingSnapshot, SnapshotInfo, SnapshotStore
from kvstore.util.tasks import Tasks

# The chunks that wait for the thread. A refused chunk is resent only after a heartbeat, and the queue must keep the
# disk busy until then. So it grows in proportion to a longer heartbeat interval.
SNAPSHOT_QUEUE_BYTES_MAX: Final = 8 << 20
SNAPSHOT_QUEUE_HEARTBEAT_S: Final = 0.05
SNAPSHOT_QUEUE_GROWTH_MAX: Final = 8

SNAPSHOT_LOAD_BATCH_BYTES: Final = 1 << 20  # of frames, in one call of the thread
SNAPSHOT_LOAD_SLICE_BYTES: Final = 32 << 10  # of frames, in one turn of the event loop


class BackgroundReceiver:
    """Receives one snapshot; implements `kvstore.raft.interfaces.SnapshotReceiver`."""

    def __init__(
        self,
        incoming: IncomingSnapshot,
        snapshots: SnapshotStore,
        tasks: Tasks,
        offload: Offload,
        install: Callable[[Machine], None],
        heartbeat_s: float,
    ) -> None:
        self._incoming = incoming
        self._snapshots = snapshots
        self._tasks = tasks
        self._offload = offload
        self._install = install
        growth = min(max(heartbeat_s / SNAPSHOT_QUEUE_HEARTBEAT_S, 1), SNAPSHOT_QUEUE_GROWTH_MAX)
        self._queue_bytes_max = SNAPSHOT_QUEUE_BYTES_MAX * growth
        self._queue: list[bytes] = []
        self._is_working = False
        self._is_cancelled = False
        self._error: Exception | None = None
        self._machine: Machine | None = None
        self.received_bytes = 0

    def offer(self, offset: int, data: bytes) -> None:
        """See SnapshotReceiver."""
        if self._error is not None:
            raise self._error
        if offset != self.received_bytes or not data or sum(map(len, self._queue)) >= self._queue_bytes_max:
            return

        self._queue.append(data)
        self.received_bytes += len(data)
        if not self._is_working:
            self._is_working = True
            self._tasks.start(self._work())

    @property
    def is_loaded(self) -> bool:
        """See SnapshotReceiver."""
        return self._machine is not None

    def commit(self) -> tuple[SnapshotInfo, Callable[[], None]]:
        """See SnapshotReceiver."""
        machine = self._machine
        assert machine is not None
        info = self._incoming.commit()

        if info.index != machine.applied_index:
            # A newer snapshot was stored earlier, and a full disk prevented its installation.
            loader = Machine.loader()
            for frame in self._snapshots.frames(info):
                loader.add(frame)
            machine = loader.finish()
        return info, partial(self._install, machine)

    def cancel(self) -> None:
        """See SnapshotReceiver."""
        self._is_cancelled = True
        self._queue.clear()
        self._error = None  # its traceback would keep a partly loaded state in a reference cycle
        if self._is_working:
            # The thread may be using the file, so `_work` closes it. The next transfer may need its name before that.
            self._incoming.unlink()
        else:
            self._incoming.abort()

    async def _work(self) -> None:
        try:
            while chunks := self._queue:
                self._queue = []
                await self._offload(partial(self._write, chunks))
            if self._incoming.is_complete and not self._is_cancelled:
                await self._load()
        except Exception as error:  # Raft decides what follows from it, at the next chunk
            if not self._is_cancelled:
                self._error = error

        self._is_working = False
        if self._is_cancelled:
            self._incoming.abort()

    def _write(self, chunks: list[bytes]) -> None:
        for chunk in chunks:
            self._incoming.write(self._incoming.offset, chunk)

    async def _load(self) -> None:
        loader = Machine.loader()
        with closing(await self._offload(self._incoming.frames)) as frames:
            while batch := await self._offload(partial(take_frames, frames, SNAPSHOT_LOAD_BATCH_BYTES)):
                remaining = iter(batch)
                while frames_of_turn := take_frames(remaining, SNAPSHOT_LOAD_SLICE_BYTES):
                    if self._is_cancelled:
                        return
                    for frame in frames_of_turn:
                        loader.add(frame)
                    await asyncio.sleep(0)
        self._machine = loader.finish()
