"""A real Kubernetes control plane on loopback: API server, controller manager and scheduler, with a fake kubelet."""

import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self

from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, free_ports
from tests.support.commands import environment_with_kv
from tests.support.pages import blocks
from tests.support.programs.extras import install_extra
from tests.support.security.pki import Pki

WAIT_S = 180.0
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
MERGE_PATCH = "application/merge-patch+json"
NETWORK_ERRORS = (OSError, http.client.HTTPException, ValueError)


def install(directory: Path) -> Path:
    """Install Kubernetes into `directory` if necessary; return the directory of its programs. Raises MissingProgram."""
    install_extra("--kubernetes", directory, "bin/kube-apiserver")
    return directory / "bin"


def manual_commands(part: str) -> str:
    """The block of docs/operations/kubernetes.md that contains `part`."""
    (text,) = (block.text for block in blocks("docs/operations/kubernetes.md") if part in block.text)
    return text


def set_up_store(cluster: Cluster, directory: Path) -> list[str]:
    """Runs the commands of docs/operations/kubernetes.md in `directory`. Returns the API server's flags for
    `cluster`.
    """
    tls = cluster.topology.tls
    assert tls is not None
    (directory / "pki").symlink_to(tls.directory)
    variables = {
        "KV_ENDPOINTS": ",".join(cluster.endpoints),
        "KV_CACERT": str(tls.ca),
        "KV_NEW_PASSWORD": "of root 123",
    }
    # `Cluster` polls the nodes' status as the user "admin".
    script = "kv user add admin --no-password\n" + manual_commands("kv cert client kube-apiserver")
    env = environment_with_kv(directory) | variables
    subprocess.run(
        ["bash", "-ec", script], env=env, cwd=directory, stdout=subprocess.DEVNULL, timeout=WAIT_S, check=True
    )

    return [
        "--etcd-servers=" + ",".join(f"https://{node.etcd}" for node in cluster.topology.nodes),
        f"--etcd-cafile={tls.ca}",
        f"--etcd-certfile={tls.directory}/client-kube-apiserver.pem",
        f"--etcd-keyfile={tls.directory}/client-kube-apiserver-key.pem",
    ]


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    """Poll `condition`, ignoring network errors, and return its first true result."""
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        with suppress(*NETWORK_ERRORS):
            if result := condition():
                return result
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {what}")


class Api:
    """One connection to the API server, for one thread."""

    def __init__(self, port: int, token: str, context: ssl.SSLContext) -> None:
        self._connection = http.client.HTTPSConnection(HOST, port, timeout=90, context=context)
        self._headers = {"Authorization": f"Bearer {token}"}

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Status and body, decoded if it is JSON. A PATCH is a merge patch."""
        headers = self._headers | {"Content-Type": MERGE_PATCH if method == "PATCH" else "application/json"}
        try:
            self._connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = self._connection.getresponse()
            data = response.read()
        except NETWORK_ERRORS:
            self.close()
            raise
        return response.status, json.loads(data) if data[:1] == b"{" else data

    def request_ok(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request that must succeed, and return the body."""
        status, document = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {status} {str(document)[:500]}"
        return document

    def watch(self, path: str, version: int) -> Iterator[dict[str, Any]]:
        """The events after `version`, for a few seconds. A refusal is an event of the type ERROR."""
        try:
            query = f"?watch=1&timeoutSeconds=3&resourceVersion={version}"
            self._connection.request("GET", path + query, headers=self._headers)
            response = self._connection.getresponse()
            if response.status != 200:
                yield {"type": "ERROR", "object": {"code": response.status}}
                return
            yield from map(json.loads, response)
        finally:
            self.close()

    def close(self) -> None:
        self._connection.close()


class ControlPlane:
    """A context manager that runs the control plane. `store`: the API server's --etcd flags."""

    def __init__(self, programs: Path, directory: Path, store: Sequence[str], *, controllers: bool = True) -> None:
        directory.mkdir()
        self.programs = programs
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        (self.port,) = free_ports(1)
        self._store = store
        self._controllers = controllers
        self._token = secrets.token_hex(16)
        self._pki = Pki(directory / "pki")
        self._certificate, self._key = self._pki.node("api")
        self._context = self._pki.context()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

        (directory / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        server = {"server": f"https://{HOST}:{self.port}", "certificate-authority": str(self._pki.ca)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))

    def __enter__(self) -> Self:
        try:
            self.start_api_server()
            if self._controllers:
                common = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
                # The fake kubelet renews no lease of its node.
                self._run("kube-controller-manager", *common, "--controllers=*,-node-lifecycle-controller")
                self._run("kube-scheduler", *common)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._processes):
            self.kill(name)

    def start_api_server(self) -> None:
        """Start the API server, and wait until it is ready."""
        self._run(
            "kube-apiserver",
            *self._store,
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={self.port}",
            f"--tls-cert-file={self._certificate}",
            f"--tls-private-key-file={self._key}",
            "--service-account-issuer=test",
            f"--service-account-key-file={self._certificate}",
            f"--service-account-signing-key-file={self._key}",
            f"--token-auth-file={self.directory / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--endpoint-reconciler-type=none",
        )
        with closing(self.api()) as api:
            wait_for(
                "the API server", lambda: self._alive("kube-apiserver") and api.request("GET", "/readyz")[0] == 200
            )

    def kill(self, name: str) -> None:
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def api(self) -> Api:
        return Api(self.port, self._token, self._context)

    def environment(self) -> dict[str, str]:
        """Return the variables that put `kubectl` on the PATH and point it at this control plane."""
        path = f"{self.programs}{os.pathsep}{os.environ['PATH']}"
        return {"PATH": path, "KUBECONFIG": str(self.kubeconfig), "KUBECACHEDIR": str(self.directory / "cache")}

    def _run(self, name: str, *arguments: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [self.programs / name, *arguments]
            self._processes[name] = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.directory, env={})

    def _alive(self, name: str) -> bool:
        assert self._processes[name].poll() is None, (self.directory / f"{name}.log").read_text()[-2000:]
        return True


class FakeKubelet:
    """A context manager that fakes one node. Its pods run nothing: they become ready at once, unless their image has
    the tag `broken` or `crashing`, and are deleted at once.
    """

    def __init__(self, plane: ControlPlane) -> None:
        self._api = plane.api()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "250"}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": [_condition("Ready")]}
        self._api.request_ok("POST", "/api/v1/nodes", {"metadata": {"name": "node"}, "status": status})
        self._api.request_ok("PATCH", "/api/v1/nodes/node", {"spec": {"taints": None}})
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(WAIT_S)
        self._api.close()

    def _run(self) -> None:
        while not self._stopped.wait(0.3):
            with suppress(*NETWORK_ERRORS):
                status, pods = self._api.request("GET", "/api/v1/pods?fieldSelector=spec.nodeName%3Dnode")
                for pod in pods["items"] if status == 200 else ():
                    self._advance(pod)

    def _advance(self, pod: dict[str, Any]) -> None:
        path = "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
        container = pod["spec"]["containers"][0]
        if "deletionTimestamp" in pod["metadata"]:
            self._api.request("DELETE", path, {"gracePeriodSeconds": 0})
        elif container["image"].endswith(":crashing"):
            state = {"waiting": {"reason": "CrashLoopBackOff"}}
            last = {"terminated": {"exitCode": 1, "message": "no such module"}}
            crashed = {"name": container["name"], "restartCount": 3, "state": state, "lastState": last}
            self._api.request("PATCH", f"{path}/status", {"status": {"containerStatuses": [crashed]}})
        elif pod["status"]["phase"] == "Pending" and not container["image"].endswith(":broken"):
            conditions = [_condition(each) for each in ("Initialized", "ContainersReady", "Ready")]
            self._api.request("PATCH", f"{path}/status", {"status": {"phase": "Running", "conditions": conditions}})


def roll_out(api: Api, image: str, replicas: int = 3) -> None:
    """Creates or changes a Deployment, and waits until all its pods have `image`."""
    template = {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "web", "image": image}]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template}
    deployment = {"metadata": {"name": "web"}, "spec": spec}
    wait_for("the Deployment", lambda: api.request("POST", DEPLOYMENTS, deployment)[0] in (201, 409))
    wait_for("its change", lambda: api.request("PATCH", f"{DEPLOYMENTS}/web", deployment)[0] == 200)

    def complete() -> bool:
        pods = api.request("GET", "/api/v1/namespaces/default/pods")[1].get("items", ())
        states = [(pod["spec"]["containers"][0]["image"], pod["status"]["phase"]) for pod in pods]
        return states == [(image, "Running")] * replicas

    wait_for(f"pods with {image}", complete)


def _condition(kind: str) -> dict[str, str]:
    return {"type": kind, "status": "True", "lastTransitionTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")}
