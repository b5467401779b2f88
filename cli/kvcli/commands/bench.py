"""`kv bench`: measure a running cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvcli import limits, output
from kvcli.bench.plan import STAMP_BYTES, Plan
from kvcli.bench.protocols import PROTOCOLS
from kvcli.help.pages import Choice, group
from kvcli.options import global_options, output_mode, settings
from kvcli.output import Mode
from kvcli.parsing.seconds import Seconds
from kvstore import limits as store_limits
from kvstore.util.shell import shell_line

if TYPE_CHECKING:
    from kvcli.bench.load import Run


_DEFAULT_S = 5.0
_SPARE_OPEN_FILES = 256

_LEVEL = click.option(
    "--level", type=Choice(["one", "quorum", "all"]), default="quorum", show_default=True, help="Consistency level."
)
_CLIENTS = click.option(
    "--clients",
    type=click.IntRange(1, limits.BENCH_CLIENTS_MAX),
    default=16,
    show_default=True,
    help="Number of concurrent clients.",
)
_READS = "Share of gets, in percent."
_PROTOCOL = click.option(
    "--protocol",
    type=Choice(list(PROTOCOLS)),
    default="http",
    show_default=True,
    help="; ".join(f"{name}: {entry.help}" for name, entry in PROTOCOLS.items()) + ".",
)
_REDIS = click.option(
    "--redis-endpoints",
    metavar="HOST:PORT,...",
    envvar="KV_REDIS_ENDPOINTS",
    show_envvar=True,
    default="127.0.0.1:6379",
    show_default=True,
    help="Addresses for --protocol redis.",
)
_ETCD = click.option(
    "--etcd-endpoints",
    metavar="HOST:PORT,...",
    envvar="KV_ETCD_ENDPOINTS",
    show_envvar=True,
    default="127.0.0.1:2379",
    show_default=True,
    help="Addresses for --protocol etcd.",
)


def _load_options[F: Callable[..., Any]](command: F) -> F:
    """Decorator: add the options that all workloads share."""
    for option in (
        click.option("--keep", is_flag=True, help="Do not delete the keys afterwards."),
        click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True, metavar="N",
                     help="Seed for values and key order."),
        click.option("--warmup", "warmup_s", type=Seconds(0, limits.BENCH_WARMUP_S_MAX), default=0.5,
                     show_default=True, metavar="SECONDS",
                     help="Warm-up time; only errors are counted."),
        click.option("--count", type=click.IntRange(1, limits.BENCH_CALLS_MAX), metavar="N",
                     help="Stop after N requests."),
        click.option("--seconds", type=Seconds(0, limits.BENCH_S_MAX, min_open=True), metavar="SECONDS",
                     help=f"[default: 5; with --count {limits.BENCH_S_MAX:g}]"),
        click.option("--keys", type=click.IntRange(1, limits.BENCH_KEYS_MAX), default=1_000, show_default=True,
                     metavar="N"),
        click.option("--size", "size_bytes", type=click.IntRange(0, store_limits.VALUE_BYTES_MAX), default=100,
                     show_default=True, metavar="BYTES"),
    ):  # fmt: skip
        command = option(command)
    return command


@group(short_help="Measure the speed of a running cluster.")
def bench() -> None:
    """Measure a running cluster.

    Keys are named bench/ID/NUMBER and deleted afterwards. One process generates the load, and warns if it was the
    bottleneck. 'put --level one' also works without a majority. Errors are counted by code and outcome; if no request
    succeeds, the last error sets the exit code.
    """


@bench.command(short_help="Measure writes.")
@_LEVEL
@_PROTOCOL
@_REDIS
@_ETCD
@_CLIENTS
@_load_options
@global_options
def put(**options: Any) -> int:
    """Measure the throughput and latency of concurrent writes."""
    return _measure("put", **options)


@bench.command(short_help="Measure reads.")
@_LEVEL
@_PROTOCOL
@_REDIS
@_ETCD
@_CLIENTS
@_load_options
@global_options
def get(**options: Any) -> int:
    """Measure the throughput and latency of concurrent reads."""
    return _measure("get", reads_percent=100, **options)


@bench.command()
@click.option(
    "--reads", "reads_percent", type=click.IntRange(1, 99), default=50, show_default=True, metavar="N", help=_READS
)
@_LEVEL
@_PROTOCOL
@_REDIS
@_ETCD
@_CLIENTS
@_load_options
@global_options
def mixed(**options: Any) -> int:
    """Measure a mix of reads and writes."""
    return _measure("mixed", **options)


@bench.command(short_help="Measure batches of reads or writes.")
@click.option(
    "--batch",
    type=click.IntRange(1, store_limits.BATCH_OPS_MAX),
    default=100,
    show_default=True,
    metavar="N",
    help="Operations per batch.",
)
@click.option(
    "--reads", "reads_percent", type=click.IntRange(0, 100), default=0, show_default=True, metavar="N", help=_READS
)
@_LEVEL
@click.option(
    "--protocol",
    type=Choice(["batch", "redis", "etcd"]),
    default="batch",
    show_default=True,
    help="batch: POST /v1/batch; redis: a pipeline; etcd: concurrent calls.",
)
@_REDIS
@_ETCD
@_CLIENTS
@_load_options
@global_options
def batch(**options: Any) -> int:
    """Measure batches of reads or writes. Latency is per batch."""
    return _measure("batch", **options)


@bench.command(short_help="Measure the delivery of watch events.")
@click.option(
    "--watches",
    type=click.IntRange(1, limits.BENCH_WATCHES_MAX),
    default=10,
    show_default=True,
    metavar="N",
    help="Number of watches, spread over the endpoints.",
)
@click.option("--level", type=Choice(["quorum", "all"]), default="quorum", show_default=True, help="Consistency level.")
@_PROTOCOL
@_REDIS
@_ETCD
@_CLIENTS
@_load_options
@global_options
def watch(**options: Any) -> int:
    """Measure events per second, and the time from the start of a write to its event.

    An acknowledged write that a watch does not receive counts as an error.
    """
    if options["size_bytes"] < STAMP_BYTES:
        raise click.UsageError(f"--size must be at least {STAMP_BYTES}: each value carries a timestamp.")
    return _measure("watch", **options)


@bench.command(short_help="Measure the write outage when the leader fails.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="KV_CLUSTER_DIR",
    show_envvar=True,
    default="kv-cluster",
    show_default=True,
    help="Directory of the cluster.",
)
@click.option("--kills", type=click.IntRange(0, 1_000), default=20, show_default=True, help="Rounds with SIGKILL.")
@click.option("--pauses", type=click.IntRange(0, 1_000), default=10, show_default=True, help="Rounds with SIGSTOP.")
@click.option("--writers", type=click.IntRange(1, 32), default=2, show_default=True, help="Writers per node.")
@click.option(
    "--attempt",
    "attempt_s",
    type=Seconds(0.02, 10),
    default=0.1,
    show_default=True,
    metavar="SECONDS",
    help="Timeout of one attempt; varied at random down to half.",
)
@global_options
def failover(directory: Path, kills: int, pauses: int, writers: int, attempt_s: float) -> None:
    """Kill and pause the leader of a local cluster ('kv cluster up'), and measure how long writes are unavailable.

    The outage runs from the signal to the first acknowledged write that started after the leader stopped. Every node
    catches up before the next round. "One client" is the longest wait of a client that knows all nodes and retries by
    itself; an unresponsive node delays it more.
    """
    import asyncio

    from kvcluster.supervisor import Cluster
    from kvjepsen.failover import Failover

    benchmark = Failover(Cluster.open(directory), writers, attempt_s, output.message)
    asyncio.run(benchmark.run(kills, pauses))
    document = benchmark.to_json()
    if output_mode() in (Mode.JSON, Mode.RAW):
        output.write_json(document)
        return

    columns = ["rounds", "median_s", "p90_s", "worst_s"]
    rows = []
    for suffix, outages in (("", document), (", one client", document["client"])):
        for fault in ("kills", "pauses"):
            cells = [_format(outages[fault][name]) for name in columns]
            rows.append([fault + suffix, *cells])
    output.write_rows(["FAULT", *(name.upper() for name in columns)], rows, output_mode())
    output.message(
        f"{document['writers']} writers, each connected to one node. An attempt times out after {attempt_s / 2:g} to "
        f"{attempt_s:g} s and is retried at once."
    )


def _measure(workload: str, **options: Any) -> int:
    """Run a workload, and return the exit code. `options` are named after the fields of `Plan`."""
    import uvloop

    from kvcli.bench.fanout import FanOut
    from kvcli.bench.live import Live
    from kvcli.bench.load import Run
    from kvstore.runtime.open_files import raise_limit

    client_settings = settings()
    # Only the addresses of the chosen protocol are parsed and used.
    for protocol in ("redis", "etcd"):
        name = f"{protocol}_endpoints"
        options[name] = _addresses(protocol, options[name]) if options["protocol"] == protocol else ()
    client_settings.check()

    default_seconds = _DEFAULT_S if options["count"] is None else limits.BENCH_S_MAX
    seconds = options.pop("seconds") or default_seconds
    connection = {
        "timeout_s": client_settings.timeout_s,
        "tls": client_settings.tls,
        "credentials": client_settings.credentials,
    }
    plan = Plan(workload, client_settings.endpoints, seconds=seconds, **connection, **options)  # type: ignore[arg-type]

    if plan.protocol == "http" and plan.clients > store_limits.CLIENT_CONNECTIONS_MAX:
        raise click.UsageError(f"--clients: at most {store_limits.CLIENT_CONNECTIONS_MAX} with --protocol http")
    if plan.protocol == "redis" and plan.batch * plan.size_bytes > limits.BENCH_PIPELINE_BYTES_MAX:
        raise click.UsageError(f"--batch: at most {limits.BENCH_PIPELINE_BYTES_MAX:,} bytes of values in a pipeline")
    if plan.protocol == "etcd" and plan.level != "quorum":
        raise click.UsageError("--protocol etcd supports only --level quorum.")

    connections = plan.watches + plan.clients * len(plan.endpoints)
    raise_limit(connections + _SPARE_OPEN_FILES)
    run = FanOut(plan) if plan.workload == "watch" else Run(plan)
    uvloop.run(run.run_all(Live(plan)))
    return _print_result(run, client_settings.output)


def _addresses(protocol: str, text: str) -> tuple[str, ...]:
    from kvstore.redis.client import parsed

    addresses = tuple(address.strip() for address in text.split(",") if address.strip())
    try:
        for address in addresses:
            parsed(address)  # only to validate it
    except ValueError as error:
        raise click.UsageError(f"--{protocol}-endpoints: {error}") from None
    if not addresses:
        raise click.UsageError(f"--{protocol}-endpoints: name at least one HOST:PORT")
    return addresses


def _print_result(run: Run, mode: Mode) -> int:
    from kvcli.bench import document

    result = document.document(run)
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json(result)
    else:
        output.write_rows(["what", "value"], document.rows(result), mode)
        if (warning := document.bottleneck(result)) is not None:
            output.message(warning)

    if run.remaining_prefix is not None:
        reason = "were kept" if run.plan.keep else "could not be deleted"
        delete = shell_line("kv", "delete", "--prefix", run.remaining_prefix)
        output.message(f"the keys under {run.remaining_prefix!r} {reason}. To delete them: {delete}")
    if run.tally.last_error is not None and not run.tally.total:  # no request has succeeded
        raise run.tally.last_error
    return 0


def _format(value: object) -> str:
    return "-" if value is None else str(value)
