"""The calls on open files that differ between Linux and macOS."""

import errno
import fcntl
import os
import sys
from array import array
from contextlib import suppress
from typing import Final

_ZEROS_BYTES_MAX: Final = 1 << 20
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
_MOUNTS_PATH: Final = "/proc/self/mountinfo"
# From linux/fs.h, for 64-bit machines.
_FS_IOC_GETFLAGS: Final = 0x80086601
_FS_NOCOW_FL: Final = 0x00800000


def sync(fd: int) -> None:
    """Return once a file or directory is durable. On macOS, fsync alone leaves it in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Network file systems lack it. After any other error, a second sync could succeed without the data.
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Like `sync`, but the file's times may be left out."""
    # `fcntl.__dict__` is faster than `hasattr`, which builds an exception for a name that a module lacks.
    if hasattr(os, "fdatasync") and "F_FULLFSYNC" not in fcntl.__dict__:
        os.fdatasync(fd)
    else:
        sync(fd)


def allocate(fd: int, size: int) -> None:
    """Extend a file with zeros to `size` bytes. They take disk space, which those of a truncation would not."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return

    end = os.fstat(fd).st_size
    while end < size:
        end += os.pwrite(fd, bytes(min(size - end, _ZEROS_BYTES_MAX)), end)


def is_on_fuse(path: str) -> bool:
    """Whether Linux reports `path` to be on a FUSE file system without a block device, such as a mounted bucket."""
    with suppress(OSError), open(_MOUNTS_PATH, "rb") as mounts:
        device = os.stat(path).st_dev
        for line in mounts:
            mount, _, file_system = line.partition(b" - ")
            _mount_id, _parent_id, major_and_minor, *_ = mount.split()
            if major_and_minor == b"%d:%d" % (os.major(device), os.minor(device)):
                return file_system.startswith((b"fuse ", b"fuse."))
    return False


def is_nocow(fd: int) -> bool:
    """Whether a file has the attribute `C` (no copy on write). btrfs keeps no checksums for such a file."""
    flags = array("I", [0])
    if sys.platform == "linux":
        with suppress(OSError):  # not all file systems have attributes
            fcntl.ioctl(fd, _FS_IOC_GETFLAGS, flags)
    return bool(flags[0] & _FS_NOCOW_FL)
