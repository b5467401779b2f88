"""`kv logs -f`: new lines from the files of this host, and through the store from the others."""

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime
from typing import Final

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.fleet.log_lines import directories, service_of, write
from kvcli.help.node_pointers import node_pointer
from kvcli.options import settings
from kvfleet.client import AgentClient, NoAgent
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.log_streams import follow_logs
from kvfleet.process.logs import LogReader
from kvfleet.registry.checks import wall_ms
from kvstore.errors import KvError, LocalError, NotFound
from kvstore.util.tasks import Tasks

_POLL_S: Final = 0.1
_POLLS_BETWEEN_SCANS: Final = 10


class Printer:
    """Prints log lines, except those caused by known health checks."""

    def __init__(self, *, timestamps: bool, checks: bool) -> None:
        self._timestamps = timestamps
        self._shows_checks = checks
        self._checks: dict[str, re.Pattern[bytes]] = {}

    def hide_check(self, service: str, path: str) -> None:
        """Hide the lines of this check, unless its path is "/", which cannot be distinguished from other requests."""
        if path not in ("", "/") and not self._shows_checks:
            self._checks[service] = re.compile(rb"\bGET " + re.escape(path.encode()) + rb"(?![^\s\"'])")

    def print(self, service: str, task_id: str, lines: list[bytes], at_ms: int) -> None:
        """Print lines. `at_ms` is 0 for lines written before the command started."""
        check = self._checks.get(service)
        time = ""
        if self._timestamps and at_ms:
            time = datetime.fromtimestamp(at_ms / 1000).astimezone().isoformat(timespec="seconds")
        write(task_id, [line for line in lines if check is None or not check.search(line)], with_id=True, time=time)
        output.flush()


async def follow(names: Collection[str], lines: int, *, timestamps: bool, checks: bool) -> int:
    """Runs until it is cancelled; returns an exit code if there is nothing to follow. Raises NoAgent."""
    printer = Printer(timestamps=timestamps, checks=checks)
    async with AgentClient(timeout_s=settings().timeout_s) as agent:
        this_host: str | None = None  # known only if it has an agent
        agent_error: NoAgent | None = None
        try:
            this_host = str((await agent.request("GET", "/v1/agent"))["name"])
        except NoAgent as error:
            if not names:
                raise
            agent_error = error

        services = sorted({service_of(name) for name in names})
        sources = [_follow_others(service, names, lines, this_host, printer) for service in services]
        if this_host is not None:
            sources.append(_follow_files(agent, names, lines, printer))

        try:
            async with Tasks("logs") as tasks:
                await asyncio.gather(*(tasks.start(source, awaited=True) for source in sources))
        except NotFound as error:
            pointers = "; ".join(filter(None, map(node_pointer, names)))
            output.message(pointers or (f"{error}, and {agent_error}" if agent_error else str(error)))
    return Exit.ABSENT


async def _follow_files(agent: AgentClient, names: Collection[str], lines: int, printer: Printer) -> None:
    """Follow the log files of this host. Instances that start meanwhile are followed from their first line."""
    readers: dict[str, tuple[str, LogReader]] = {}
    is_first_scan = True
    while True:
        with suppress(NoAgent):  # it may be restarting, and the files go on without it
            tasks = (await agent.request("GET", "/v1/tasks"))["tasks"]
            for task_id, directory in sorted(directories(tasks, names).items()):
                if task_id in readers:
                    continue
                service = next(task["service"] for task in tasks if task["id"] == task_id)
                if instances := await agent.service(service):
                    printer.hide_check(service, instances[0].check.http)
                reader = LogReader(directory, from_start=not is_first_scan)
                readers[task_id] = service, reader
                printer.print(service, task_id, reader.last(lines) if is_first_scan else [], at_ms=0)
        is_first_scan = False

        for _ in range(_POLLS_BETWEEN_SCANS):
            await asyncio.sleep(_POLL_S)
            for task_id, (service, reader) in readers.items():
                printer.print(service, task_id, reader.lines(), wall_ms())


async def _follow_others(
    service: str, names: Collection[str], lines: int, this_host: str | None, printer: Printer
) -> None:
    """Follow the logs of `service` on other hosts. Returns if it is not deployed.

    Errors are raised only if this host has no agent.
    """
    try:
        async with settings().client(credentials=settings().credentials) as client:
            check = (await Deployments(client).spec(service)).wanted_check
            printer.hide_check(service, "" if check is None else check.http)

            async for host, batch, gap in follow_logs(client, service, lines, exclude_host=this_host or ""):
                if gap or batch.dropped:
                    output.message(f"{batch.dropped or 'some'} lines of {host} are left out; read them on that host")
                for task_id, task_lines in batch.lines.items():
                    if service in names or task_id in names:
                        printer.print(service, task_id, [line.encode() for line in task_lines], batch.at_ms)
    except (KvError, LocalError) as error:
        if this_host is None:
            raise
        if not isinstance(error, NotFound):
            output.message(f"other hosts are not followed: {error}")
