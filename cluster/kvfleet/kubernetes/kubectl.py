"""Runs `kubectl` as a subprocess. The cluster and the credentials come from its own configuration."""

import json
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

from kvfleet import limits
from kvfleet.kubernetes.manifest import MANAGER_NAME, Object
from kvstore.errors import LocalError


class KubectlFailed(LocalError):
    """`kubectl` is missing or has failed. The message includes its error output."""

    exit_code = 4


def as_list(objects: Sequence[Object]) -> Object:
    """Wrap several Kubernetes objects in one List object."""
    return {"apiVersion": "v1", "kind": "List", "items": list(objects)}


class Kubectl(NamedTuple):
    """Runs kubectl in the given `context` and `namespace`; None means kubectl's current context or namespace. Every
    method may raise KubectlFailed.
    """

    context: str | None = None
    namespace: str | None = None

    def run(
        self, *arguments: str, objects: Sequence[Object] = (), timeout_s: float = limits.FLEET_KUBECTL_S_MAX
    ) -> str:
        """Run kubectl, and return its output. `objects` are passed on standard input, because other users can see a
        process's arguments.
        """
        options = [f"--{name}={value}" for name, value in self._asdict().items() if value is not None]
        command = ["kubectl", *options, *arguments, *(("--filename=-",) if objects else ())]
        document = json.dumps(as_list(objects)) if objects else ""

        try:
            result = subprocess.run(
                command,
                input=document,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=timeout_s,
                check=False,
            )
        except FileNotFoundError:
            raise KubectlFailed("'kubectl' is not installed, or not on the PATH") from None
        except subprocess.TimeoutExpired:
            raise KubectlFailed(f"'kubectl {arguments[0]}' did not finish within {timeout_s:g} s") from None

        if result.returncode:
            lines = result.stderr.strip().splitlines()[-limits.FLEET_ERROR_LOG_LINES :]
            raise KubectlFailed(f"'kubectl {arguments[0]}' failed: " + "\n".join(lines))
        return result.stdout

    def get(self, *arguments: str, objects: Sequence[Object] = ()) -> list[Object]:
        """Run `kubectl get`, and return the objects that exist."""
        output = self.run("get", *arguments, "--ignore-not-found", "--output=json", objects=objects)
        document = json.loads(output) if output.strip() else as_list([])
        return list(document.get("items", [document]))

    def apply(self, objects: Sequence[Object], *, dry_run: bool = False) -> None:
        """Apply `objects` with `kubectl apply --server-side`. This overwrites fields that were changed by other means,
        for example with `kubectl scale`.
        """
        options = ["--server-side", f"--field-manager={MANAGER_NAME}", "--force-conflicts"]
        self.run("apply", *options, *(("--dry-run=server",) if dry_run else ()), objects=objects)
