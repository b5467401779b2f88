"""Builds and runs this project's load generators, for protocols that have no independent one. All take these options:

    GENERATOR --endpoints HOST:PORT[,...] --operation OPERATION --clients N --seconds S --warmup S --keys N

OPERATION is `put`, `get`, `stale`, or `load`, which writes every key once. Generators of events have `publish`, `load`
(publish N events) and `consume` (read and acknowledge N events). All of these print a `Result` as one line of JSON.

The operation `writes` sends one write after the other until standard input is closed, moves to the next endpoint after
a failure, and prints a line for each acknowledgment.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.bench.support.processes import NotAvailable, find_program
from tests.bench.support.workloads import KEYS, Result, Workload

KV_CLIENT: Final = (sys.executable, "-m", "tests.bench.generators.kv_client")
"""The command of the generator that uses kvstore's Python client."""

_SOURCES: Final = Path(__file__).parent
_GO_PATH: Final = Path("/usr/share/gocode")
_WARMUP_S: Final = 0.5
_TIMEOUT_S: Final = 60.0


def build_go(name: str, import_path: str, debian_package: str, directory: Path, *more_sources: str) -> list[str]:
    """Compiles NAME.go with loop.go into `directory`, and returns its command. It needs the library `import_path`."""
    compiler = find_program("go")
    if compiler is None or not (_GO_PATH / "src" / import_path).exists():
        raise NotAvailable(f"the generator needs Go and a library (Debian: golang-go {debian_package})")

    program = directory / f"bench-{name}"
    cache = os.environ.get("GOCACHE", str(directory / "go-cache"))
    settings = {"GO111MODULE": "off", "GOPATH": str(_GO_PATH), "GOFLAGS": "", "GOCACHE": cache}
    sources = [str(_SOURCES / source) for source in ("loop.go", f"{name}.go", *more_sources)]
    _compile([compiler, "build", "-o", str(program), *sources], os.environ | settings)
    return [str(program)]


def build_grpc_generator(directory: Path) -> list[str]:
    """Compiles the generator for etcd's gRPC API, and returns its command."""
    return build_go("etcd", "google.golang.org/grpc", "golang-google-grpc-dev", directory)


def build_c(name: str, header: str, library: str, debian_package: str, directory: Path) -> list[str]:
    """Compiles NAME.c into `directory`, linked with `library`, and returns its command."""
    compiler = find_program("cc") or find_program("gcc")
    if compiler is None or not (Path("/usr/include") / header).exists():
        raise NotAvailable(f"the generator needs a C compiler and a library (Debian: gcc libc6-dev {debian_package})")

    program = directory / f"bench-{name}"
    command = [compiler, "-O2", "-DTHREADED", "-Wall", "-o", str(program), str(_SOURCES / f"{name}.c")]
    _compile([*command, f"-l{library}", "-lpthread"], dict(os.environ))
    return [str(program)]


def _compile(command: Sequence[str], environment: dict[str, str]) -> None:
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if process.returncode:
        raise NotAvailable(f"the generator did not compile: {process.stderr.strip()[-300:]}")


def run(
    command: Sequence[str], workload: Workload, endpoints: Sequence[str], seconds: float, keys: int = KEYS
) -> Result:
    """Runs the generator once, after a short warm-up. Raises NotAvailable if it fails."""
    arguments = _arguments(workload.operation, endpoints, workload.clients, keys, seconds, _WARMUP_S)
    return _run([*command, *arguments], seconds)


def preload(command: Sequence[str], endpoints: Sequence[str], keys: int = KEYS, seconds: float = _TIMEOUT_S) -> Result:
    """Writes every key once. Raises NotAvailable if a write fails, or if it takes much longer than `seconds`."""
    result = _run([*command, *_arguments("load", endpoints, clients=32, keys=keys)], seconds)
    if result.operations != keys or result.errors:
        raise NotAvailable(f"{result.operations} of {keys} keys were written: {result.error}")
    return result


def consume(command: Sequence[str], endpoints: Sequence[str], consumers: int, events: int) -> Result:
    """Consumes the first `events` events of the stream. Raises NotAvailable if the generator fails."""
    return _run([*command, *_arguments("consume", endpoints, consumers, events)], _TIMEOUT_S)


def writer_command(command: Sequence[str], endpoints: Sequence[str]) -> list[str]:
    """The command line that runs a generator as a continuous writer (its operation `writes`)."""
    return [*command, *_arguments("writes", endpoints, clients=1, keys=KEYS)]


def _arguments(
    operation: str, endpoints: Sequence[str], clients: int, keys: int, seconds: float = 0, warmup_s: float = 0
) -> list[str]:
    return [
        *("--endpoints", ",".join(endpoints), "--operation", operation, "--clients", str(clients)),
        *("--seconds", f"{seconds:g}", "--warmup", f"{warmup_s:g}", "--keys", str(keys)),
    ]


def _run(command: list[str], seconds: float) -> Result:
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=seconds + _TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired as error:
        raise NotAvailable(f"the generator did not finish within {error.timeout:g} s") from error
    if process.returncode:
        raise NotAvailable(f"the generator exited with {process.returncode}: {process.stderr.strip()[-300:]}")
    return Result(**json.loads(process.stdout))
