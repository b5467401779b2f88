"""`restart.sh` and the procedures of docs/operations/kubernetes.md, with a real control plane and real nodes."""

import json
import re
import shlex
import shutil
import subprocess

import pytest

from tests.alerts.rules import DEPLOY
from tests.support.cluster.named_nodes import hosts
from tests.support.programs.kubernetes import WAIT_S, ControlPlane, manual_commands
from tests.support.programs.stateful_set_kubelet import Kubelet
from tests.support.steady import wait_for

__all__ = ["hosts"]

pytestmark = [pytest.mark.long, pytest.mark.root]

MANIFEST = (DEPLOY / "kubernetes/statefulset.yml").read_text()
APPLY = "kubectl apply -f statefulset.yml"


class Operator:
    """Works in a folder with copies of the manifest and the script."""

    def __init__(self, kubelet, folder):
        self.kubelet = kubelet
        self.manifest = folder / "statefulset.yml"
        shutil.copy(DEPLOY / "kubernetes/restart.sh", folder)

    def run(self, script, code=0):
        options = {"cwd": self.manifest.parent, "env": self.kubelet.env, "timeout": 2 * WAIT_S}
        done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, **options)
        assert code in (None, done.returncode), (script, done.stdout, done.stderr)
        return done.stderr if code else done.stdout

    def set_replicas(self, count):
        self.manifest.write_text(MANIFEST.replace("replicas: 3", f"replicas: {count}"))

    def pod_uids(self):
        return self.run("kubectl get pods -o 'jsonpath={.items[*].metadata.uid}'").split()

    def stop_nodes(self):
        self.run(manual_commands("kubectl patch"))
        wait_for(lambda: self.run("kubectl get pods").count("Running") == 3, WAIT_S)

    def wait_for_voters(self, count):
        def voters():
            return sum(each["voter"] for each in json.loads(self.run("kv status -o json", code=None))["members"])

        wait_for(lambda: all(map(self.kubelet.is_ready, range(count))) and voters() == count, WAIT_S)


@pytest.fixture
def operator(hosts, steady_cluster, kubernetes_bin, tmp_path):
    """Three pods with auth, and a key. KV_JOIN is in the template, but not yet in the pods."""
    (node,) = steady_cluster(1, etcd=True).topology.nodes
    plane = ControlPlane(kubernetes_bin, tmp_path / "plane", [f"--etcd-servers=http://{node.etcd}"])
    with plane, Kubelet(plane, hosts, tmp_path) as kubelet:
        operator = Operator(kubelet, tmp_path)
        operator.set_replicas(3)
        # Up to 0.14, the manifest had the default strategy.
        operator.run("grep -v updateStrategy statefulset.yml | kubectl apply -f -")
        operator.run(APPLY)
        operator.wait_for_voters(3)
        operator.run("kv put color red")
        operator.run(" ".join(kubelet.stateful_set.command("kubectl set env")))
        yield operator


@pytest.mark.parametrize("hosts", [4], indirect=True)
def test_restart_keeps_the_majority_of_the_voters(operator, hosts):
    operator.set_replicas(4)
    operator.run(manual_commands("kv member add kvstore-3"))
    operator.wait_for_voters(4)

    # An outdated file stops a voter. All pods are then ready, so the budget would allow an eviction.
    operator.set_replicas(3)
    operator.run(APPLY)
    wait_for(lambda: len(operator.pod_uids()) == 3)
    uids_before = operator.pod_uids()
    assert "4 voters, but the StatefulSet only 3 pods" in operator.run("sh restart.sh", code=1)
    assert operator.pod_uids() == uids_before

    operator.set_replicas(4)
    operator.run(APPLY)
    operator.wait_for_voters(4)
    operator.set_replicas(3)
    operator.run(manual_commands("kv member remove kvstore-3"))
    operator.wait_for_voters(3)

    # A pod that does not recover is the only one to be restarted, even if the budget allows more.
    operator.run("""kubectl patch poddisruptionbudget/kvstore --patch '{"spec": {"maxUnavailable": 3}}'""")
    hosts[1].unplug()
    wait_for(lambda: not operator.kubelet.is_ready(1))
    error = operator.run("sh restart.sh 20", code=1)
    assert re.search("take the majority away.*Not ready: kvstore-1. Not restarted: kvstore-0 kvstore-2", error), error
    assert operator.pod_uids()[::2] == uids_before[::2]

    hosts[1].plug()
    operator.run(APPLY)
    operator.run("for n in 0 1 2; do kv user add kvstore-$n --no-password; done")
    operator.run("kubectl set env statefulset/kvstore KV_METRICS_PRIVATE=true")
    uids_before = operator.pod_uids()
    operator.run("sh restart.sh")
    assert set(operator.pod_uids()).isdisjoint(uids_before)
    assert operator.kubelet.fewest_ready == 2
    assert operator.run("kv get color") == "red"


def test_volume_is_replaced_and_data_restored_from_a_backup_and_from_a_survivor(operator, hosts, tmp_path):
    old_volume = hosts[1].directory / "kv" / "old-volume"
    old_volume.touch()
    operator.run(manual_commands("kv member remove kvstore-1"))
    wait_for(lambda: not old_volume.exists(), WAIT_S)
    operator.wait_for_voters(3)

    quoted_dir = shlex.quote(str(tmp_path))
    operator.run(f"kv snapshot save {quoted_dir}/monday.kvsnap; kv put color blue --level all")
    operator.stop_nodes()

    # No pod is ready, and `restart.sh` must still deliver the new template.
    restore = manual_commands("kv snapshot restore") + manual_commands("KV_CLUSTER_TOKEN")
    operator.run(restore)
    operator.wait_for_voters(3)
    assert operator.run("kv get color") == "red"
    assert "livenessProbe" in operator.run("kubectl get pod/kvstore-0 -o 'jsonpath={.spec}'")
    assert all((host.directory / "before-tuesday" / "identity.json").exists() for host in hosts)

    operator.run("kv put color green --level all")
    operator.stop_nodes()
    for host in hosts[:2]:
        shutil.rmtree(host.directory / "kv")
    survivor = shlex.quote(str(hosts[2].directory / "kv"))
    operator.run(f"kv member recover {survivor} --data-dir {quoted_dir}/recovered --yes")
    operator.run(restore.replace("monday.kvsnap", "recovered").replace("tuesday", "wednesday"))
    assert operator.run("kv get color") == "green"
