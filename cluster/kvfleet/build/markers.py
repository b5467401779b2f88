"""The marker file of a completely installed directory: a virtual environment, or an unpacked release."""

import asyncio
import ctypes
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.util.file_status import exists

READY_FILE: Final = "ready"


def is_complete(directory: Path) -> bool:
    """Whether `directory` has been marked as complete."""
    return exists(directory / READY_FILE)


async def mark_complete(directory: Path) -> None:
    """Sync `directory`, and then mark it. Otherwise a power loss could keep the marker and leave the files empty.
    Raises OSError.
    """
    await asyncio.to_thread(sync_file_system, directory)

    # Not in the thread, which outlives a cancellation, and could then mark the directory of the next attempt.
    # The service's user may own the directory; O_EXCL follows no link.
    os.close(os.open(directory / READY_FILE, os.O_CREAT | os.O_EXCL, 0o644))

    # Without the marker, the host could not start the release after a power loss while the store is unreachable.
    await asyncio.to_thread(sync_file_system, directory)


def remove_directory(directory: Path) -> None:
    """Remove the marker first, so that an interrupted removal leaves nothing that counts as complete."""
    with suppress(OSError):
        (directory / READY_FILE).unlink()
    shutil.rmtree(directory, ignore_errors=True)


def sync_file_system(directory: Path) -> None:
    """Sync the file system of `directory`. One such call replaces thousands of fsyncs, and also covers the download
    cache and the interpreter that an environment links to. Raises OSError.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(directory))
    finally:
        os.close(descriptor)
