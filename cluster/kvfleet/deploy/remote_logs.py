"""Fetches the last log lines of a deployed service from its hosts. Request and responses go through the store.

    fleet/logs/NAME    the newest request for a service's logs; write access to it grants access to the logs

1. Each request has a fresh public key. Each host seals its response for that key and briefly publishes it in its own
   row (`HostStatus.said`). So only the caller can read the response, although it is recorded in the store's log and
   backups.
2. A host sends only the logs of deployed services, not of services that are defined in its own configuration file.
3. Where the store would have the last output of a failed release with secrets, it has a note. A request can name that
   output instead of the logs (`kvfleet.host.output_filter`).
"""

import asyncio
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import Assigned, find_statuses, statuses_table
from kvfleet.deploy.sealing import CannotDecrypt, PrivateKey, seal_for
from kvfleet.process.logs import last_lines
from kvfleet.registry.rows import hosts_table
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache, Table

LOG_REQUESTS_PREFIX: Final = "fleet/logs/"

_RESPONSE_TTL_S: Final = 15.0
_CONCURRENT_REQUESTS_MAX: Final = 4
SEAL_CONTEXT: Final = "logs of {}"
_ESCAPED_CHAR_BYTES_MAX: Final = 6  # of one character, in JSON
_WITHHELD_NOTE: Final = re.compile(r"\(the output of (([a-z0-9-]+)/\S+) stays on (\S+), since it may hold secrets\)")
_RESPONSE_WAIT_S: Final = 5.0


class LogRequest(msgspec.Struct, frozen=True):
    """A request for the last `lines` log lines of each instance. The response is encrypted for `public_key`. `follow`:
    also stream new lines (see `kvfleet.deploy.log_streams`). `withheld`: the id of the withheld output to send instead.
    """

    public_key: str
    lines: int
    follow: bool = False
    withheld: str = ""


def log_requests_table(client: AsyncClient) -> Table[LogRequest]:
    """The table that holds the newest log request for each service, by service name."""
    return Table(client, LOG_REQUESTS_PREFIX, LogRequest)


def withheld_note(output_id: str, host: str) -> str:
    """The line that the store has in place of the output NAME/N/SOURCE, which `host` keeps."""
    return f"(the output of {output_id} stays on {host}, since it may hold secrets)"


class LogResponder:
    """Responds to log requests for the instances of one host."""

    def __init__(
        self, client: AsyncClient, wake: Callable[[], None], on_follow: Callable[[str, LogRequest], None]
    ) -> None:
        """Create a responder that calls `wake` when a request arrives. A request to follow the logs is passed to
        `on_follow`, together with the service's name.
        """
        self._requests: Cache[LogRequest] = log_requests_table(client).cache()
        self._wake = wake
        self._on_follow = on_follow
        self._watching = False
        # By the public key of a request: its service and the request, and the time and text of its response.
        self._pending: dict[str, tuple[str, LogRequest]] = {}
        self._responses: dict[str, tuple[float, str]] = {}

    async def start_watching(self) -> None:
        """Start watching for log requests. Requests that are already in the store are ignored, as they have timed out.
        Raises KvError.
        """
        if not self._watching:
            await self._requests.begin()
            self._requests.on_change(self._on_change)
            self._watching = True

    async def stop(self) -> None:
        """Stop watching. Idempotent."""
        await self._requests.end()

    def responses(
        self,
        tasks: Mapping[str, Assigned],
        task_dir: Callable[[str], Path],
        withheld: Callable[[str], list[str] | None],
    ) -> dict[str, str]:
        """Return the encrypted log responses that the host should now publish in its status, by the public key of each
        request. `tasks`: this host's deployed instances. `task_dir` returns the directory of an instance, and
        `withheld` the lines of a withheld output, if this host has it.
        """
        now = asyncio.get_running_loop().time()
        self._responses = {
            public_key: (sealed_at, box)
            for public_key, (sealed_at, box) in self._responses.items()
            if now - sealed_at < _RESPONSE_TTL_S
        }

        while self._pending and len(self._responses) < _CONCURRENT_REQUESTS_MAX:
            public_key, (service, request) = self._pending.popitem()
            if request.withheld:
                # The request's key proves access to this service only.
                lines_kept = withheld(request.withheld) if request.withheld.startswith(f"{service}/") else None
                logs = {} if lines_kept is None else {request.withheld: lines_kept}
            else:
                lines = min(max(0, request.lines), limits.FLEET_LOG_REQUEST_LINES_MAX)
                logs = {
                    task_id: [line.decode(errors="replace") for line in last_lines(task_dir(task_id), lines)]
                    for task_id, task in sorted(tasks.items())
                    if task.service_name == service
                }
            if logs:
                text = msgspec.json.encode(trim_logs(logs))
                self._responses |= {key: (now, box) for key, box in seal_response(public_key, text, service).items()}
        return {public_key: box for public_key, (_, box) in self._responses.items()}

    def _on_change(self, changed: set[str]) -> None:
        for name in changed & self._requests.keys():
            request = self._requests[name].row
            if request.follow:
                self._on_follow(name, request)
                continue
            self._pending.pop(request.public_key, None)  # so that it becomes the newest
            self._pending[request.public_key] = name, request

        while len(self._pending) > _CONCURRENT_REQUESTS_MAX:
            oldest = next(iter(self._pending))
            del self._pending[oldest]
        self._wake()


def seal_response(public_key: str, text: bytes, service: str) -> dict[str, str]:
    """Encrypt `text` for `public_key`, and return {public_key: ciphertext}. Returns {} for an invalid key."""
    return seal_for({public_key: public_key}, text, SEAL_CONTEXT.format(service))


def trim_logs(logs: dict[str, list[str]]) -> dict[str, list[str]]:
    """Drop the oldest lines of each instance's log, in place, so that all logs fit into one response. Each instance
    gets an equal part of the response's size limit.
    """
    share = limits.FLEET_LOG_RESPONSE_BYTES_MAX // len(logs)
    for lines in logs.values():
        bytes_left = share
        for index in reversed(range(len(lines))):
            bytes_left -= len(msgspec.json.encode(lines[index])) + len(",")
            if bytes_left >= 0:
                continue
            if index == len(lines) - 1:  # even the newest line is too long, so send its beginning
                lines[:] = [lines[index][: share // _ESCAPED_CHAR_BYTES_MAX]]
            else:
                del lines[: index + 1]
            break
    return logs


async def read_logs(
    client: AsyncClient, name: str, lines: int, *, exclude_host: str = "", within_s: float = _RESPONSE_WAIT_S
) -> dict[str, dict[str, list[str]] | None]:
    """Fetch the last log lines of each instance of a service, by host and instance id, from every host except
    `exclude_host`. A host that does not respond within `within_s` maps to None. Raises Forbidden.
    """
    key = PrivateKey()
    alive = {entry.key async for entry in hosts_table(client).scan()}
    logs: dict[str, dict[str, list[str]] | None] = {
        host: None
        for host, status in (await find_statuses(client)).items()
        if host != exclude_host and any(task.service_name == name for task in status.tasks.values())
    }
    if hosts := logs.keys() & alive:
        logs |= await _ask_hosts(client, name, key, LogRequest(key.public, lines), hosts, within_s)
    return logs


async def with_withheld_output(client: AsyncClient, log: Sequence[str]) -> tuple[str, ...]:
    """The output for which the `log` of a deployment is a note, or else `log` itself: if it is no note, or if the host
    does not have the output any more. Raises Forbidden.
    """
    if len(log) != 1 or (note := _WITHHELD_NOTE.fullmatch(log[0])) is None:
        return tuple(log)

    output_id, name, host = note.groups()
    key = PrivateKey()
    request = LogRequest(key.public, lines=0, withheld=output_id)
    responses = await _ask_hosts(client, name, key, request, [host], _RESPONSE_WAIT_S)
    return tuple(responses.get(host, {}).get(output_id, log))


async def _ask_hosts(
    client: AsyncClient, name: str, key: PrivateKey, request: LogRequest, hosts: Collection[str], within_s: float
) -> dict[str, dict[str, list[str]]]:
    """Write a request for the service `name`, and return the responses of those `hosts` that respond in time."""
    responses = {}
    pending = set(hosts)
    async with statuses_table(client).cache() as statuses:
        changed = asyncio.Event()
        statuses.on_change(lambda _: changed.set())
        await log_requests_table(client).put(name, request)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while pending:
                    await changed.wait()
                    changed.clear()
                    responded = [host for host in pending if host in statuses and key.public in statuses[host].row.said]
                    for host in responded:
                        pending.discard(host)
                        with suppress(CannotDecrypt, msgspec.DecodeError):  # an unreadable response counts as none
                            text = key.open(statuses[host].row.said[key.public], SEAL_CONTEXT.format(name))
                            responses[host] = msgspec.json.decode(text, type=dict[str, list[str]])
    return responses
