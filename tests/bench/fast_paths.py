"""What each hand-written fast path saves: CPU time per request with it, and with the library or general code instead.

    python -m tests.bench.fast_paths [PATH...] [--rounds 5] [--seconds 0.5]

The same three nodes run both variants in turn; tests/bench/support/switchable_node.py patches a path out and in again.
The gRPC rows need Go (`cluster/install-extras.sh --peers`), and `http2` needs `pip install h2`.
"""

import argparse
import os
import signal
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Literal, NamedTuple

from tests.bench.generators import native
from tests.bench.support import http_load, markdown, nodes
from tests.bench.support.processes import Meter, NotAvailable, wait_for
from tests.bench.support.switchable_node import PROGRAM, SWITCH_VARIABLE
from tests.bench.support.workloads import WORKLOADS, Workload

_ROOT: Final = Path(__file__).resolve().parents[2]


class FastPath(NamedTuple):
    """A fast path, the general code that replaces it when it is switched off, and the workloads that exercise it."""

    title: str
    replacement: str
    protocol: Literal["HTTP", "HTTPS", "gRPC"]
    workloads: tuple[str, ...] = ("get-64", "put-64")
    level: str = ""


FAST_PATHS: Final = {
    "http-reader": FastPath("short HTTP reader", "aiohttp", "HTTP"),
    "local-reads": FastPath("grouped reads at ONE", "each at once", "HTTPS", ("get-1", "get-64"), level="one"),
    "http2": FastPath("HTTP/2", "`h2`", "gRPC"),
    "key-calls": FastPath("gRPC calls without a task", "the general path", "gRPC"),
    "tls-stream": FastPath("TLS stream", "uvloop's TLS", "HTTPS"),
    "lean-steps": FastPath("lean Raft steps", "full steps", "HTTP", ("get-1", "put-1", "put-64")),
    "thrifty": FastPath("thrifty replication", "every entry to every follower", "HTTP", ("put-1", "put-64")),
}


class SwitchableCluster:
    """Three nodes with preloaded keys, which run until `stack` is closed."""

    def __init__(self, stack: ExitStack, *, tls: bool) -> None:
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-")))
        self._switch = self._directory / "switch"
        env = {SWITCH_VARIABLE: str(self._switch), "PYTHONPATH": str(_ROOT)}
        self._cluster = stack.enter_context(
            nodes.running_cluster(self._directory / "cluster", size=3, env=env, etcd=True, tls=tls, program=PROGRAM)
        )
        nodes.preload(self._cluster)

    def disable_only(self, name: str) -> None:
        """Switches off the fast path `name` on all nodes, and switches all others on.

        If `name` is empty, all are on.
        """
        self._switch.write_text(name)
        for pid in nodes.pids(self._cluster):
            confirmation = Path(f"{self._switch}.{pid}")
            os.kill(pid, signal.SIGUSR1)
            wait_for("switching a fast path", lambda path=confirmation: path.exists() or None)
            confirmation.unlink()

    def measure_cpu_us(self, path: FastPath, workload: Workload, seconds: float) -> float:
        """The CPU time of all nodes per request, under load at the leader. Raises NotAvailable."""
        leader = nodes.leader(self._cluster)
        if path.protocol != "gRPC":
            return http_load.measure(self._cluster, leader, workload, seconds, level=path.level).cpu_us

        command = self._grpc_generator
        meter = Meter(nodes.pids(self._cluster))
        result = native.run(command, workload, [leader.etcd], seconds)
        if result.errors or not result.operations:
            raise NotAvailable(f"{result.errors} calls failed: {result.error}")
        return 1e6 * meter.read().servers_s / result.total

    @cached_property
    def _grpc_generator(self) -> list[str]:
        return native.build_grpc_generator(self._directory)


def _row(path: FastPath, workload: Workload, enabled_us: list[float], disabled_us: list[float]) -> list[str]:
    clients = "1 client" if workload.clients == 1 else f"{workload.clients} clients"
    figures = [markdown.median(enabled_us), markdown.median(disabled_us), markdown.ratio(disabled_us, enabled_us)]
    return [path.title, path.replacement, f"{path.protocol} {workload.operation.upper()}, {clients}", *figures]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="*", default=list(FAST_PATHS), metavar="PATH", help=", ".join(FAST_PATHS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each run")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    if unknown := set(options.paths) - set(FAST_PATHS):
        parser.error(f"{min(unknown)!r} is not one of {', '.join(FAST_PATHS)}")
    if "http2" in options.paths and find_spec("h2") is None:
        parser.error("http2 is compared with a library that is not installed: pip install h2")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped

    rows = []
    with ExitStack() as stack:
        clusters: dict[bool, SwitchableCluster] = {}
        for name in options.paths:
            path = FAST_PATHS[name]
            if (tls := path.protocol == "HTTPS") not in clusters:
                clusters[tls] = SwitchableCluster(stack, tls=tls)
            for workload in map(WORKLOADS.get, path.workloads):
                cpu_us: dict[str, list[float]] = defaultdict(list)
                for number in range(options.rounds):
                    for disabled in (name, "") if number % 2 else ("", name):
                        clusters[tls].disable_only(disabled)
                        cpu_us[disabled].append(clusters[tls].measure_cpu_us(path, workload, options.seconds))
                rows.append(_row(path, workload, cpu_us[""], cpu_us[name]))
                print(", ".join(rows[-1]), file=sys.stderr)

    table = markdown.table(
        ["written here", "instead", "load", "with it, us", "without, us", "ratio"], rows, text_columns=3
    )
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "fast-paths")


if __name__ == "__main__":
    main()
