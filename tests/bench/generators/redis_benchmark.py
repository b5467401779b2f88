"""Runs redis-benchmark with one thread, on random keys from key:000000000000 to key:000000009999."""

import csv
import io
import subprocess
from collections.abc import Sequence
from typing import Final

from tests.bench.support.processes import NotAvailable, find_program
from tests.bench.support.workloads import KEYS, VALUE_BYTES, Result, Workload

_PROGRAM: Final = "redis-benchmark"


def key(number: int) -> bytes:
    """The key that redis-benchmark uses for a number."""
    return b"key:%012d" % number


def run(workload: Workload, address: str, operations: int, words: Sequence[str] = ()) -> Result:
    """Runs redis-benchmark once, with the command `words` or else the workload's own.

    Raises NotAvailable if it is missing or fails, and ValueError for unexpected output.
    """
    program = find_program(_PROGRAM)
    if program is None:
        raise NotAvailable("redis-benchmark is not installed (Debian: redis-tools)")

    host, _, port = address.partition(":")
    command = [program, "-h", host, "-p", port, "-c", str(workload.clients), "-P", str(workload.pipeline), "--csv"]
    command += ["-n", str(operations), "-r", str(KEYS), "-d", str(VALUE_BYTES)]
    command += words or ["-t", "set" if workload.operation == "put" else "get"]

    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode:
        raise NotAvailable(f"redis-benchmark exited with {process.returncode}: {process.stderr.strip()[-200:]}")

    try:
        (row,) = csv.DictReader(io.StringIO(process.stdout))
        latencies_ms = (float(row[f"{name}_latency_ms"]) for name in ("p50", "p99", "max"))
        return Result(operations, operations / float(row["rps"]), operations, *latencies_ms)
    except (KeyError, ValueError, ZeroDivisionError) as error:
        raise ValueError(f"not the output of redis-benchmark --csv: {process.stdout!r}") from error
