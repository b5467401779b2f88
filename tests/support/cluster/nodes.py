"""Starting single nodes outside the supervisor, as an operator would, and waiting for their log lines."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST
from tests.support.commands import NO_ENV, reserved_ports

TIMEOUT_S = 30.0


class ExtraNodes:
    """Nodes that join a cluster later and are not in its topology."""

    def __init__(self, directory: Path, env: Mapping[str, str] = NO_ENV) -> None:
        self._env = env
        self._directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.http: dict[str, str] = {}
        self.peer: dict[str, str] = {}

    def reserve_addresses(self, name: str) -> str:
        """Reserve ports for `name`, and return its peer address."""
        http, peer = reserved_ports(2, self._directory)
        self.http[name] = f"http://{HOST}:{http}"
        self.peer[name] = f"{HOST}:{peer}"
        return self.peer[name]

    def start(self, name: str, join: str = "", data_dir: Path | None = None, *flags: str) -> None:
        """Start `name` on its reserved addresses, with these further flags."""
        command = [sys.executable, "-m", "kvcli", "serve", "--name", name, *(["--join", join] if join else [])]
        command += ["--data-dir", str(data_dir or self._directory / name), "--listen-peer", self.peer[name]]
        command += ["--listen", self.http[name].removeprefix("http://")]
        command += flags
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                command, stdout=subprocess.DEVNULL, stderr=log, env={**os.environ, **self._env}
            )

    async def wait_for_log(self, name: str, text: str) -> None:
        """Wait until `name` has logged `text`."""
        deadline = time.monotonic() + TIMEOUT_S
        while text not in (self._directory / f"{name}.log").read_text():
            assert time.monotonic() < deadline, f"{name} never logged {text}"
            await asyncio.sleep(0.05)

    def terminate(self, name: str) -> int:
        """Send SIGTERM to `name`, and return its exit code."""
        process = self._running.pop(name)
        process.terminate()
        return process.wait(timeout=TIMEOUT_S)

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def stop(self) -> None:
        for name in list(self._running):
            self.kill(name)


async def wait_for_log(cluster: Cluster, name: str, text: str) -> None:
    """Wait until the log of `name` holds `text`."""
    deadline = time.monotonic() + TIMEOUT_S
    while text not in cluster.topology.log_path(name).read_text(errors="replace"):
        assert time.monotonic() < deadline, cluster.log_tail(name)
        await asyncio.sleep(0.05)


def serve_until_refused(cluster: Cluster, name: str) -> subprocess.CompletedProcess[str]:
    """Run the node's directory as a single-node cluster, and wait for it to exit. It must refuse to start."""
    node = cluster.topology.node(name)
    data_dir = cluster.topology.data_dir(name)
    command = [sys.executable, "-m", "kvcli", "serve", "--name", name, "--data-dir", str(data_dir)]
    command += ["--listen", f"127.0.0.1:{node.http_port}", "--listen-peer", node.peer, "--log-format", "json"]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
