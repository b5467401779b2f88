"""Reads the log of a supervised task: its last lines, and new lines as they arrive, across log rotation."""

import os
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.util.file_status import exists

LOG_FILE: Final = "log"
_CHUNK_BYTES: Final = 1 << 16


class LogReader:
    """Follows a task's log, like `tail -f`. Reading starts at the current end of the log, or at its beginning if
    `from_start` is set. Opening and reading may raise PermissionError.
    """

    def __init__(self, task_dir: Path, *, from_start: bool = False) -> None:
        self._task_dir = task_dir
        self._partial_line = b""
        self._file = _open_if_exists(task_dir / LOG_FILE)
        self._start_offset = 0 if self._file is None or from_start else self._file.seek(0, os.SEEK_END)

    def last(self, count: int) -> list[bytes]:
        """The last `count` lines that precede the position at which this reader started; fewer if the log is
        shorter.
        """
        if self._file is None or not count:
            return []

        inodes_read = {os.fstat(self._file.fileno()).st_ino}
        data = _read_backwards(self._file, self._start_offset, count, b"")
        self._file.seek(self._start_offset)

        for path in log_files(self._task_dir):
            if data.count(b"\n") > count:
                break
            older = _open_if_exists(path)
            if older is None:
                continue
            with older:
                if (inode := os.fstat(older.fileno()).st_ino) not in inodes_read:  # otherwise it has just been rotated
                    inodes_read.add(inode)
                    data = _read_backwards(older, older.seek(0, os.SEEK_END), count, data)
        return data.splitlines()[-count:]

    def lines(self) -> list[bytes]:
        """The lines written since the last call. An incomplete last line is held back."""
        if self._file is None:
            self._file = _open_if_exists(self._task_dir / LOG_FILE)

        data = [self._partial_line]
        while self._file is not None:
            next_file = self._open_next_file()  # checked first: all output up to now is then in the open file
            while chunk := self._file.read(_CHUNK_BYTES):
                data.append(chunk)
            if next_file is None:
                break
            self._file.close()
            self._file = next_file

        text, newline, self._partial_line = b"".join(data).rpartition(b"\n")
        return (text + newline).splitlines()

    def _open_next_file(self) -> BinaryIO | None:
        """Open the log file that follows the current one; None if the current file is the newest."""
        while (path := self._next_path()) is not None:
            file = _open_if_exists(path)
            if file is None:
                continue
            path_now = self._next_path()  # files may be rotated at any time
            if path_now is not None and exists(path_now) and path_now.stat().st_ino == os.fstat(file.fileno()).st_ino:
                return file
            file.close()
        return None

    def _next_path(self) -> Path | None:
        assert self._file is not None
        inode = os.fstat(self._file.fileno()).st_ino
        newer: Path | None = None
        for path in log_files(self._task_dir):
            try:
                if path.stat().st_ino == inode:
                    return newer
            except FileNotFoundError:
                continue
            newer = path
        return newer  # the open file was deleted, so all remaining files are newer: take the oldest

    def close(self) -> None:
        """Close the open file."""
        if self._file is not None:
            self._file.close()


def log_files(task_dir: Path) -> list[Path]:
    """The files of a task's log, the newest first. Raises PermissionError."""
    try:
        names = os.listdir(task_dir)
    except FileNotFoundError:
        return []

    rotated = {int(name.removeprefix(f"{LOG_FILE}.")): name for name in names if name[len(LOG_FILE) + 1 :].isdecimal()}
    current = [task_dir / LOG_FILE] if LOG_FILE in names else []
    return current + [task_dir / rotated[number] for number in sorted(rotated)]


def last_lines(task_dir: Path, count: int) -> list[bytes]:
    """The last lines of a task's output, `count` at most. Raises PermissionError."""
    reader = LogReader(task_dir)
    try:
        return reader.last(count)
    finally:
        reader.close()


def _read_backwards(file: BinaryIO, end: int, count: int, data: bytes) -> bytes:
    """Prepend what `file` has before the offset `end` to `data`, until that has more than `count` line breaks."""
    while end and data.count(b"\n") <= count:
        begin = max(0, end - _CHUNK_BYTES)
        file.seek(begin)
        data = file.read(end - begin) + data
        end = begin
    return data


def _open_if_exists(path: Path) -> BinaryIO | None:
    try:
        return path.open("rb")
    except FileNotFoundError:
        return None
