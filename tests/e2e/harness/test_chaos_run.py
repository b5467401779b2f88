"""Complete harness runs: they pass a correct store, detect a faulty one, and leave nothing behind."""

import json
import logging
import subprocess
import sys
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvjepsen.formats import read_history
from kvjepsen.nemesis import split_pair
from kvjepsen.run import capabilities
from kvjepsen.run.plan import Plan, read_scenario
from kvjepsen.run.runner import HISTORY, RESULTS, run
from kvjepsen.workloads import WORKLOADS
from tests.support.open_files import needs_many_open_files


@needs_many_open_files
def test_run_with_every_workload_passes_with_a_complete_report(tmp_path: Path) -> None:
    """A short run with a power loss, cut client connections, two simultaneous faults and a partition.

    Half of the register and counter clients use Redis. The scenarios test each workload under more faults.
    """
    faults = ("power", "cut-clients", "kill-leader+delay", "isolate-leader")
    plan = Plan(nodes=3, faults=faults, seconds=12, seed=5, protocols=("http", "redis"))
    statuses: list[tuple[str, float, float]] = []

    result = run(
        plan,
        tmp_path / "out",
        log=print,
        on_status=lambda status: statuses.append((status.phase, status.elapsed_s, status.load_s)),
    )

    document = json.loads((result.directory / RESULTS).read_text())
    assert (result.verdict, document["problem"], document["vacuous"]) == ("passed", None, [])
    assert {injury["fault"] for injury in document["faults"]} >= {"power", "cut-clients", "isolate-leader"}
    assert all(injury["effects"] for injury in document["faults"])
    assert {phase for phase, _, _ in statuses} >= {"before", "faults", "after"}
    assert all(load_s >= plan.seconds for _, _, load_s in statuses)
    assert all(elapsed_s < load_s for phase, elapsed_s, load_s in statuses if phase in ("before", "faults"))

    # `jobs` and `deadline` speak only Redis, and `roles` needs auth, so each has a scenario instead.
    assert (
        set(document["operations"]["by_workload"])
        == set(plan.workloads)
        == set(WORKLOADS) - {"jobs", "deadline", "roles"}
    )
    counts = {check["check"]: check["counts"] for check in document["checks"] if check["verdict"] == "valid"}
    nonzero_counts = {
        "linearizable": ("keys",),
        "at one": (),
        "set": (),
        "append": (),
        "counter": ("acknowledged", "reads"),
        "levels": ("one_after_all", "all_after_one"),
        "staleness": (),
        "order": ("after_one",),
        "bank": ("acknowledged", "reads_in_pages", "reads_of_the_past"),
        "model": ("responses", "changes", "events"),
        "lock": ("acknowledged",),
        "lease": ("keepalives", "judged"),
        "durability": (),
        "acks": ("writes",),
        "replicas": (),
        "sessions": (),
        "agreement": (),
        "survival": ("held",),
        "events": ("published", "given"),
    }
    assert counts.keys() == nonzero_counts.keys()
    assert all(counts[check][what] for check, names in nonzero_counts.items() for what in names)
    assert document["checks"][0]["counts"]["undecided"] == 0

    history = read_history(result.directory / HISTORY, "jsonl")
    assert any(op.f == "increment" and isinstance(op.shown, dict) for op in history.operations)
    # The final reads of registers use both protocols; only HTTP returns revisions.
    finals = [op for op in history.final_reads() if (op.key or "").startswith("register/") and op.shown is not None]
    assert {op.revision is None for op in finals} == {True, False}
    assert {fault.f for fault in history.faults} >= {injury["fault"] for injury in document["faults"]}
    assert not (result.directory / "cluster").exists()


def test_warnings_of_clients_go_to_a_file_of_the_run(tmp_path: Path) -> None:
    logger = logging.getLogger("kvstore.client")
    plan = Plan(nodes=1, workloads=("counter",), faults=(), seconds=1)

    run(plan, tmp_path, on_status=lambda _status: logger.warning("during the run"))
    logger.warning("after the run")

    logged = (tmp_path / "clients.log").read_text()
    assert "WARNING during the run" in logged
    assert "after the run" not in logged


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["transactions", "watchers", "locks", "leases", "cut-clients", "events"])
def test_transactions_watches_locks_and_leases_under_many_faults(scenario: str, tmp_path: Path) -> None:
    result = run(read_scenario(scenario, {}), tmp_path / "out", log=print)
    assert (result.verdict, result.document["vacuous"], result.document["problem"]) == ("passed", [], None)


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["redis-door", "redis-power", "both-doors", "etcd-door", "jobs"])
def test_other_protocols_keep_their_guarantees_under_many_faults(scenario: str, tmp_path: Path) -> None:
    result = run(read_scenario(scenario, {}), tmp_path / "out", log=print)
    assert (result.verdict, result.document["vacuous"], result.document["problem"]) == ("passed", [], None)


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["deadlines", "expiry-clock-jumps", "expiry-reboots"])
def test_keys_and_leases_expire_neither_early_nor_late(scenario: str, tmp_path: Path) -> None:
    plan = read_scenario(scenario, {})
    result = run(plan, tmp_path / "out", log=print, faults_min=len(plan.faults) + 1)

    assert (result.verdict, result.document["vacuous"], result.document["problem"]) == ("passed", [], None)
    assert (result.document["skipped"], result.document["not_reached"]) == ([], [])
    counts = {check["check"]: check["counts"] for check in result.document["checks"]}
    assert all(counts[check]["judged"] and counts[check]["expired"] for check in ("deadline", "lease"))


@pytest.mark.long
def test_a_power_loss_of_all_nodes_loses_nothing(tmp_path: Path) -> None:
    reason = capabilities.why_no_mounts()
    if reason:
        pytest.skip(f"no image can be mounted here: {reason}")

    plan = Plan(nodes=3, workloads=("register", "levels"), faults=("power",), seconds=12, seed=2, held_disks=False)
    result = run(plan, tmp_path / "out", log=print)

    assert (result.verdict, result.document["vacuous"], result.document["problem"]) == ("passed", [], None)
    assert "3 nodes restarted on synced data only" in result.document["faults"][0]["effects"]


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["members", "damaged-disks", "two-at-once", "power-loss-held"])
def test_membership_disk_and_combined_faults_violate_no_guarantee(scenario: str, tmp_path: Path) -> None:
    plan = read_scenario(scenario, {})
    result = run(plan, tmp_path / "out", log=print)

    assert (result.verdict, result.document["vacuous"], result.document["problem"]) == ("passed", [], None)
    assert result.document["skipped"] == []
    wanted = {part for name in plan.faults for part in split_pair(name)}
    assert wanted == {injury["fault"] for injury in result.document["faults"]}


@pytest.mark.long
@needs_many_open_files
def test_default_run_injects_every_fault_however_short_its_time(tmp_path):
    result = run(Plan(seconds=6), tmp_path / "out", log=print)

    document = result.document
    assert (result.verdict, document["vacuous"], document["problem"]) == ("passed", [], None)
    assert {fault["fault"] for fault in document["faults"]} == set(Plan().faults)
    assert {check["check"] for check in document["checks"] if check["verdict"] == "valid"} >= {"guards", "survival"}


@pytest.mark.long
def test_external_cluster_gets_load_but_no_faults(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = kv_cluster(3)
    before = [cluster.process(name) for name in cluster.topology.names]

    command = [
        *(sys.executable, "-m", "kvcli", "chaos", "run", "--endpoints", ",".join(cluster.topology.endpoints)),
        *("--nemesis", "kill,transfer", "--workload", "register,set", "--time", "3", "--out", str(tmp_path / "out")),
    ]
    ended = subprocess.run(command, capture_output=True, text=True)

    for fault in ("kill", "transfer"):
        assert f"skipped: {fault}, because the cluster was not started by this run" in ended.stderr
    # A run without a fault proves nothing, so it must not pass.
    assert ended.returncode == 5, ended.stderr
    assert "no fault was injected" in ended.stderr
    assert [cluster.process(name) for name in cluster.topology.names] == before
    assert "keys that begin with register/, set/ are written to it" in ended.stderr
    assert " of 3 s  " in ended.stderr

    document = json.loads((tmp_path / "out" / RESULTS).read_text())
    assert (document["title"], document["scenario"]) == ("3 nodes, 2 workloads, no faults", None)
    assert document["command"].endswith(f" --endpoints {','.join(cluster.topology.endpoints)}")


@pytest.mark.long
@needs_many_open_files
def test_run_raises_a_low_limit_of_open_files(tmp_path):
    command = [sys.executable, "-m", "kvcli", "chaos", "run", "--time=3", "--nemesis=none", f"--out={tmp_path / 'out'}"]

    done = subprocess.run(["sh", "-c", 'ulimit -Sn 24 && exec "$@"', "sh", *command], capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
    assert "Too many open files" not in (tmp_path / "out" / HISTORY).read_text()
