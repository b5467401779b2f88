"""The individual measurements of a comparison. Each returns its result as a `Row`."""

import time
from datetime import UTC, datetime
from typing import Final

from kvfleet.process.shim import descendants
from tests.bench.clusters import RunningCluster
from tests.bench.comparison import failover
from tests.bench.comparison.rows import Row
from tests.bench.support.processes import CORES, Meter, NotAvailable, rss_mib
from tests.bench.support.workloads import FAILOVER, IDLE, WORKLOADS, Workload
from tests.bench.systems import Driver

_IDLE_S: Final = 2.0
_SATURATED_SHARE: Final = 0.9


def run_workload(
    round_number: int, system: str, workload: str, driver: Driver, cluster: RunningCluster, seconds: int
) -> Row:
    """Runs one workload, or the failover, on one system. A failure is recorded in the row."""
    row = _new_row(round_number, system, workload)
    try:
        if workload == FAILOVER:
            gap_s, acknowledged = failover.measure_gap(driver.writer_command(), cluster)
            return row | {"gap_s": round(gap_s, 4), "acknowledged": acknowledged}
        return row | _run_load(WORKLOADS[workload], driver, cluster, seconds)
    except (NotAvailable, OSError, ValueError) as error:
        return row | {"failed": str(error)}


def _run_load(workload: Workload, driver: Driver, cluster: RunningCluster, seconds: int) -> Row:
    """Runs the workload against the leader, and returns the result.

    The CPU time per operation includes the operations of the warm-up.
    """
    leader = cluster.leader()
    run = driver.prepare(workload, leader, seconds)
    meter = Meter(cluster.pids)
    result = run()
    usage = meter.read()
    if not result.operations:
        raise NotAvailable(f"no operation succeeded: {result.error}")

    if result.cpu_share is None:
        generator_cores = usage.generator_s / usage.seconds
        generator_s = usage.generator_s / result.total
    else:
        generator_cores = result.cpu_share
        generator_s = result.cpu_share * result.seconds / result.operations
    generator_share = generator_cores / min(result.threads, CORES)

    return {
        "operations": result.operations,
        "seconds": round(result.seconds, 4),
        "per_second": round(result.operations / result.seconds, 1),
        "p50_ms": round(result.p50_ms, 4),
        "p99_ms": round(result.p99_ms, 4),
        "worst_ms": round(result.worst_ms, 4),
        "errors": result.errors,
        "error": result.error,
        "generator": driver.generator,
        "generator_cpu_share": round(generator_share, 3),
        "generator_cpu_us": round(1e6 * generator_s, 1),
        "generator_is_the_limit": generator_share >= _SATURATED_SHARE,
        "server_cpu_us": round(1e6 * usage.servers_s / result.total, 1),
        "leader_cpu_us": round(1e6 * usage.servers_each_s[leader.number] / result.total, 1),
        "others_cpu_share": round(usage.others_share, 3),
        "stolen_cpu_share": round(usage.stolen_share, 3),
        "busy_cpu_share": round(usage.busy_share, 3),
    }


def idle_usage(start_number: int, system: str, cluster: RunningCluster) -> Row:
    """The memory and CPU time of a cluster that has just started and has no clients."""
    meter = Meter(cluster.pids)
    time.sleep(_IDLE_S)
    usage = meter.read()
    figures: Row = {"rss_mib": resident_mib(cluster), "idle_cpu_share": round(usage.servers_s / usage.seconds, 4)}
    return _new_row(start_number, system, IDLE) | figures


def resident_mib(cluster: RunningCluster) -> list[float]:
    """The resident memory of each node, with the processes that it has started."""
    return [round(sum(map(rss_mib, descendants(pid))), 1) for pid in cluster.pids]


def _new_row(round_number: int, system: str, workload: str) -> Row:
    now = datetime.now(UTC).isoformat(timespec="seconds")
    return {"round": round_number, "system": system, "work": workload, "at": now}
