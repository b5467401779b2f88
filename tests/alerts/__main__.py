"""Makes every alert fire once on a real cluster, and resolve, and prints when.

    python -m tests.alerts --out DIR [--factor 60] [--only KvNoLeader]

The rules are those of cluster/deploy/prometheus/alerts.yml, with their durations (`for`, ranges) divided by the factor.
The installed Prometheus scrapes every second. Exit code 0 if each fired and resolved.
"""

import argparse
import base64
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvcluster.lifecycle import bring_up, purge
from kvjepsen.programs import fault_agent
from tests.alerts import prometheus
from tests.alerts.lab import AlertCluster
from tests.alerts.rules import accelerated_rules, duration_s, load_rules
from tests.alerts.scenarios import SCENARIOS, Scenario, backup_dir, key_file

# The time allowed for a fault to show in the metrics, in addition to the alert's own `for`.
DETECTION_S_MAX: Final = 60.0
RESOLVED_S_MAX: Final = 90.0
SPEEDUP: Final = 60.0


class AlertOutcome(NamedTuple):
    """The result for one alert.

    `fired_s` counts from the injection of the fault, and `resolved_s` from its healing.
    """

    alert: str
    fault: str
    fired_s: float | None
    resolved_s: float | None
    problem: str = ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the scenarios, print the table, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.alerts", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="a directory for the clusters and the table")
    parser.add_argument("--factor", type=float, default=SPEEDUP)
    parser.add_argument("--only", action="append", default=[], help="run only this alert's scenario; may be repeated")
    options = parser.parse_args(arguments)

    outcomes = run(options.out, options.factor, options.only)
    table = render_table(outcomes, options.factor)
    (options.out / "alerts.md").write_text(table, encoding="utf-8")
    print(table, end="")
    return 0 if outcomes and all(outcome.resolved_s is not None for outcome in outcomes) else 1


def run(out: Path, factor: float, only: Sequence[str] = ()) -> list[AlertOutcome]:
    """Run the scenarios of all alerts, or of those in `only`. Raises RuntimeError if Prometheus is not installed."""
    out.mkdir(parents=True, exist_ok=True)
    outcomes: list[AlertOutcome] = []
    for cluster_kind in ("three", "one"):
        scenarios = [
            each
            for each in SCENARIOS
            if each.cluster_kind == cluster_kind and (not only or set(only) & set(each.alerts))
        ]
        if scenarios:
            with (
                start_cluster(out / cluster_kind, cluster_kind) as lab,
                start_prometheus(out / f"{cluster_kind}-prometheus", lab, factor) as monitor,
            ):
                for scenario in scenarios:
                    if reason := scenario.why_unavailable():
                        print(f"{', '.join(scenario.alerts)}: skipped, because {reason}", file=sys.stderr)
                        continue
                    outcomes += run_scenario(scenario, lab, monitor, factor)
    return outcomes


def run_scenario(
    scenario: Scenario, lab: AlertCluster, monitor: prometheus.Prometheus, factor: float
) -> list[AlertOutcome]:
    """Inject the fault, wait until all its alerts fire, heal it, and wait until they resolve."""
    fired: dict[str, float] = {}
    resolved: dict[str, float] = {}
    problem = ""
    pending_s = max(duration_s(rule["for"]) for rule in load_rules() if rule["alert"] in scenario.alerts)
    timeout_s = pending_s / factor + DETECTION_S_MAX

    try:
        monitor.wait(scenario.alerts, "inactive", RESOLVED_S_MAX)
        started_at = time.monotonic()
        with scenario.inject(lab):
            injected_s = time.monotonic() - started_at
            fired = {name: at + injected_s for name, at in monitor.wait(scenario.alerts, "firing", timeout_s).items()}
            started_at = time.monotonic()
        healed_s = time.monotonic() - started_at
        resolved = {
            name: at + healed_s for name, at in monitor.wait(scenario.alerts, "inactive", RESOLVED_S_MAX).items()
        }
    except (TimeoutError, AssertionError, OSError) as failed:
        problem = str(failed)

    for name in scenario.alerts:
        line = f"{name}: fired {fired.get(name, float('nan')):.1f} s, resolved {resolved.get(name, float('nan')):.1f} s"
        print(line + (f"; {problem}" if problem else ""), file=sys.stderr, flush=True)
    return [
        AlertOutcome(name, scenario.fault, fired.get(name), resolved.get(name), problem) for name in scenario.alerts
    ]


@contextmanager
def start_cluster(directory: Path, cluster_kind: str) -> Iterator[AlertCluster]:
    """Start a cluster of the given kind.

    "three" is three plain nodes; "one" is one node with TLS, backups and encryption.
    """
    directory.mkdir(parents=True)
    env = {"KV_SNAPSHOT_LOG_BYTES": str(256 << 10), "KV_LOG_KEEP_BYTES": str(64 << 10)}
    if cluster_kind == "one":
        backup_dir(directory).mkdir()
        keys = key_file(directory)
        keys.write_text(f"20261130 {base64.b64encode(os.urandom(32)).decode()}\n")
        keys.chmod(0o600)
        env |= {
            "KV_BACKUP_DIR": str(backup_dir(directory)),
            "KV_BACKUP_EVERY_S": "2",
            "KV_ENCRYPTION_KEY_FILE": str(keys),
        }

    cluster = bring_up(
        directory,
        nodes=3 if cluster_kind == "three" else 1,
        timeout_s=120.0,
        env=env,
        tls=cluster_kind == "one",
        program=fault_agent.PROGRAM,
    )
    try:
        yield AlertCluster(cluster)
    finally:
        purge(cluster)


@contextmanager
def start_prometheus(directory: Path, lab: AlertCluster, factor: float) -> Iterator[prometheus.Prometheus]:
    """Start a Prometheus for the cluster, and wait until it has scraped every node."""
    targets = [urlsplit(endpoint).netloc for endpoint in lab.cluster.endpoints]
    tls = lab.cluster.topology.tls
    cacert = None if tls is None else tls.ca
    with prometheus.run_prometheus(directory, targets, accelerated_rules(factor), cacert) as monitor:
        monitor.wait_scraped(len(targets), RESOLVED_S_MAX)
        monitor.wait([rule["alert"] for rule in load_rules()], "inactive", RESOLVED_S_MAX)
        yield monitor


def render_table(outcomes: Sequence[AlertOutcome], factor: float) -> str:
    """The outcomes as a Markdown table."""
    lines = [f"Durations {factor:g} times shorter.", ""]
    lines += ["| alert | fault | fired after | resolved after |", "|---|---|---|---|"]
    for outcome in outcomes:
        fired = "never" if outcome.fired_s is None else f"{outcome.fired_s:.1f} s"
        resolved = (outcome.problem or "never") if outcome.resolved_s is None else f"{outcome.resolved_s:.1f} s"
        lines.append(f"| {outcome.alert} | {outcome.fault} | {fired} | {resolved} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.exit(main())
