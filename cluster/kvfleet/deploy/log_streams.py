"""Streams new log lines from other hosts, for `kv logs -f`. They go through the store, as in `remote_logs`.

1. The caller repeats its request periodically. A host stops sending lines if the request has not been repeated for a
   while.
2. A host publishes the newest batch of lines in its status row, encrypted for the caller. The caller watches that row.
3. Batches have a maximum size, and lines that do not fit are counted as dropped. Batches are numbered, so the caller
   notices when it has missed one.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import STATUSES, Assigned, statuses_table
from kvfleet.deploy.remote_logs import SEAL_CONTEXT, LogRequest, log_requests_table, seal_response, trim_logs
from kvfleet.deploy.sealing import CannotDecrypt, PrivateKey
from kvfleet.process.logs import LogReader
from kvfleet.registry.checks import wall_ms
from kvstore.client import AsyncClient
from kvstore.client.tables import NotARow

_REQUEST_RENEWAL_INTERVAL_S: Final = 10.0
_FOLLOWER_TTL_S: Final = 3 * _REQUEST_RENEWAL_INTERVAL_S
_FOLLOWERS_MAX: Final = 4


class LogBatch(msgspec.Struct, frozen=True):
    """A batch of log lines, by instance. `at_ms`: when the lines were read; 0 for the first batch, which holds the
    lines from before the request. `dropped`: how many lines did not fit.
    """

    number: int
    at_ms: int
    lines: dict[str, list[str]]
    dropped: int = 0


class ReceivedBatch(NamedTuple):
    """A batch of log lines that was received from `host`. `gap`: whether an earlier batch of that host was missed."""

    host: str
    batch: LogBatch
    gap: bool


@dataclass(slots=True)
class _Follower:
    """A client of `kv logs -f`. `lines`: how many earlier log lines it asked for. `sealed_batch`: the newest batch of
    lines, encrypted for the client.
    """

    service: str
    lines: int
    expires_at: float
    readers: dict[str, LogReader] = field(default_factory=dict)
    batch_count: int = 0
    sealed_batch: str = ""


class LogFollowers:
    """The clients that are following logs on this host (`kv logs -f`), identified by their public keys."""

    def __init__(self) -> None:
        self._followers: dict[str, _Follower] = {}

    def on_request(self, service: str, request: LogRequest) -> None:
        """Add a follower, or renew it. A follower expires if it does not repeat its request."""
        expires_at = asyncio.get_running_loop().time() + _FOLLOWER_TTL_S
        if request.public_key in self._followers:
            self._followers[request.public_key].expires_at = expires_at
        elif len(self._followers) < _FOLLOWERS_MAX:
            lines = min(max(0, request.lines), limits.FLEET_LOG_REQUEST_LINES_MAX)
            self._followers[request.public_key] = _Follower(service, lines, expires_at)

    def batches(self, tasks: Mapping[str, Assigned], task_dir: Callable[[str], Path]) -> dict[str, str]:
        """Return the newest batch of log lines for each follower, encrypted for that follower. The host publishes the
        result in its status (`HostStatus.said`). `tasks`: the deployed instances. `task_dir` returns the directory of
        an instance.
        """
        now = asyncio.get_running_loop().time()
        for public_key, follower in [*self._followers.items()]:
            if now >= follower.expires_at:
                self._drop_follower(public_key)
                continue

            task_dirs = {
                task_id: task_dir(task_id) for task_id, task in tasks.items() if task.service_name == follower.service
            }
            if (batch := _next_batch(follower, task_dirs)) is not None:
                boxes = seal_response(public_key, msgspec.json.encode(batch), follower.service)
                follower.sealed_batch = boxes.get(public_key, "")

        return {
            _follower_response_key(public_key): follower.sealed_batch
            for public_key, follower in self._followers.items()
            if follower.sealed_batch
        }

    def close(self) -> None:
        """Close the log files of all followers."""
        for public_key in [*self._followers]:
            self._drop_follower(public_key)

    def _drop_follower(self, public_key: str) -> None:
        for reader in self._followers.pop(public_key).readers.values():
            reader.close()


def _next_batch(follower: _Follower, task_dirs: Mapping[str, Path]) -> LogBatch | None:
    """Read the lines that the follower has not got yet. Returns None if there are none."""
    is_first = not follower.batch_count
    # An instance that appears after the first batch is new, and so is all of its log.
    follower.readers |= {
        task_id: LogReader(task_dirs[task_id], from_start=not is_first)
        for task_id in task_dirs.keys() - follower.readers.keys()
    }

    logs = {}
    for task_id, reader in sorted(follower.readers.items()):
        raw_lines = reader.last(follower.lines) if is_first else reader.lines()
        if raw_lines:
            logs[task_id] = [line.decode(errors="replace") for line in raw_lines]
    for task_id in follower.readers.keys() - task_dirs.keys():  # after its last lines were read
        follower.readers.pop(task_id).close()

    if is_first or logs:
        follower.batch_count += 1
    if not logs:
        return None

    line_count = sum(map(len, logs.values()))
    trimmed = trim_logs(logs)
    dropped = line_count - sum(map(len, trimmed.values()))
    return LogBatch(follower.batch_count, 0 if is_first else wall_ms(), trimmed, dropped)


def _follower_response_key(public_key: str) -> str:
    """The dictionary key for a follower's batches in the host's log responses (`HostStatus.said`). The bare public
    key is that of a single response.
    """
    return f"{public_key} follow"


async def follow_logs(
    client: AsyncClient, name: str, lines: int, *, exclude_host: str = ""
) -> AsyncIterator[ReceivedBatch]:
    """Yield the last `lines` log lines of each instance of a service, and then new lines as they are written. Instances
    on `exclude_host` are left out. Raises Forbidden.
    """
    key = PrivateKey()
    loop = asyncio.get_running_loop()
    last_batch_numbers = dict[str, int]()
    async with client.watch(prefix=STATUSES) as changes:
        while True:
            await log_requests_table(client).put(name, LogRequest(key.public, lines, follow=True))
            repeat_at = loop.time() + _REQUEST_RENEWAL_INTERVAL_S
            while loop.time() < repeat_at:
                try:
                    async with asyncio.timeout_at(repeat_at):
                        event = await anext(changes)
                except TimeoutError:
                    break

                host = event.key.decode(errors="replace").removeprefix(STATUSES)
                batch = None
                if event.record is not None and host != exclude_host:
                    with suppress(NotARow, CannotDecrypt, KeyError, msgspec.DecodeError):
                        status = statuses_table(client).entry(event.key, event.record).row
                        box = status.said[_follower_response_key(key.public)]
                        batch = msgspec.json.decode(key.open(box, SEAL_CONTEXT.format(name)), type=LogBatch)

                if batch is not None and batch.number != last_batch_numbers.get(host):
                    # An empty first batch is not sent, so beginning with number 2 is no gap.
                    gap = batch.number > last_batch_numbers.get(host, 1) + 1
                    last_batch_numbers[host] = batch.number
                    yield ReceivedBatch(host, batch, gap)
