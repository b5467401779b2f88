"""Read-only access to the reports of the harness in `ui_reports_dir`, for the web page.

A path is opened folder by folder without following links, and its names may hold only letters, digits and a few signs,
none of them first. So nothing outside the directory can be reached, whatever it contains and however it changes
meanwhile.
"""

import asyncio
import os
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from kvstore import limits
from kvstore.errors import Overloaded, RouteNotFound

_NAME: Final = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.+@=,-]{{0,{limits.UI_REPORT_NAME_CHARS_MAX - 1}}}")
TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "svg": "image/svg+xml",
    "png": "image/png",
    "json": "application/json",
    "jsonl": "text/plain; charset=utf-8",
    "txt": "text/plain; charset=utf-8",
}
# By the page of a report: its kind, and the file with its results.
_PAGES: Final = {"report.html": ("chaos", "results.json"), "odds.html": ("odds", "odds.json")}
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class NoSuchReport(Exception):
    """The file does not exist, or may not be served."""


class ReportBody(msgspec.Struct):
    """A report: `folder`/`page` is its path. `verdict` is null where its results cannot be read."""

    folder: str
    kind: str
    page: str
    verdict: str | None
    title: str
    time_ms: int  # since 1970
    size_bytes: int


class Reports:
    """The reports in a directory; none without one. They are read in threads, a few at a time."""

    def __init__(self, directory: str = "") -> None:
        self.directory = directory
        self._reading = 0

    async def all(self) -> list[ReportBody]:
        """All reports, newest first. Raises Overloaded, RouteNotFound."""
        if not self.directory:
            return []
        return await self._in_thread(lambda: reports(self.directory))

    async def file(self, path: str) -> bytes:
        """One file. Raises Overloaded, RouteNotFound."""
        if not self.directory:
            raise RouteNotFound("this node has no directory of reports: see the setting ui_reports_dir")
        return await self._in_thread(lambda: read(self.directory, path))

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        if self._reading >= limits.UI_REPORTS_READ_AT_ONCE_MAX:
            raise Overloaded("too many reports are being read; retry shortly", retry_after_s=1.0)
        self._reading += 1
        try:
            return await asyncio.to_thread(work)
        except NoSuchReport:
            raise RouteNotFound("there is no such report") from None
        except OSError as error:
            raise RouteNotFound(f"the reports cannot be read: {error.strerror}") from error
        finally:
            self._reading -= 1


class _Results(msgspec.Struct):
    """The part of results.json and odds.json that is shown."""

    verdict: str = ""
    command: str | None = None
    scenario: Any = None
    title: str | None = None


def reports(directory: str) -> list[ReportBody]:
    """The reports in `directory`, newest first and bounded in number. Raises OSError if it cannot be read."""
    search = _Search()
    top = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        search.visit(top, "", 0)
    finally:
        os.close(top)

    search.reports.sort(key=lambda report: (-report.time_ms, report.folder))
    return search.reports[: limits.UI_REPORTS_MAX]


class _Search:
    """Collects the reports in a bounded number of folders."""

    def __init__(self) -> None:
        self.reports: list[ReportBody] = []
        self._folders_left = limits.UI_REPORT_FOLDERS_MAX

    def visit(self, folder: int, path: str, depth: int) -> None:
        """Searches the folder with the descriptor `folder`, and those below it."""
        with os.scandir(folder) as entries:
            names = sorted(entry.name for entry in entries if _NAME.fullmatch(entry.name))
        for page, (kind, results) in _PAGES.items():
            if page in names:
                with suppress(OSError, NoSuchReport):
                    self.reports.append(_report(folder, path, page, kind, results))
        if depth >= limits.UI_REPORT_DEPTH_FOLDERS_MAX:
            return

        for name in names:
            if self._folders_left <= 0:
                return
            with suppress(OSError):  # a file, a link, or a folder that cannot be read
                inner = os.open(name, _READ | os.O_DIRECTORY, dir_fd=folder)
                self._folders_left -= 1
                try:
                    self.visit(inner, f"{path}{name}/", depth + 1)
                finally:
                    os.close(inner)


def _report(folder: int, path: str, page: str, kind: str, results: str) -> ReportBody:
    with _open_regular_file(folder, page) as (_, status):
        size = status.st_size
        time_ms = status.st_mtime_ns // 1_000_000

    summary = _Results()
    with suppress(OSError, NoSuchReport, msgspec.MsgspecError, RecursionError):
        summary = msgspec.json.decode(_read(folder, results, limits.UI_REPORT_RESULTS_BYTES_MAX), type=_Results)

    scenario = summary.scenario if isinstance(summary.scenario, str) else None
    _, _, folder_name = path.rstrip("/").rpartition("/")
    title = summary.title or scenario or summary.command or folder_name or page
    chars_max = limits.UI_REPORT_TEXT_CHARS_MAX
    return ReportBody(
        path.rstrip("/"), kind, page, summary.verdict[:chars_max] or None, title[:chars_max], time_ms, size
    )


def read(directory: str, path: str) -> bytes:
    """A file below the directory. Raises NoSuchReport."""
    *folders, name = path.split("/")
    if len(folders) > limits.UI_REPORT_DEPTH_FOLDERS_MAX or name.rpartition(".")[2] not in TYPES:
        raise NoSuchReport
    if not all(_NAME.fullmatch(segment) for segment in (*folders, name)):
        raise NoSuchReport

    try:
        folder = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for segment in folders:
                inner = os.open(segment, _READ | os.O_DIRECTORY, dir_fd=folder)
                os.close(folder)
                folder = inner
            return _read(folder, name, limits.UI_REPORT_BYTES_MAX)
        finally:
            os.close(folder)
    except OSError:
        raise NoSuchReport from None


def _read(folder: int, name: str, bytes_max: int) -> bytes:
    with _open_regular_file(folder, name) as (file, status):
        if status.st_size > bytes_max:
            raise NoSuchReport
        parts: list[bytes] = []
        room = bytes_max
        while room > 0 and (part := os.read(file, min(1 << 20, room))):
            parts.append(part)
            room -= len(part)
        return b"".join(parts)


@contextmanager
def _open_regular_file(folder: int, name: str) -> Iterator[tuple[int, os.stat_result]]:
    """Opens a regular file, and nothing that blocks or has side effects when it is read."""
    file = os.open(name, _READ, dir_fd=folder)
    try:
        status = os.fstat(file)
        if not stat.S_ISREG(status.st_mode):
            raise NoSuchReport
        yield file, status
    finally:
        os.close(file)
