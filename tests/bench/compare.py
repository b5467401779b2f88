"""Compares kvstore with other systems on one machine, under the same workloads.

    python -m tests.bench.compare --out DIR [--systems NAME,...] [--work NAME,...]

All clusters run at once on loopback. One is loaded at a time, at its leader, while the others are idle. Each round
starts with a different system. The key-value stores are preloaded with 10,000 keys of 100 bytes.

Each result is written to DIR at once, and the same command resumes an interrupted run. Systems that are not installed
are skipped. The default run takes about 15 minutes.
"""

import argparse
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.bench.clusters import RunningCluster
from tests.bench.comparison import measure, report
from tests.bench.comparison.rows import Row, RowStore
from tests.bench.support import markdown
from tests.bench.support.processes import CORES, NotAvailable
from tests.bench.support.workloads import FAILOVER, IDLE, WORKLOADS
from tests.bench.systems import CLUSTERS, SYSTEMS, Driver

WARMUP_WORKLOADS = ("put-64", "get-64", "publish-64", "consume-4")


def _parse_options() -> argparse.Namespace:
    workloads = [*WORKLOADS, FAILOVER, IDLE]
    key_value_stores = [name for name, system in SYSTEMS.items() if not system.events]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the results")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="duration of each run")
    parser.add_argument("--warm", type=int, default=4, help="seconds of writes, and of reads, before the first round")
    parser.add_argument(
        "--systems",
        type=_subset_of(SYSTEMS),
        default=key_value_stores,
        help=f"{', '.join(SYSTEMS)} (default: all key-value stores)",
    )
    parser.add_argument("--work", type=_subset_of(workloads), default=workloads, help=", ".join(workloads))
    parser.add_argument("--data", type=Path, help="directory for the clusters' data; it should be on a real disk")
    parser.add_argument("--only-report", action="store_true", help="print the existing results without measuring")
    markdown.add_page_option(parser)
    return parser.parse_args()


def _subset_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        chosen = text.split(",")
        if unknown := [name for name in chosen if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(known)}")
        return [name for name in known if name in chosen]

    return parse


def main() -> int:
    """Takes the measurements that the output directory does not have yet, and prints the report."""
    options = _parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    store = RowStore(options.out)
    earlier = store.description()
    if earlier is not None and earlier["seconds"] != options.seconds:
        _log(f"{options.out} has results of another duration; use --seconds {earlier['seconds']}")
        return 2

    if not options.only_report and not _is_complete(store, options):
        with tempfile.TemporaryDirectory(prefix="kv-compare-", dir=options.data) as directory:
            _run(store, options, Path(directory))

    description = store.description()
    if description is None:
        _log("nothing has been measured yet")
        return 1
    markdown.publish(report.render(store.rows, description), options.page, "compare")
    return 0


def _is_complete(store: RowStore, options: argparse.Namespace) -> bool:
    """Whether every requested measurement exists, except those of skipped systems."""
    description = store.description()
    return description is not None and all(
        system in description["systems"]
        and (workload not in description["systems"][system]["workloads"] or store.has(number, system, workload))
        for number in range(1, options.rounds + 1)
        for system in options.systems
        if system not in description["skipped"]
        for workload in options.work
    )


def _run(store: RowStore, options: argparse.Namespace, directory: Path) -> None:
    clusters: dict[str, RunningCluster] = {}
    idle_rows: dict[str, Row] = {}
    drivers: dict[str, Driver] = {}
    skipped: dict[str, str] = {}
    start_number = store.start_count() + 1

    with ExitStack() as stack:
        for name in options.systems:
            system = SYSTEMS[name]
            try:
                if system.cluster not in clusters:
                    cluster = CLUSTERS[system.cluster](directory)
                    clusters[system.cluster] = cluster
                    stack.callback(cluster.stop)
                    idle_rows[system.cluster] = measure.idle_usage(start_number, name, cluster)
                cluster = clusters[system.cluster]
                driver = system.driver(cluster, directory)
                driver.preload()
                if not system.events:
                    idle_rows[system.cluster].setdefault("rss_loaded_mib", measure.resident_mib(cluster))
                store.add(idle_rows[system.cluster] | {"system": name})
                drivers[name] = driver
                _log(f"{name}: {cluster.version}, led by node {cluster.leader().number + 1}")
            except (NotAvailable, OSError) as error:
                skipped[name] = str(error)
                _log(f"{name}: skipped: {error}")

        _save_description(store, options, clusters, drivers, skipped)
        _run_rounds(store, options, clusters, drivers)


def _run_rounds(
    store: RowStore, options: argparse.Namespace, clusters: dict[str, RunningCluster], drivers: dict[str, Driver]
) -> None:
    def run(number: int, workload: str, name: str, seconds: int) -> Row:
        return measure.run_workload(number, name, workload, drivers[name], clusters[SYSTEMS[name].cluster], seconds)

    names = list(drivers)
    missing = [
        (number, workload, name)
        for number in range(1, options.rounds + 1 if names else 0)
        for workload in options.work
        for name in names[number % len(names) :] + names[: number % len(names)]
        if workload in drivers[name].workloads and not store.has(number, name, workload)
    ]

    if options.warm and missing:
        for name in names:
            for workload in drivers[name].workloads.intersection(WARMUP_WORKLOADS):
                run(0, workload, name, options.warm)

    started = time.monotonic()
    for count, (number, workload, name) in enumerate(missing, 1):
        row = run(number, workload, name, options.seconds)
        store.add(row)
        left_s = (time.monotonic() - started) / count * (len(missing) - count)
        _log(f"round {number}, {workload}, {name}: {report.progress_line(row)} ({left_s / 60:.0f} min left)")


def _save_description(
    store: RowStore,
    options: argparse.Namespace,
    clusters: dict[str, RunningCluster],
    drivers: dict[str, Driver],
    skipped: dict[str, str],
) -> None:
    earlier = store.description() or {"systems": {}, "skipped": {}}
    systems = earlier["systems"] | {
        name: {
            "version": clusters[SYSTEMS[name].cluster].version,
            "notes": clusters[SYSTEMS[name].cluster].notes,
            "generator": driver.generator,
            "workloads": sorted(driver.workloads),
        }
        for name, driver in drivers.items()
    }
    store.save_description(
        {
            "seconds": options.seconds,
            "rounds": options.rounds,
            "machine": _describe_machine(options.data or Path(tempfile.gettempdir())),
            "systems": systems,
            "skipped": {name: reason for name, reason in (earlier["skipped"] | skipped).items() if name not in systems},
        }
    )


def _describe_machine(data: Path) -> dict[str, Any]:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    return {
        "cores": CORES,
        "cpu": next((line.partition(":")[2].strip() for line in lines if "model name" in line), platform.machine()),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30),
        "kernel": platform.release().partition("-")[0],
        "python": platform.python_version(),
        "filesystem": _filesystem_type(data),
    }


def _filesystem_type(path: Path) -> str:
    """The type of the file system that holds `path`.

    The report names it, because an fsync costs nothing on a file system in memory.
    """
    mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    parents = [(mount_point, kind) for mount_point, kind in mounts if path.resolve().is_relative_to(mount_point)]
    return max(parents, key=lambda mount: len(mount[0]))[1]


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        _log("interrupted; the same command resumes the run")
        sys.exit(130)
