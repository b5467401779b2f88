"""Changes of the StatefulSet on a real control plane. Its pods run nothing: the test decides when they are ready."""

import re
import subprocess
from contextlib import closing

import pytest

from tests.support.commands import ROOT, environment
from tests.support.programs.kubernetes import WAIT_S, ControlPlane, wait_for

pytestmark = pytest.mark.long

MANIFEST = (ROOT / "cluster/deploy/kubernetes/statefulset.yml").read_text()
PODS = "/api/v1/namespaces/default/pods"
BUDGET = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/kvstore"
NAMES = ["kvstore-0", "kvstore-1", "kvstore-2"]


@pytest.fixture
def plane(steady_cluster, kubernetes_bin, tmp_path):
    (node,) = steady_cluster(1, etcd=True).topology.nodes
    with ControlPlane(kubernetes_bin, tmp_path / "plane", [f"--etcd-servers=http://{node.etcd}"]) as plane:
        yield plane


@pytest.fixture
def api(plane):
    with closing(plane.api()) as api:
        yield api


def instruction(beginning):
    return re.search(rf"(?m)^#   ({re.escape(beginning)}.*)$", MANIFEST)[1].split()


def pods(api):
    """All three pods by name, once the controller has created those that are missing."""
    items = wait_for("the pods", lambda: len(found := api.request_ok("GET", PODS)["items"]) == len(NAMES) and found)
    return {pod["metadata"]["name"]: pod for pod in items}


def updated_pods(api):
    return {name for name, pod in pods(api).items() if "KV_JOIN" in str(pod["spec"])}


def set_ready(api, name, ready):
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
    api.request_ok("PATCH", f"{PODS}/{name}/status", {"status": status})


@pytest.mark.parametrize(("down", "is_upgrade"), [("kvstore-0", False), ("kvstore-1", True)])
def test_change_never_stops_a_second_pod(plane, api, tmp_path, down, is_upgrade):
    env, log = environment() | plane.environment(), tmp_path / "restart.log"

    def run(*command, stdin=""):
        subprocess.run(command, input=stdin, text=True, env=env, timeout=WAIT_S, check=True)

    def wait_for_a_whole_round_of_refusals():
        before = log.read_text().count("waiting")
        wait_for("refusals", lambda: log.read_text().count("waiting") >= before + 2 or restart.poll() is not None)

    if is_upgrade:  # up to 0.14, the manifest had the default strategy
        run("kubectl", "apply", "-f", "-", stdin=re.sub(r"(?m)^  updateStrategy:.*\n", "", MANIFEST))
    run("kubectl", "apply", "-f", "-", stdin=MANIFEST)
    for name in pods(api):
        set_ready(api, name, name != down)
    wait_for("the budget", lambda: api.request_ok("GET", BUDGET)["status"]["currentHealthy"] == 2)

    run(*instruction("kubectl set env"))
    with log.open("w") as output:
        restart = subprocess.Popen(instruction("sh "), cwd=ROOT, env=env, stdout=output)
    try:
        recovered = set()
        while len(recovered) < len(NAMES):
            wait_for("the next restart", lambda: updated_pods(api) - recovered)
            if len(recovered) < len(NAMES) - 1:
                wait_for_a_whole_round_of_refusals()
            (stopped,) = updated_pods(api) - recovered
            assert recovered or stopped == down
            assert restart.poll() is None
            set_ready(api, stopped, True)
            recovered.add(stopped)
        assert restart.wait(WAIT_S) == 0
    finally:
        restart.kill()
        restart.wait()
