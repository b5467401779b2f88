"""Reading from a failing disk, for the recovery of a cluster: a read error counts as damage to the data."""

import errno
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final

from kvstore.storage.disk import Disk, read_file
from kvstore.storage.journal_format import BLOCK_BYTES

# Not zeros, which in a journal mean that nothing was written.
_FILLER: Final = b"\xff"
# ext4 and XFS report damaged metadata as EBADMSG or EUCLEAN, which only Linux defines.
_DAMAGE_ERRNOS: Final = frozenset({errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)})


@contextmanager
def suppress_read_error(path: str, damage: list[str] | None = None) -> Iterator[None]:
    """Suppress a read error at `path`, and describe it in `damage`.

    Other errors, such as a missing permission, are raised: the operator can fix them without losing data.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _DAMAGE_ERRNOS:
            raise
        if damage is not None:
            damage.append(f"{path}: {error.strerror}")


def read_around_errors(disk: Disk, path: str, bytes_max: int, damage: list[str]) -> tuple[bytes, list[int]]:
    """The content of a file, and the offsets of its unreadable blocks, which are replaced by filler.

    The content is empty if the file cannot be opened. The first error is described in `damage`.
    """
    with suppress_read_error(path, damage):
        return read_file(disk, path, bytes_max), []

    blocks = []
    bad_blocks = []
    with suppress_read_error(path), closing(disk.open(path)) as file:
        size = min(file.size(), bytes_max)
        for offset in range(0, size, BLOCK_BYTES):
            block = None
            with suppress_read_error(path):
                block = file.pread(BLOCK_BYTES, offset)
            if block is None:
                block = _FILLER * min(BLOCK_BYTES, size - offset)
                bad_blocks.append(offset)
            blocks.append(block)
    return b"".join(blocks), bad_blocks
