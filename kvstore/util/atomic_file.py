"""Atomic replacement of a file: a reader sees the old contents or the new ones, also after a power loss.

Files in a node's data directory go through `kvstore.storage.disk` instead, which the simulator can replace.
"""

import glob
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from kvstore.util import file_calls


@contextmanager
def replacing(path: str | os.PathLike[str], *, mode: int | None = None, durable: bool = True) -> Iterator[BinaryIO]:
    """Open a temporary file that replaces `path` when the block ends, and is removed if the block fails.

    A symbolic link is followed, and remains a link. The file gets exactly `mode`; by default it keeps the mode of the
    file that it replaces, and a new one follows the umask. Without `durable` nothing is synced, so a power loss may
    leave the file empty. Raises OSError.
    """
    target = os.path.realpath(path)
    if mode is None:
        with suppress(FileNotFoundError):
            mode = stat.S_IMODE(os.stat(target).st_mode)  # a loop of links fails here

    temporary = f"{target}.{os.urandom(4).hex()}.partial"
    initial_mode = 0o666 if mode is None else 0o600
    try:
        with open(temporary, "xb", opener=lambda file, flags: os.open(file, flags, initial_mode)) as file:
            if mode is not None:
                os.fchmod(file.fileno(), mode)
            yield file
            file.flush()
            if durable:
                file_calls.sync(file.fileno())
        os.replace(temporary, target)
    except BaseException:
        with suppress(OSError):
            os.unlink(temporary)
        raise

    if durable:
        _sync_directory(os.path.dirname(target))


def write_atomically(
    path: str | os.PathLike[str], content: str | bytes, *, mode: int | None = None, durable: bool = True
) -> None:
    """Replace `path` by `content`, as `replacing` does. Text is encoded as UTF-8."""
    with replacing(path, mode=mode, durable=durable) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def remove_leftovers(path: str) -> None:
    """Remove the temporary files of writers of `path` that were killed. No other writer may be running."""
    for leftover in glob.glob(f"{glob.escape(os.path.realpath(path))}.{'[0-9a-f]' * 8}.partial"):
        os.unlink(leftover)


def _sync_directory(directory: str) -> None:
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:
        return  # a drop box: it can be written to, but not opened
    try:
        file_calls.sync(descriptor)
    finally:
        os.close(descriptor)
