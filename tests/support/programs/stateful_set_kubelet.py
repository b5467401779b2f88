"""A stand-in for the kubelet that runs the pods of the StatefulSet as real nodes, each on a host of its own."""

import shlex
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.support.cluster.named_nodes import StatefulSet
from tests.support.cluster.namespaces import DISK

PODS = "/api/v1/namespaces/default/pods"
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"

# `kubectl exec [-i] POD ... -- COMMAND` runs the script POD, with the host's disk for the volume.
_KUBECTL = r"""#!/bin/bash
[ "$1" = exec ] || exec {kubectl} "$@"
[ "$2" != -i ] || shift
pod=$2
while [ "$1" != -- ]; do shift; done
shift
exec sh {programs}/$pod "${{@//\/data\//{disk}/}}"
"""


class Kubelet:
    """A context manager. `env` has a `kubectl` whose `exec` works, and a `kv` that is logged in as root.

    `fewest_ready` is the lowest number of nodes that were left ready when a pod was stopped.
    """

    def __init__(self, plane, hosts, folder):
        self.stateful_set = StatefulSet(hosts, folder)
        self.fewest_ready = len(hosts)
        self._api = plane.api()
        self._hosts = hosts
        self._claim_uids = {}
        self._processes = {}
        self._stopped = threading.Event()
        self._thread = ThreadPoolExecutor(1)

        self._programs = folder / "operator"
        self._programs.mkdir()
        kubectl = _KUBECTL.format(kubectl=plane.programs / "kubectl", programs=self._programs, disk=DISK)
        (self._programs / "kubectl").write_text(kubectl)
        (self._programs / "kubectl").chmod(0o755)
        self._write_script("kv", hosts[0], self.stateful_set.root | {"KV_ENDPOINTS": "https://localhost:8480"}, "kv")
        self.env = plane.environment()
        self.env["PATH"] = f"{self._programs}:{self.env['PATH']}"

    def __enter__(self):
        self._api.request_ok("POST", "/api/v1/nodes", {"metadata": {"name": "node"}})
        self._loop = self._thread.submit(self._run)
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._thread.shutdown()
        self._api.close()
        self._loop.result()

    def is_ready(self, number):
        probe = ["curl", "--fail", "--insecure", "--max-time", "10", "--noproxy", "*", "https://localhost:8480/readyz"]
        return subprocess.run(self._hosts[number].command(probe), capture_output=True).returncode == 0

    def _run(self):
        while not self._stopped.wait(2):
            pods = self._by_number(PODS)
            claims = self._by_number(CLAIMS)
            for number, pod in pods.items():
                claim = claims[number]["metadata"] if number in claims else None
                if "deletionTimestamp" in pod["metadata"]:
                    self._terminate(number, pod)
                elif "nodeName" in pod["spec"]:
                    self._keep_running(number, pod, claim["uid"])
                    self._report(number, pod)
                elif claim is not None and "deletionTimestamp" not in claim:
                    self._bind(pod)

    def _by_number(self, path):
        return {int(each["metadata"]["name"][-1]): each for each in self._api.request_ok("GET", path)["items"]}

    def _bind(self, pod):
        """Bind a pod in place of the scheduler, which would wait for a real volume."""
        metadata = {key: pod["metadata"][key] for key in ("name", "uid")}
        binding = {"metadata": metadata, "target": {"name": "node"}}
        self._api.request("POST", f"{PODS}/{metadata['name']}/binding", binding)

    def _terminate(self, number, pod):
        if (process := self._processes.pop(number, None)) is not None:
            self.fewest_ready = min(self.fewest_ready, sum(map(self.is_ready, self._processes)))
            self._hosts[number].run("sh", "-c", "kill $(cat node.pid)", code=None)  # it may have exited
            process.wait()

        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        self._api.request("DELETE", f"{PODS}/{pod['metadata']['name']}", options)

    def _keep_running(self, number, pod, claim_uid):
        if number in self._processes and self._processes[number].runs:
            return

        host = self._hosts[number]
        if self._claim_uids.get(number) != claim_uid:
            shutil.rmtree(host.directory / "kv", ignore_errors=True)
        self._claim_uids[number] = claim_uid

        (container,) = pod["spec"]["containers"]
        templates = {each["name"]: each.get("value", "$(KV_NAME)") for each in container["env"]}
        env = self.stateful_set.pod_environment(number, templates)
        self._write_script(pod["metadata"]["name"], host, env)
        self._processes[number] = host.start("node", *container["command"], env=env)

    def _report(self, number, pod):
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(self.is_ready(number))}]}
        self._api.request("PATCH", f"{PODS}/{pod['metadata']['name']}/status", {"status": status})

    def _write_script(self, name, host, env, *command):
        variables = [f"{key}={value}" for key, value in env.items() if key.startswith(("KV_", "PATH", "PYTHONPATH"))]
        script = self._programs / name
        script.write_text(f'#!/bin/sh\nexec {shlex.join(host.command([*variables, *command]))} "$@"\n')
        script.chmod(0o755)
