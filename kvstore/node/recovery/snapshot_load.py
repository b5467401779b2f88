"""Loads a received snapshot incrementally, while the node keeps serving its old state."""

import asyncio
from collections.abc import Callable, Generator
from typing import Final

from kvstore.state.machine import Machine

SNAPSHOT_LOAD_SLICE_BYTES: Final = 32 << 10  # of frames, in one turn of the event loop


class IncrementalSnapshotLoad:
    """Loads a snapshot into a new state machine; implements `kvstore.raft.interfaces.SnapshotLoad`.

    The constructor loads a limited number of bytes. Each iteration of the event loop then loads as many again, so that
    the node stays responsive.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, frames: Generator[bytes, None, None], install: Callable[[Machine], None]
    ) -> None:
        self._loop = loop
        self._frames = frames
        self._install = install
        self._loader = Machine.loader()
        self._error: Exception | None = None
        self.done = False
        self._load_slice()

    def _load_slice(self) -> None:
        room = SNAPSHOT_LOAD_SLICE_BYTES
        try:
            for frame in self._frames:
                self._loader.add(frame)
                room -= len(frame)
                if room <= 0:
                    self._loop.call_soon(self._load_slice)
                    return
        except Exception as error:
            self._error = error
        self.done = True

    def cancel(self) -> None:
        """Stop, and close the file."""
        self._frames.close()

    def finish(self) -> Callable[[], None]:
        """Load the remaining frames, and return a function that installs the new state machine."""
        if self._error is not None:
            raise self._error
        for frame in self._frames:
            self._loader.add(frame)
        machine = self._loader.finish()
        return lambda: self._install(machine)
