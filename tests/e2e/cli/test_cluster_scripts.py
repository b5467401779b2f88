"""The scripts in cluster/ start a cluster that survives the loss of its leader."""

import json
import shutil
import subprocess

import pytest

from kvcluster.lifecycle import destroy
from kvcluster.topology import Topology
from tests.support.commands import ROOT, environment, environment_with_kv
from tests.support.steady import STEADY, wait_for

STUBS = 'setup_venv() { :; }; run_kv_cluster() { printf %s "${KV_CLUSTER_DIR:-}"; }'


@pytest.fixture
def shell(tmp_path):
    """Runs a command beside a copy of the scripts, which use this Python and install nothing. Returns its output."""
    scripts = tmp_path / "cluster"
    scripts.mkdir()
    for script in ROOT.glob("cluster/*.sh"):
        shutil.copy(script, scripts)
    with (scripts / "setup.sh").open("a") as setup:
        setup.write("setup_venv() { KV_VENV=$KV_ROOT; }\n")
    variables = environment_with_kv(tmp_path) | STEADY

    def run(command, *, status=0):
        done = subprocess.run(command.split(), cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout.strip()

    yield run
    if (tmp_path / "kv-cluster").exists():
        destroy(tmp_path / "kv-cluster")


def test_acknowledged_write_survives_a_failover(shell, tmp_path):
    def nodes_with(field, value):
        status = json.loads(shell("cluster/status.sh -o json"))
        return [node["name"] for node in status["nodes"] if node.get(field) == value]

    endpoints = ",".join(json.loads(shell("cluster/up.sh -o json"))["endpoints"])
    options = f"--endpoints {endpoints} --timeout 60"
    shell(f"kv put color blue {options}")
    (old_leader,) = wait_for(lambda: nodes_with("role", "leader"))

    shell("cluster/kill-leader.sh")

    assert shell(f"kv get color {options}") == "blue"
    assert nodes_with("state", "dead") == [old_leader]
    shell(f"kv delete color {options}")
    shell(f"kv get color {options}", status=1)

    shell("cluster/down.sh --purge")
    assert not (tmp_path / "kv-cluster").exists()


@pytest.mark.parametrize(
    ("arguments", "used"), [("", "kv-quickstart"), ("--wait 60", "kv-quickstart"), ("--nodes=3", ""), ("--tls", "")]
)
def test_up_starts_a_second_cluster_only_with_options_for_a_new_one(tmp_path, arguments, used):
    (tmp_path / "kv-quickstart").mkdir()
    Topology.create(tmp_path / "kv-quickstart", 1).save()
    shutil.copy(ROOT / "cluster" / "up.sh", tmp_path)
    (tmp_path / "setup.sh").write_text((ROOT / "cluster" / "setup.sh").read_text() + STUBS)

    done = subprocess.run(["./up.sh", *arguments.split()], cwd=tmp_path, env=environment(), capture_output=True)

    assert (done.returncode, done.stdout.decode()) == (0, used)


@pytest.mark.parametrize("name", ["quickstart", "up", "down", "status", "kill-leader"])
def test_help_installs_nothing(shell, tmp_path, name):
    with (tmp_path / "cluster" / "setup.sh").open("a") as setup:
        setup.write("setup_venv() { exit 9; }\n")
    first_sentence = (ROOT / "cluster" / f"{name}.sh").read_text().splitlines()[1].removeprefix("# ")

    printed = shell(f"cluster/{name}.sh --dir demo --help")

    assert printed.startswith(first_sentence)
    assert "pipefail" not in printed


def test_scripts_name_the_quick_start_and_how_to_get_kv(shell, tmp_path):
    for name in ("kv-quickstart", "kv-cluster"):
        (tmp_path / name).mkdir()
        Topology.create(tmp_path / name, 1).save()
    (tmp_path / "path").mkdir()
    for program in ("bash", "dirname"):
        (tmp_path / "path" / program).symlink_to(shutil.which(program))
    without_kv = environment() | {"PATH": str(tmp_path / "path")}

    done = subprocess.run(["cluster/status.sh"], cwd=tmp_path, env=without_kv, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
    assert "kv-cluster/n1" in done.stdout
    assert "add --dir kv-quickstart" in done.stderr
    assert ". bin/activate" in done.stderr
