"""Health checks: the probe that is sent to an instance, and the health state derived from the results."""

import asyncio
import errno
import os
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import msgspec

from kvfleet import limits
from kvfleet.registry.rows import Check, HealthState, HealthStatus, ServiceInstance, parse_routes
from kvstore.errors import BadRequest

_OUTPUT_BYTES_MAX: Final = 4_096
_STARTUP_CHECK_INTERVAL_S: Final = 1.0
_LOOPBACK: Final = "127.0.0.1"
_LOOPBACK_CONNECT_TIMEOUT_S: Final = 1.0


class Probe(NamedTuple):
    """The request that a health check sends; the agent and HAProxy send the same one. It is an HTTP/1.1 GET of `path`
    with `headers`, and passes if the status is 200 to 399 and arrives within `timeout_s`. If `path` is empty, the check
    only opens a TCP connection.
    """

    path: str
    host: str
    timeout_s: float

    @property
    def headers(self) -> dict[str, str]:
        """Headers that make the probe look like an HTTPS request that came through the proxy, so that the application
        does not redirect it to HTTPS.
        """
        return {"Host": self.host, "X-Forwarded-Proto": "https"} if self.host else {}


def probe_for(instance: ServiceInstance) -> Probe:
    """The health check probe for an instance.

    The probe's Host header is taken from the instance's first route, because applications refuse unknown hosts
    (Django's ALLOWED_HOSTS). The route "*.example" gives "www.example", and a route that is only a path gives
    "localhost". Without a route the host is "", which stands for the instance's address.
    """
    host = ""
    if route := instance.metadata.get("route"):
        with suppress(BadRequest):
            host, _ = parse_routes(route)[0]
            host = "localhost" if host in ("", "*") else host.replace("*", "www")
    return Probe(instance.check.http, host, instance.check.timeout_s)


class HealthTracker:
    """The health state of one instance.

    While an instance is starting, one failure makes it unhealthy and one success makes it healthy. After that it takes
    `fall` consecutive failures or `rise` consecutive successes. If the instance's check was replaced (`replaced`), the
    instance keeps its state until the new check has a result, and one success makes it healthy.
    """

    def __init__(
        self, check: Check, status: HealthStatus, now_ms: Callable[[], int], *, replaced: bool = False
    ) -> None:
        self.status = status
        self._check = check
        self._now_ms = now_ms
        self._consecutive = 0  # results in a row that contradict `status`
        if replaced:
            self._starting = status.status is not HealthState.HEALTHY
        else:
            self._starting = status.status is HealthState.UNKNOWN

    @property
    def next_check_delay_s(self) -> float:
        """How long to wait before the next check."""
        return min(self._check.interval_s, _STARTUP_CHECK_INTERVAL_S) if self._starting else self._check.interval_s

    def record(self, problem: str | None) -> bool:
        """Record the result of a check (None for a success); return whether the status has changed."""
        observed = HealthState.HEALTHY if problem is None else HealthState.UNHEALTHY
        if self.status.status is observed:
            self._consecutive = 0
            message = truncate_line(problem or "")
            # A response's body may differ each time, and every change of the status is a write to the store.
            if _without_body(message) == _without_body(self.status.error_message):
                return False
            self.status = msgspec.structs.replace(self.status, error_message=message)
            return True

        self._consecutive += 1
        threshold = self._check.rise if problem is None else self._check.fall
        if not self._starting and self._consecutive < threshold:
            return False

        self._consecutive = 0
        if problem is None:
            self._starting = False
        self.status = HealthStatus(observed, self._now_ms(), truncate_line(problem or ""))
        return True


def _without_body(message: str) -> list[str]:
    """The first two parts of a check's message, such as "GET PATH: STATUS: BODY"."""
    return message.split(": ")[:2]


class HealthChecker:
    """Runs health checks. It limits how many run at once, and connects only to the instance's own address."""

    def __init__(self) -> None:
        self._semaphore = asyncio.Semaphore(limits.FLEET_CHECKS_AT_ONCE_MAX)
        self._http: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        """Close the HTTP connections."""
        if self._http is not None:
            await self._http.close()

    async def run_check(self, instance: ServiceInstance) -> str | None:
        """Run the instance's check; return the reason for a failure, or None if it passes. Text that comes from the
        instance begins on the reason's second line.
        """
        check = instance.check
        async with self._semaphore:
            try:
                async with asyncio.timeout(check.timeout_s):
                    if check.kind == "http":
                        return await self._get(instance)
                    if check.kind == "tcp":
                        await _connect(instance)
                        return None
                    return await _run_command_check(instance)
            except TimeoutError:
                return f"no answer within {check.timeout_s:g} s"
            except (OSError, aiohttp.ClientError, ValueError) as error:  # ValueError: invalid host name or argument
                code = error.errno if isinstance(error, OSError) else None
                if code == errno.ECONNREFUSED:
                    return await _explain_refusal(instance)
                if code is not None:
                    return os.strerror(code)
                return f"{type(error).__name__}:\n{error}"  # it may quote an invalid response

    async def _get(self, instance: ServiceInstance) -> str | None:
        if self._http is None:
            # No keep-alive: a reused connection would still reach an instance that accepts no new ones.
            self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True))

        host = f"[{instance.host}]" if ":" in instance.host else instance.host
        probe = probe_for(instance)
        path = probe.path
        while True:
            url = f"http://{host}:{instance.port}{path}"
            async with self._http.get(url, headers=probe.headers, allow_redirects=False) as response:
                if not 200 <= response.status < 400:
                    text = (await response.content.read(_OUTPUT_BYTES_MAX)).decode(errors="replace")
                    return f"GET {path}: {response.status}\n{response.reason}: {text}"
                location = urlsplit(response.headers.get("Location", "") if response.status >= 300 else "")

            # Most redirects pass the check. One to the same page over HTTPS fails, and one that adds "/" is followed.
            page, question_mark, query = path.partition("?")
            is_other_host = location.hostname not in (None, probe.host or instance.host)
            if is_other_host:
                return None
            if probe.host and (location.scheme, location.path) == ("https", page):
                return f"GET {path}: redirected to HTTPS: the application must trust the header X-Forwarded-Proto"
            adds_slash = location.path == f"{page}/" and not page.endswith("/")
            if not adds_slash:
                return None
            path = f"{page}/{question_mark}{query}"  # Django and Flask redirect to the page with its trailing slash


async def _connect(instance: ServiceInstance) -> None:
    _, writer = await asyncio.open_connection(instance.host, instance.port)
    writer.close()


async def _explain_refusal(instance: ServiceInstance) -> str:
    """Explain a refused connection. Many programs listen on loopback by default, which other hosts cannot reach."""
    where = f"{instance.host}:{instance.port}"
    try:
        async with asyncio.timeout(_LOOPBACK_CONNECT_TIMEOUT_S):
            await _connect(msgspec.structs.replace(instance, host=_LOOPBACK))
    except OSError, TimeoutError:
        return f"nothing listens at {where}"
    return f"listens at {_LOOPBACK}:{instance.port} alone, which other hosts do not reach, and not at {where}"


async def _run_command_check(instance: ServiceInstance) -> str | None:
    """Run a check's command in its own process group, which is killed on timeout."""
    process = await asyncio.create_subprocess_exec(
        *instance.check.command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
        env=os.environ | {"SERVICE_HOST": instance.host, "SERVICE_PORT": str(instance.port)},
    )
    assert process.stdout is not None

    try:
        output = b""
        while piece := await process.stdout.read(_OUTPUT_BYTES_MAX):
            output = (output + piece)[-_OUTPUT_BYTES_MAX:]
        status = await process.wait()
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    if status == 0:
        return None
    return f"{instance.check.command[0]} ended with {status}:\n{output.decode(errors='replace')}"


def truncate_line(text: str) -> str:
    """Convert `text` to a single printable line of at most FLEET_TEXT_CHARS_MAX characters."""
    line = "".join(char if char.isprintable() else " " for char in text.strip())
    return line if len(line) <= limits.FLEET_TEXT_CHARS_MAX else line[: limits.FLEET_TEXT_CHARS_MAX - 1] + "…"


def is_own_address(host: str) -> bool:
    """Whether `host` is an address of this machine. Only such addresses are health-checked."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(address)  # this fails for the address of another machine
    except OSError, ValueError:  # ValueError: an invalid host name
        return False
    return True


def wall_ms() -> int:
    """Milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000
