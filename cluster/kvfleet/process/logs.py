"""Reads the log of a supervised task: its last lines, and new lines as they arrive, across log rotation."""

import os
from pathlib import Path
from typing import BinaryIO, Final

LOG: Final = "log"
_PIECE_BYTES: Final = 1 << 16


class Reader:
    """Starts at the log's current end, or its beginning with `from_start`. Raises PermissionError, as `lines` does."""

    def __init__(self, home: Path, *, from_start: bool = False) -> None:
        self._home = home
        self._rest = b""
        self._file = _open(home / LOG)
        self._begun = 0 if self._file is None or from_start else self._file.seek(0, os.SEEK_END)

    def last(self, count: int) -> list[bytes]:
        """Up to `count` lines before the reader's starting position."""
        data = b""
        if self._file is None or not count:
            return []
        seen = {os.fstat(self._file.fileno()).st_ino}
        data = _backwards(self._file, self._begun, count, data)
        self._file.seek(self._begun)
        for path in files(self._home):
            if data.count(b"\n") > count:
                break
            older = _open(path)
            if older is None:
                continue
            with older:
                if (inode := os.fstat(older.fileno()).st_ino) not in seen:  # otherwise it has just been rotated
                    seen.add(inode)
                    data = _backwards(older, older.seek(0, os.SEEK_END), count, data)
        return data.splitlines()[-count:]

    def lines(self) -> list[bytes]:
        """The lines written since the last call. An incomplete last line is held back."""
        if self._file is None:
            self._file = _open(self._home / LOG)
        data = [self._rest]
        while self._file is not None:
            following = self._following()  # checked first: all output up to now is then in the open file
            while piece := self._file.read(_PIECE_BYTES):
                data.append(piece)
            if following is None:
                break
            self._file.close()
            self._file = following
        text, end, self._rest = b"".join(data).rpartition(b"\n")
        return (text + end).splitlines()

    def _following(self) -> BinaryIO | None:
        """The file after the one that is open, None if that is the newest."""
        while (path := self._next_path()) is not None:
            file = _open(path)
            if file is None:
                continue
            again = self._next_path()  # files may be rotated at any time
            if again is not None and again.exists() and again.stat().st_ino == os.fstat(file.fileno()).st_ino:
                return file
            file.close()
        return None

    def _next_path(self) -> Path | None:
        assert self._file is not None
        inode = os.fstat(self._file.fileno()).st_ino
        after: Path | None = None
        for path in files(self._home):
            try:
                if path.stat().st_ino == inode:
                    return after
            except FileNotFoundError:
                continue
            after = path
        return after  # the open file was deleted, so all remaining files are newer: take the oldest

    def close(self) -> None:
        """Close the open file."""
        if self._file is not None:
            self._file.close()


def files(home: Path) -> list[Path]:
    """The files of a task's log, the newest first. Raises PermissionError."""
    try:
        names = os.listdir(home)
    except FileNotFoundError:
        return []
    numbered = {int(name.removeprefix(f"{LOG}.")): name for name in names if name[len(LOG) + 1 :].isdecimal()}
    return [*([home / LOG] if LOG in names else []), *(home / numbered[number] for number in sorted(numbered))]


def last_lines(home: Path, count: int) -> list[bytes]:
    """The last lines of a task's output, `count` at most. Raises PermissionError."""
    reader = Reader(home)
    try:
        return reader.last(count)
    finally:
        reader.close()


def _backwards(file: BinaryIO, at: int, count: int, data: bytes) -> bytes:
    while at and data.count(b"\n") <= count:
        begin = max(0, at - _PIECE_BYTES)
        file.seek(begin)
        data = file.read(at - begin) + data
        at = begin
    return data


def _open(path: Path) -> BinaryIO | None:
    try:
        return path.open("rb")
    except FileNotFoundError:
        return None
