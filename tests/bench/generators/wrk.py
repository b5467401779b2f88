"""Runs wrk, which sends HTTP requests from one thread, over one connection for each client."""

import re
import signal
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.bench.support.processes import NotAvailable, find_program
from tests.bench.support.workloads import KEYS, VALUE, VALUE_BYTES, Result, Workload

_SCRIPT: Final = Path(__file__).with_name("wrk.lua")
_BACKGROUND_S_MAX: Final = 600
_REQUEST_TIMEOUT_S: Final = 10
_UNITS_MS: Final = {"us": 0.001, "ms": 1.0, "s": 1_000.0, "m": 60_000.0, "h": 3_600_000.0}
_UNITS_BYTES: Final = {"B": 1, "KB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30, "TB": 1 << 40}


def write_requests(path: Path, requests: Iterable[tuple[str, str]]) -> Path:
    """Writes a request file, from the target and body (empty for none) of each request. Returns `path`."""
    path.write_text("".join(f"{target}\t{body}\n" for target, body in requests))
    return path


def write_key_requests(directory: Path, method: str, level: str = "") -> Path:
    """Writes a request file that reads (GET) or writes (PUT) each preloaded key of kvstore."""
    body = VALUE.decode() if method == "PUT" else ""
    query = f"?level={level}" if level else ""
    return write_requests(directory / f"{method}.txt", ((f"/v1/kv/key{number}{query}", body) for number in range(KEYS)))


def run(workload: Workload, address: str, method: str, requests: Path, seconds: int) -> Result:
    """Runs wrk once, over plain HTTP. Raises NotAvailable if wrk is missing or fails."""
    with _start(workload, f"http://{address}", method, requests, seconds) as process:
        return _result(process, workload)


@contextmanager
def background_load(
    workload: Workload, url: str, method: str, requests: Path, headers: Sequence[str] = ()
) -> Iterator[None]:
    """Runs wrk for the duration of the block. Raises NotAvailable if wrk or any request fails.

    wrk's own rate includes the time that it takes to connect, which is long with TLS. This lets the caller wait for
    the connections, and then count requests at the server.
    """
    with _start(workload, url, method, requests, _BACKGROUND_S_MAX, headers) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)
        result = _result(process, workload)
    if result.errors:
        raise NotAvailable(f"{result.errors} requests failed: {result.error}")


def _start(
    workload: Workload, url: str, method: str, requests: Path, seconds: int, headers: Sequence[str] = ()
) -> subprocess.Popen[str]:
    program = find_program("wrk")
    if program is None:
        raise NotAvailable("wrk is not installed (Debian: wrk)")

    command = [program, "-t1", f"-c{workload.clients}", f"-d{seconds}s", "--latency", "-s", str(_SCRIPT)]
    command += ["--timeout", f"{_REQUEST_TIMEOUT_S}s"]
    command += [argument for header in headers for argument in ("-H", header)]
    command += [url, "--", method, str(requests)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def _result(process: subprocess.Popen[str], workload: Workload) -> Result:
    output = process.communicate()[0]
    if process.returncode:
        raise NotAvailable(f"wrk exited with {process.returncode}: {output.strip()[-200:]}")
    return _parse(output, reads=workload.operation != "put")


def _parse(output: str, *, reads: bool) -> Result:
    """Parses wrk's output. Raises ValueError if `output` is not wrk's.

    Statuses other than 2xx and 3xx count as errors, and so do reads whose responses are shorter than a value.
    """
    summary = re.search(r"(\d+) requests in ([\d.]+)(\w+), ([\d.]+)([KMGT]?B) read", output)
    if summary is None:
        raise ValueError(f"not the output of wrk: {output!r}")

    operations = int(summary[1])
    seconds = float(summary[2]) * _UNITS_MS[summary[3]] / 1_000
    read_bytes = float(summary[4]) * _UNITS_BYTES[summary[5]]

    refused = re.search(r"Non-2xx or 3xx responses: (\d+)", output)
    broken = re.search(r"Socket errors: connect (\d+), read (\d+), write (\d+), timeout (\d+)", output)
    errors = (int(refused[1]) if refused else 0) + (sum(map(int, broken.groups())) if broken else 0)
    error = ", ".join(match[0].strip() for match in (refused, broken) if match) or None
    if reads and operations and read_bytes < operations * VALUE_BYTES:
        errors = operations
        error = "the responses are too short to hold the values"

    return Result(
        operations=operations - (int(refused[1]) if refused else 0),
        seconds=seconds,
        total=operations,
        p50_ms=_latency_ms(r"^\s+50%", output),
        p99_ms=_latency_ms(r"^\s+99%", output),
        worst_ms=_latency_ms(r"Latency(?:\s+\S+){2}", output),
        errors=errors,
        error=error,
    )


def _latency_ms(label: str, output: str) -> float:
    match = re.search(rf"{label}\s+([\d.]+)(\w+)", output, re.MULTILINE)
    if match is None:
        raise ValueError("wrk printed no latencies")
    return float(match[1]) * _UNITS_MS[match[2]]
