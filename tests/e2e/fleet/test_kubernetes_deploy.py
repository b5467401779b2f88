"""`kv deploy kubernetes` against a real API server and controllers, with a fake kubelet."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvfleet.deploy.configuration import Configuration, Value
from kvfleet.deploy.releases import DeploymentStrategy, Release, Service, ServiceSpec
from kvfleet.kubernetes.kubectl import as_list
from kvfleet.kubernetes.manifest import Workload, render_objects
from kvstore.client import Client
from tests.support.commands import environment
from tests.support.pages import blocks
from tests.support.programs.kubernetes import WAIT_S, ControlPlane, FakeKubelet, wait_for

pytestmark = pytest.mark.long

CORE_API_PATH = "/api/v1/namespaces/shop"
INGRESSES = "/apis/networking.k8s.io/v1/namespaces/shop/ingresses"
POLICIES = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies"
AUTOSCALERS = "/apis/autoscaling/v2/namespaces/shop/horizontalpodautoscalers"
DEPLOYMENT = "/apis/apps/v1/namespaces/shop/deployments/shop"


def test_service_is_deployed_changed_rolled_back_and_removed(
    kv_cluster: ClusterFactory, kubernetes_bin: Path, tmp_path: Path
) -> None:
    store = kv_cluster(1, etcd=True)
    (node,) = store.topology.nodes
    plane = ControlPlane(kubernetes_bin, tmp_path / "plane", [f"--etcd-servers=http://{node.etcd}"])
    (table,) = (block.text for block in blocks("docs/services/kubernetes.md") if block.language == "toml")
    file = tmp_path / "shop.toml"
    table += "strategy = {min_ready_s = 0}\n"
    file.write_text(table)
    (tmp_path / "secrets.env").write_text("PASSWORD=first\n")

    def run(*command: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        env = environment() | plane.environment() | {"KV_ENDPOINTS": store.endpoints[0]}
        return subprocess.run(
            command, input=stdin, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=2 * WAIT_S, check=False
        )

    def deploy(*arguments: str, code: int = 0) -> Any:
        done = run(sys.executable, "-m", "kvcli", "deploy", "kubernetes", *arguments, "-n", "shop", "-o", "json")
        assert done.returncode == code, done.stdout + done.stderr
        return json.loads(done.stdout) if done.stdout else done.stderr

    def names(path: str) -> list[str]:
        return [each["metadata"]["name"] for each in api.request_ok("GET", path)["items"]]

    def container() -> dict[str, Any]:
        return api.request_ok("GET", DEPLOYMENT)["spec"]["template"]["spec"]["containers"][0]

    with plane, FakeKubelet(plane), closing(plane.api()) as api:
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.request_ok("POST", "/api/v1/namespaces", {"metadata": {"name": "shop", "labels": restricted}})
        api.request_ok(
            "POST", f"{CORE_API_PATH}/services", {"metadata": {"name": "shop"}, "spec": {"ports": [{"port": 1}]}}
        )
        assert "was not made by 'kv deploy'" in deploy("apply", "-f", "shop.toml", code=7)
        api.request_ok("DELETE", f"{CORE_API_PATH}/services/shop")

        crashed = deploy("apply", "-f", "shop.toml", "--image", "shop:crashing", code=4)
        assert crashed["reason"].endswith("CrashLoopBackOff: no such module")
        assert api.request("GET", DEPLOYMENT)[0] == 404

        assert deploy("apply", "-f", "shop.toml", "--secrets", "secrets.env")["status"] == "success"
        first_container = container()
        assert api.request_ok("GET", DEPLOYMENT)["status"]["availableReplicas"] == 2
        assert (names(f"{CORE_API_PATH}/services"), names(INGRESSES)) == (["shop"], ["shop"])

        file.write_text(table.replace("route =", "# route ="))
        assert deploy("apply", "-f", "shop.toml", "--image", "shop:2")["release"] == 3
        assert (container()["envFrom"], names(INGRESSES)) == (first_container["envFrom"], [])

        file.write_text(table.replace("min_ready_s = 0", "min_ready_s = 0, deadline_s = 3"))
        failed = deploy("apply", "-f", "shop.toml", "--image", "shop:broken", code=4)
        assert failed["reason"].startswith("not ready within 3 s")
        assert (container()["image"], names(INGRESSES)) == ("shop:2", [])

        assert deploy("rollback", "shop", "--to", "2")["status"] == "success"
        assert (container(), names(INGRESSES)) == (first_container, ["shop"])
        statuses = [each["status"] for each in deploy("history", "shop")]
        assert statuses == ["failed", "success", "success", "failed", "success"]

        file.write_text(table + 'callers = ["web"]\nscaling = {min_replicas = 1, max_replicas = 5}\n')
        assert deploy("apply", "-f", "shop.toml")["status"] == "success"
        assert (names(AUTOSCALERS), names(POLICIES), names(INGRESSES)) == (["shop"], ["shop"], [])
        assert api.request_ok("GET", DEPLOYMENT)["spec"]["replicas"] == 2

        # The store's release needs its secrets, which the last release here may have already.
        with Client(store.endpoints, timeout_s=WAIT_S) as kv:
            for secret, code in (("TOKEN", 2), ("PASSWORD", 0)):
                spec = ServiceSpec(image="shop:3", single=True, strategy=DeploymentStrategy(min_ready_s=0))
                kv.put("fleet/config/shop/1", msgspec.json.encode(Configuration(0, {secret: Value("", True)})))
                kv.put("fleet/release/shop/1", msgspec.json.encode(Release(spec, 0, config=1)))
                kv.put("fleet/service/shop", msgspec.json.encode(Service(release=1, replicas=1)))
                deploy("apply", "shop", code=code)

        # The successor of a `single` pod waits until that is gone. A finalizer keeps it, like a node that is cut off.
        def conditions() -> str:
            return str([pod["status"] for pod in api.request_ok("GET", f"{CORE_API_PATH}/pods")["items"]])

        api.request_ok("PATCH", "/api/v1/nodes/node", {"metadata": {"labels": {"kubernetes.io/os": "linux"}}})
        (pod_name,) = names(f"{CORE_API_PATH}/pods")
        pod = f"{CORE_API_PATH}/pods/{pod_name}"
        api.request_ok("PATCH", pod, {"metadata": {"finalizers": ["kv.example/hold"]}})
        api.request_ok("DELETE", pod)
        wait_for("a pod that is held back", lambda: "anti-affinity" in conditions())
        api.request_ok("PATCH", pod, {"metadata": {"finalizers": None}})
        wait_for("its start", lambda: "anti-affinity" not in conditions() and "Running" in conditions())

        deploy("remove", "shop")
        core_paths = [f"{CORE_API_PATH}/{kind}" for kind in ("pods", "services", "secrets")]
        for path in (*core_paths, AUTOSCALERS, POLICIES):
            assert not names(path)
        assert set(names(f"{CORE_API_PATH}/configmaps")) <= {"kube-root-ca.crt"}

        # Pods that install their package are "restricted" too.
        spec = msgspec.convert({"command": "exec tool", "package": "tool==1", "memory_mib": 64}, ServiceSpec)
        document = as_list(render_objects("tool", Workload(spec, "3.12", "tool==1 --hash=sha256:00\n")))
        applied = run(
            kubernetes_bin / "kubectl", "apply", "--server-side", "-n", "shop", "-f-", stdin=json.dumps(document)
        )
        assert (applied.returncode, applied.stderr) == (0, "")
        wait_for("a pod", lambda: names(f"{CORE_API_PATH}/pods"))
