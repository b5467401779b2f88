"""The store, the harness, the simulator and the bundles work where the platform (`kvfleet`) is not installed."""

import json
import zipfile
from pathlib import Path

import pytest

from tests.support.commands import SOURCES, kv
from tests.support.pages import run_commands

IMPORT_EVERYTHING = """
import importlib, pkgutil, kvcli, kvjepsen

for package in (kvcli, kvjepsen):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError:
            print(module.name)
"""


@pytest.fixture
def no_platform(tmp_path: Path) -> dict[str, str]:
    """Variables with which neither a process nor its children can import `kvfleet`."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text('import sys\nsys.modules["kvfleet"] = None\n')
    return {"PYTHONPATH": f"{tmp_path / 'site'}:{SOURCES}"}


@pytest.mark.long
def test_only_modules_for_the_platform_fail_to_load(no_platform: dict[str, str], tmp_path: Path) -> None:
    (failed,) = run_commands([f"python -c '{IMPORT_EVERYTHING}'"], tmp_path, variables=no_platform)
    assert failed.split() == [
        "kvcli.fleet.deploy_request",
        "kvcli.fleet.log_following",
        *(
            f"kvjepsen.simulator.platform.{name}"
            for name in ("deployments", "fleet", "haproxy", "loaded_hosts", "machines", "traffic")
        ),
    ]


def test_a_command_of_the_platform_says_what_is_missing(no_platform: dict[str, str]) -> None:
    done = kv("events", "webhook", "list", env=no_platform)
    assert done.stderr == "kv: this command needs the platform for services (kvfleet), which is not installed\n"
    assert done.returncode == 8


@pytest.mark.long
def test_bundles_have_the_other_packages(no_platform: dict[str, str], tmp_path: Path) -> None:
    run_commands(["kv cluster init 127.0.0.1"], tmp_path, variables=no_platform)

    with zipfile.ZipFile(next(tmp_path.glob("kv-production/*.pyz"))) as bundle:
        bundle.extractall(tmp_path / "bundle")
    with zipfile.ZipFile(next(tmp_path.rglob("kvstore-*.whl"))) as wheel:
        packages = {name.partition("/")[0] for name in wheel.namelist() if name.endswith(".py")}
    assert packages == {"kvstore", "kvcli", "kvcluster", "kvjepsen"}


@pytest.mark.long
def test_streams_and_the_doctor_work(no_platform: dict[str, str], tmp_path: Path) -> None:
    commands = [
        'kv cluster up --nodes 1 && eval "$(kv cluster env)"',
        "kv events publish orders first && kv events list",
        "kv put fleet/status/host {} && kv doctor",  # as if an agent ran on another machine
        "kv cluster down --purge",
    ]

    _, streams, diagnosis, _ = run_commands(commands, tmp_path, variables=no_platform)
    assert "orders" in streams
    assert "fine" in diagnosis


@pytest.mark.long
def test_the_simulator_runs(no_platform: dict[str, str], tmp_path: Path) -> None:
    (printed,) = run_commands(["kv chaos simulate --seeds 2"], tmp_path, variables=no_platform)
    assert "Passed: every guarantee held in 2 runs" in printed


@pytest.mark.long
def test_the_harness_runs_and_skips_only_webhooks(no_platform: dict[str, str], tmp_path: Path) -> None:
    command = "kv chaos run --nodes 3 --workload events --nemesis kill,webhook --time 12 --rate 50 --out run"
    run_commands([command], tmp_path, variables=no_platform)

    results = json.loads((tmp_path / "run/results.json").read_text())
    assert results["verdict"] == "passed"
    assert results["skipped"] == [{"fault": "webhook", "why": "kvfleet is not installed"}]
