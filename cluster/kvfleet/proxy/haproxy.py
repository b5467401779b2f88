"""The HAProxy program: where it is installed, and its runtime API (the socket in its directory)."""

import asyncio
import csv
import os
import pwd
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvfleet import limits
from kvstore.errors import LocalError

STATUS_CLASSES: Final = ("1xx", "2xx", "3xx", "4xx", "5xx")
REFUSALS_TABLE: Final = "kv.refusals"
"""The table that counts refused requests by SERVICE/CALLER."""
_REFUSAL_LINE: Final = re.compile(r"key=([a-z0-9-]+)/(.*) use=.* http_req_cnt=(\d+)")
_SUCCESS_RESPONSES: Final = ("IP changed", "port changed", "no need to change", "nothing changed")
_PASSED_CHECK_STATUSES: Final = ("L4OK", "L6OK", "L7OK", "L7OKC")
_FAILED_CHECK_MESSAGES: Final = {
    "L4CON": "the connection is refused",
    "L4TOUT": "the connection times out",
    "SOCKERR": "the connection cannot be opened",
    "L7TOUT": "no response in time",
    "L7RSP": "the response is not HTTP",
    "L7STS": "status {code}",
}


Slot = tuple[str, str]
"""The names of a backend and of a server in it."""


class ProxyUnavailable(LocalError):
    """HAProxy is not installed, does not run, or rejects its configuration."""

    exit_code = 4


class Stats(NamedTuple):
    """One line of HAProxy's `show stat`. It describes a server, or a whole backend if `server` is "BACKEND". Counters
    restart at 0 with each reload.

    `check`: "" if the last check passed, or the reason if it failed. None during a check, and before the first.
    `responses`: the number of responses in each of `STATUS_CLASSES`.
    `response_ms`: the mean response time of the last 1,024 requests.
    `active`: the requests in progress.
    `errors`: the attempts that got no response.
    `timed_out`: the server is down because its checks time out.
    """

    backend: str
    server: str
    check: str | None = None
    responses: tuple[int, ...] = (0,) * len(STATUS_CLASSES)
    response_ms: int = 0
    active: int = 0
    errors: int = 0
    timed_out: bool = False


def find_executable() -> str:
    """The path of HAProxy. Raises ProxyUnavailable if it is not installed."""
    path = shutil.which("haproxy", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")
    if path is None:
        raise ProxyUnavailable("routes need HAProxy, which is not installed here (apt-get install haproxy)")
    return path


def worker_user() -> str:
    """The unprivileged user for HAProxy's worker processes. It is used only when root starts HAProxy."""
    for name in ("haproxy", "nobody"):
        try:
            return pwd.getpwnam(name).pw_name
        except KeyError:
            continue
    raise ProxyUnavailable("this host has neither a user 'haproxy' nor 'nobody'")


def join_commands_into_lines(commands: Iterable[str]) -> Iterator[str]:
    """Join runtime API commands into as few lines as possible. Since HAProxy 3.2, a line must fit into
    `tune.bufsize`.
    """
    line = ""
    for command in commands:
        if line and len(line) + len("; ") + len(command) > limits.FLEET_PROXY_LINE_BYTES_MAX:
            yield line
            line = ""
        line = f"{line}; {command}" if line else command
    if line:
        yield line


def parse_stats(text: str) -> list[Stats]:
    """Parse the response to `show stat`."""
    rows = csv.DictReader(text.removeprefix("# ").splitlines())
    return [_parse_stats_row(row) for row in rows if row.get("svname")]


def parse_refusals(text: str) -> dict[tuple[str, str], int]:
    """Parse the response to `show table` into the number of refused requests, by service and caller."""
    return {(service, caller or "anonymous"): int(count) for service, caller, count in _REFUSAL_LINE.findall(text)}


def _parse_stats_row(row: dict[str, str]) -> Stats:
    def number(column: str) -> int:
        return int(row.get(column) or 0)

    responses = tuple(number(f"hrsp_{status_class}") for status_class in STATUS_CLASSES)
    # Failed connections, failed responses, and requests that were passed on to another server.
    errors = number("econ") + number("eresp") + number("wredis")
    timed_out = row.get("status", "").startswith("DOWN") and row["check_status"].endswith(("L4TOUT", "L7TOUT"))
    return Stats(
        backend=row["pxname"],
        server=row["svname"],
        check=_parse_check_result(row),
        responses=responses,
        response_ms=number("rtime"),
        active=number("scur"),
        errors=errors,
        timed_out=timed_out,
    )


def _parse_check_result(row: dict[str, str]) -> str | None:
    status = row["check_status"]
    if status in _PASSED_CHECK_STATUSES:
        return ""
    return _FAILED_CHECK_MESSAGES[status].format(code=row["check_code"]) if status in _FAILED_CHECK_MESSAGES else None


@contextmanager
def socket_path(directory: Path, name: str) -> Iterator[str]:
    """Yield a short path to the socket `name` in `directory`. The full path could exceed the limit of 107 bytes for
    socket paths. Raises OSError.
    """
    descriptor = os.open(directory, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)


class RuntimeApi:
    """A client for the runtime API of the HAProxy that runs in a directory. Every method may raise ProxyUnavailable or
    OSError.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def execute(self, commands: Iterable[str]) -> None:
        """Run runtime API commands that change backend servers. Raises ProxyUnavailable if HAProxy rejects one."""
        for line in join_commands_into_lines(commands):
            response = await self.query(line)
            if errors := [
                message for message in response.splitlines() if message and not message.startswith(_SUCCESS_RESPONSES)
            ]:
                raise ProxyUnavailable(f"HAProxy: {errors[0]}")

    async def stats(self) -> tuple[str, list[Stats], dict[tuple[str, str], int]]:
        """Return the pid of the current worker process, the statistics of every backend and server, and the counts of
        refused requests. The pid changes with each reload.
        """
        # "-1 6 -1" selects the backends (2) and servers (4) of all proxies.
        response = await self.query(f"show info; show table {REFUSALS_TABLE}; show stat -1 6 -1")
        info_and_table, csv_start, csv_rest = response.partition("\n# pxname")
        worker = info_and_table.partition("\nPid: ")[2].partition("\n")[0]
        return worker, parse_stats(csv_start.lstrip() + csv_rest), parse_refusals(info_and_table)

    async def query(self, line: str) -> str:
        """Send one line of commands, and return HAProxy's response."""
        with socket_path(self._directory, "haproxy.sock") as path:
            try:
                reader, writer = await asyncio.open_unix_connection(path)
            except FileNotFoundError, ConnectionRefusedError:
                raise ProxyUnavailable("HAProxy does not run; its log says why ('kv logs haproxy')") from None

        try:
            async with asyncio.timeout(limits.FLEET_PROXY_RESPONSE_S_MAX):
                writer.write(line.encode() + b"\n")
                return (await reader.read()).decode(errors="replace")
        except TimeoutError:
            raise ProxyUnavailable("HAProxy does not respond") from None
        finally:
            writer.close()
