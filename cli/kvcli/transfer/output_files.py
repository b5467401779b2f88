"""Atomic output: a file appears only when it is complete. Standard output, pipes and devices are streamed."""

import errno
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, Final, NamedTuple

from kvstore.util.atomic_file import replacing

# On Linux /dev/fd is a link into /proc, and on macOS a directory.
_OWN_DESCRIPTOR: Final = re.compile(r"(?:/dev|/proc/(?:self|thread-self|[0-9]+)(?:/task/[0-9]+)?)/fd/([0-9]+)")
_LINKS_MAX: Final = 40


class Target(NamedTuple):
    """An output. `path` is the temporary file, or None for a stream."""

    file: BinaryIO
    path: str | None


def names_directory(file: str) -> bool:
    """Whether only a directory can have this name."""
    return file.endswith(("/", "/."))


@contextmanager
def in_place(file: str) -> Iterator[Target]:
    """An output that replaces `file` when the block ends, and is removed on failure. Links are followed; - is standard
    output. Only the owner may read a file, because values may be secret.
    """
    if names_directory(file):  # following links would drop the slash, and replace a file of that name
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), file)

    descriptor = _descriptor(file)
    if descriptor is not None or (os.path.exists(file) and not os.path.isfile(file)):
        with _stream(file, descriptor) as stream:
            yield Target(stream, None)
        return
    with replacing(file, mode=0o600) as opened:
        yield Target(opened, opened.name)


@contextmanager
def _stream(file: str, descriptor: int | None) -> Iterator[BinaryIO]:
    if descriptor == 1:
        yield sys.stdout.buffer
        sys.stdout.flush()
        return
    # Duplicate the descriptor: reopening it by name would truncate the file.
    with open(file if descriptor is None else os.dup(descriptor), "wb") as opened:
        yield opened


def _descriptor(file: str) -> int | None:
    """The descriptor that `file` names, as /dev/stdout and /dev/fd/3 do; otherwise None. Raises OSError."""
    if file == "-":
        return 1

    for _ in range(_LINKS_MAX):
        path = os.path.join(os.path.realpath(os.path.dirname(file) or "."), os.path.basename(file))
        match = _OWN_DESCRIPTOR.fullmatch(path)
        # The descriptors of other processes, /proc/PID/fd/N, do not count.
        if match is not None and path.split("/")[2] in ("fd", "self", "thread-self", str(os.getpid())):
            return int(match[1])
        if not os.path.islink(path):
            return None
        file = os.path.join(os.path.dirname(path), os.readlink(path))
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), file)
