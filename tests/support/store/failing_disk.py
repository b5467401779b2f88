"""A view of a disk with read errors."""

import errno
import os


class FailingDisk:
    """Fails each read of the byte at `offset` of `path`. Without an offset, fails all access to `path` and below."""

    def __init__(self, disk, path, offset=None, code=errno.EIO):
        self._disk = disk
        self._path = path
        self._offset = offset
        self._error = OSError(code, os.strerror(code))

    @property
    def operations(self):
        return self._disk.operations

    def exists(self, path):
        self._check(path)
        return self._disk.exists(path)

    def list(self, path):
        self._check(path)
        return self._disk.list(path)

    def open(self, path):
        self._check(path)
        file = self._disk.open(path)
        pread = file.pread

        def failing_pread(size, offset):
            if path == self._path and offset <= self._offset < offset + size:
                raise self._error
            return pread(size, offset)

        file.pread = failing_pread
        return file

    def _check(self, path):
        if self._offset is None and f"{path}/".startswith(f"{self._path}/"):
            raise self._error
