"""Builds and runs this project's load generator for etcd's gRPC API, which is written in Go. It takes these options:

    GENERATOR --endpoints HOST:PORT[,...] --operation OPERATION --clients N --seconds S --warmup S --keys N

OPERATION is that of a `Workload`, or `load`, which writes every key once. It prints a `Result` as one line of JSON.
"""

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.bench.support.processes import NotAvailable, find_program
from tests.bench.support.workloads import KEYS, Result, Workload

_SOURCES: Final = Path(__file__).parent
_GO_PATH: Final = Path("/usr/share/gocode")
_WARMUP_S: Final = 0.5
_TIMEOUT_S: Final = 60.0


def build_grpc_generator(directory: Path) -> list[str]:
    """Compiles the generator into `directory`, and returns its command. Raises NotAvailable."""
    compiler = find_program("go")
    if compiler is None or not (_GO_PATH / "src/google.golang.org/grpc").exists():
        raise NotAvailable("the generator needs Go and a library (Debian: golang-go golang-google-grpc-dev)")

    program = directory / "bench-etcd"
    cache = os.environ.get("GOCACHE", str(directory / "go-cache"))
    settings = {"GO111MODULE": "off", "GOPATH": str(_GO_PATH), "GOFLAGS": "", "GOCACHE": cache}
    command = [compiler, "build", "-o", str(program), str(_SOURCES / "loop.go"), str(_SOURCES / "etcd.go")]
    process = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=False)
    if process.returncode:
        raise NotAvailable(f"the generator did not compile: {process.stderr.strip()[-300:]}")
    return [str(program)]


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
