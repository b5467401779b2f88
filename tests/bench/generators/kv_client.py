"""A load generator that uses the Python client, on one event loop. native.py describes its options.

    python -m tests.bench.generators.kv_client --protocol batch --endpoints HOST:PORT --operation put --clients 64 ...

`get` is linearizable, `stale` is at level one. The load is that of `kv bench`, but keys are not deleted.
"""

import argparse
import asyncio
import sys
import time
from dataclasses import dataclass

import msgspec
import uvloop

from kvcli.bench.load import Run
from kvcli.bench.plan import Plan
from kvcli.bench.protocols import PROTOCOLS
from kvcli.bench.tally import percentiles_ms
from kvstore.client import AsyncClient, Put
from kvstore.errors import KvError, LocalError
from tests.bench.support.workloads import VALUE, VALUE_BYTES, Result

PREFIX = "key"
RETRY_S = 0.002
KEYS_PER_BATCH = 5_000


@dataclass(frozen=True, slots=True)
class _Options:
    protocol: str
    endpoints: tuple[str, ...]
    operation: str
    clients: int
    seconds: float
    warmup: float
    keys: int


class _FixedValuePlan(Plan):
    """A benchmark plan that always writes one value.

    The other generators write the same value to the same keys, and may check what they read.
    """

    def value(self) -> bytes:
        return VALUE


def _plan(options: _Options) -> Plan:
    return _FixedValuePlan(
        "put" if options.operation == "put" else "get",
        options.endpoints,
        protocol=options.protocol,
        level="one" if options.operation == "stale" else "quorum",
        clients=options.clients,
        size_bytes=VALUE_BYTES,
        keys=options.keys,
        seconds=options.seconds,
        warmup_s=options.warmup,
        reads_percent=0 if options.operation == "put" else 100,
        stem=PREFIX,
        keep=True,
    )


async def _run_load(options: _Options) -> Result:
    run = Run(_plan(options))
    await run.measure()
    tally = run.tally
    calls = tally.headline_s()
    latency_ms = percentiles_ms(calls)
    errors = sum(tally.errors.values())
    return Result(
        operations=tally.total,
        seconds=tally.seconds,
        total=run.warmed + tally.total + errors,
        p50_ms=latency_ms["p50"] or 0.0,
        p99_ms=latency_ms["p99"] or 0.0,
        worst_ms=latency_ms["worst"] or 0.0,
        errors=errors,
        error=None if not errors else str(tally.errors.most_common(3)),
        threads=1,
        cpu_share=tally.cpu_share,
    )


async def _preload(options: _Options) -> None:
    async with AsyncClient(options.endpoints) as client:
        for first in range(0, options.keys, KEYS_PER_BATCH):
            numbers = range(first, min(first + KEYS_PER_BATCH, options.keys))
            for result in await client.batch([Put(f"{PREFIX}{n}".encode(), VALUE) for n in numbers]):
                if isinstance(result, (KvError, LocalError)):
                    raise result


async def _write_forever(options: _Options) -> None:
    """Writes with default settings: the client knows all endpoints and retries by itself."""
    async with AsyncClient(options.endpoints) as client:
        while True:
            try:
                await client.put(b"failover", b"x" * VALUE_BYTES)
            except (KvError, LocalError):
                await asyncio.sleep(RETRY_S)
                continue
            sys.stdout.write(".\n")
            sys.stdout.flush()


async def _write_until_end_of_input(options: _Options) -> None:
    writing = asyncio.ensure_future(_write_forever(options))
    await asyncio.to_thread(sys.stdin.read)
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)


def main() -> int:
    """Runs the operation that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--protocol", choices=list(PROTOCOLS), default="batch")
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--operation", choices=["put", "get", "stale", "load", "writes"], required=True)
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--warmup", type=float, default=0.5)
    parser.add_argument("--keys", type=int, default=10_000)
    arguments = vars(parser.parse_args())
    arguments["endpoints"] = tuple(f"http://{each}" for each in arguments["endpoints"].split(","))
    options = _Options(**arguments)

    if options.operation == "load":
        started = time.monotonic()
        uvloop.run(_preload(options))
        result = Result(
            operations=options.keys,
            seconds=time.monotonic() - started,
            total=options.keys,
            p50_ms=0.0,
            p99_ms=0.0,
            worst_ms=0.0,
        )
    elif options.operation == "writes":
        uvloop.run(_write_until_end_of_input(options))
        return 0
    else:
        result = uvloop.run(_run_load(options))
    sys.stdout.write(msgspec.json.encode(result._asdict()).decode() + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
