"""PostgreSQL under Patroni, on free ports of this machine, in a folder that can be removed afterwards.

PostgreSQL does not run as root: started by root, all of it belongs to the user `postgres`, who must be able to read the
folder, Patroni, and the Python that runs it.
"""

import json
import os
import shutil
import signal
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvcluster.topology import free_ports

SCOPE = "demo"
PASSWORD = "of the database"


class Server:
    """One PostgreSQL with its Patroni."""

    def __init__(self, cluster: PatroniCluster, name: str) -> None:
        self.name = name
        self.port, self.rest = free_ports(2)
        self._cluster = cluster
        self._home = cluster.directory / name
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start Patroni, which starts PostgreSQL."""
        if not self._home.exists():
            self._home.mkdir()
            cluster = self._cluster
            address = f"127.0.0.1:{self.port}"
            settings = {
                "scope": SCOPE,
                "name": self.name,
                "restapi": {"listen": f"127.0.0.1:{self.rest}", "connect_address": f"127.0.0.1:{self.rest}"},
                "etcd3": cluster.etcd,
                "bootstrap": {
                    "dcs": {"ttl": 20, "loop_wait": 3, "retry_timeout": 5, "synchronous_mode": True},
                    "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums"],
                },
                "postgresql": {
                    "listen": address,
                    "connect_address": address,
                    "bin_dir": str(cluster.postgres),
                    "data_dir": str(self._home / "data"),
                    "pgpass": str(self._home / "pgpass"),
                    "authentication": {
                        "superuser": {"username": "postgres", "password": PASSWORD},
                        "replication": {"username": "copy", "password": PASSWORD},
                    },
                    "parameters": {"unix_socket_directories": str(self._home), "shared_buffers": "16MB"},
                    "pg_hba": ["host all all 127.0.0.1/32 md5", "host replication copy 127.0.0.1/32 md5"],
                    "use_pg_rewind": True,
                },
            }
            (self._home / "patroni.yml").write_text(json.dumps(settings))  # JSON is valid YAML
            cluster.chown(self._home)

        with (self._home / "log").open("ab") as log:
            command = [*self._cluster.user, str(self._cluster.patroni / "patroni"), str(self._home / "patroni.yml")]
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self._home, start_new_session=True, env=self._cluster.env
            )

    def kill(self) -> None:
        """Kill Patroni and its PostgreSQL, as a machine failure would."""
        if self._process is not None:
            postmaster = self._home / "data/postmaster.pid"
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            if postmaster.exists():
                with suppress(ProcessLookupError):  # it has a session of its own; its children end with it
                    os.kill(int(postmaster.read_text().split()[0]), signal.SIGKILL)
            self._process.wait()
            self._process = None

    def log(self) -> str:
        """Patroni's log."""
        return (self._home / "log").read_text()


class PatroniCluster:
    """Two servers. `etcd`: the `etcd3` section of Patroni's configuration."""

    def __init__(self, directory: Path, postgres: Path, patroni: Path, etcd: dict[str, Any]) -> None:
        self.directory = directory
        self.postgres = postgres
        self.patroni = patroni
        self.etcd = etcd
        self.user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"] if not os.geteuid() else []
        self.env = {"PATH": f"{postgres}:/usr/bin:/bin", "HOME": str(directory), "LANG": "C.UTF-8"}
        self.servers = [Server(self, "pg1"), Server(self, "pg2")]
        self.chown(directory)

    def chown(self, path: Path) -> None:
        """Give ownership to PostgreSQL's user."""
        if self.user:
            for each in (path, *path.rglob("*")):
                shutil.chown(each, "postgres", "postgres")

    def members(self) -> dict[str, dict[str, Any]]:
        """Patroni's status of each member, by name; empty while no server responds."""
        for server in self.servers:
            url = f"http://127.0.0.1:{server.rest}/cluster"
            with suppress(OSError, ValueError), urllib.request.urlopen(url, timeout=2) as response:
                return {member["name"]: member for member in json.load(response)["members"]}
        return {}

    def leader(self) -> str | None:
        """The running primary."""
        for name, member in self.members().items():
            if member["role"] == "leader" and member["state"] == "running":
                return name
        return None

    def is_fully_replicated(self) -> bool:
        """Whether there are a primary and a replica that is synchronous."""
        roles = sorted((member["role"], member["state"]) for member in self.members().values())
        return roles == [("leader", "running"), ("sync_standby", "streaming")]

    def server(self, name: str) -> Server:
        """The server of this name."""
        return next(server for server in self.servers if server.name == name)

    def ctl(self, *arguments: str) -> str:
        """Runs patronictl."""
        config = self.directory / "pg1/patroni.yml"
        command = [*self.user, str(self.patroni / "patronictl"), "-c", str(config), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60, env=self.env)
        return done.stdout

    def sql(self, statement: str, *, writes: bool = True) -> str | None:
        """Run a statement on the primary, and return its output; None if there is no primary or it times out."""
        ports = ",".join(str(server.port) for server in self.servers)
        hosts = ",".join("127.0.0.1" for _ in self.servers)
        kind = "read-write" if writes else "any"
        dsn = f"host={hosts} port={ports} user=postgres dbname=postgres connect_timeout=2 target_session_attrs={kind}"
        command = [str(self.postgres / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", dsn, "-c", statement]

        with suppress(subprocess.TimeoutExpired):
            env = self.env | {"PGPASSWORD": PASSWORD}
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=10, env=env)
            return done.stdout.strip() if done.returncode == 0 else None
        return None


class Writer(threading.Thread):
    """Inserts consecutive numbers into PostgreSQL, and records which were acknowledged, and when."""

    def __init__(self, cluster: PatroniCluster) -> None:
        super().__init__(daemon=True)
        self.acknowledged: list[tuple[int, float]] = []
        self.stop_requested = threading.Event()
        self._cluster = cluster

    def run(self) -> None:
        """Insert until `stop_requested` is set."""
        number = 0
        while not self.stop_requested.is_set():
            number += 1
            if self._cluster.sql(f"INSERT INTO seen VALUES ({number})") is not None:
                self.acknowledged.append((number, time.monotonic()))
            self.stop_requested.wait(0.1)


def time_until(condition: Callable[[], object], timeout_s: float) -> float:
    """The seconds until `condition` became true. Raises TimeoutError."""
    started_at = time.monotonic()
    while not condition():
        if time.monotonic() - started_at > timeout_s:
            raise TimeoutError(f"not within {timeout_s:g} s")
        time.sleep(0.25)
    return time.monotonic() - started_at
