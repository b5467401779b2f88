"""Host agents as processes for tests: started, killed, and queried with `kv service`."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.steady import wait_for

PATIENCE_S = 60.0
# An agent that runs as root needs an explicit user for its services.
RUN_AS = "root" if os.geteuid() == 0 else ""


class AgentProcess:
    """The agent of one host as a subprocess, and `kv` commands on that host."""

    def __init__(self, name: str, directory: Path, endpoints: str, config: str = "") -> None:
        self.name = name
        self._directory = directory / name
        self._directory.mkdir()
        self._env = {"KV_ENDPOINTS": endpoints, "PATH": "/usr/bin:/bin"}
        (self._directory / "agent.toml").write_text(
            config or '[agent]\nlisten = "127.0.0.1:0"\naddress = "127.0.0.1"\n'
        )

    def start(self) -> None:
        log = self._directory / "log"
        log.write_bytes(b"")
        with log.open("ab") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "kvcli", "agent", "--name", self.name, "--config", "agent.toml"],
                cwd=self._directory,
                env=self._env,
                stderr=out,
            )

        wait_for(lambda: b'"event": "agent"' in log.read_bytes())
        entry = next(json.loads(line) for line in log.read_text().splitlines() if '"event": "agent"' in line)
        self.dns = entry.get("dns")
        self.consul = entry.get("consul")
        self.http = f"http://{entry['http']}"
        self._env["KV_AGENT"] = self.http

    def kv(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.run("service", *arguments)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run any `kv` command on this host."""
        command = [sys.executable, "-m", "kvcli", *arguments]
        return subprocess.run(command, env=self._env, capture_output=True, text=True, timeout=PATIENCE_S)

    def json(self, *arguments: str) -> Any:
        done = self.kv(*arguments, "-o", "json")
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0
