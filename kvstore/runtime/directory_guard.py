"""Stops a node whose data directory is deleted, moved or replaced while it runs.

Writes and syncs of an open file still succeed after the file is deleted. The node would acknowledge writes that no
restart finds, and count as a healthy copy until it needs its next file.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from typing import Final

from kvstore.errors import CorruptData
from kvstore.storage.journal import Journal

CHECK_EVERY_S: Final = 2.0
_MISSING_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE})
_ADVICE: Final = "If it was moved, move it back. Otherwise replace this member: docs/runbooks/lost-disk.md"


async def guard_journal(journal: Journal, stop: Callable[[CorruptData], object]) -> None:
    """Call `stop` once the segment that `journal` writes to is no longer at its path."""
    last_inode: dict[str, int] = {}  # by path; only that of the last check
    while True:
        path = journal.segments[-1].path
        try:
            inode = (await asyncio.to_thread(os.stat, path)).st_ino  # in a thread, because the file system may hang
        except OSError as error:
            is_gone = error.errno in _MISSING_ERRNOS
        else:
            is_gone = inode != last_inode.get(path, inode)
            last_inode = {path: inode}

        # If another segment has begun meanwhile, the journal may have removed this one itself.
        if is_gone and path == journal.segments[-1].path:
            stop(CorruptData(path, 0, "this open file was deleted, moved or replaced", _ADVICE))
            return
        await asyncio.sleep(CHECK_EVERY_S)
