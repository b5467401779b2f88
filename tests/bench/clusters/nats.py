"""Three NATS nodes with JetStream, for a key-value bucket or a stream with three replicas in files.

Versions before 2.10 lack `sync_interval: always`: they acknowledge without an fsync, and sync every two minutes.
"""

import json
import re
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from kvcluster.topology import HOST, free_ports
from tests.bench.clusters import Node
from tests.bench.support.processes import NotAvailable, Servers, find_program, wait_for

BUCKET = "bench"


class NatsCluster(Servers):
    """A `RunningCluster` of NATS.

    Its leader is the leader of `stream`, or of JetStream's meta group before the stream exists.
    """

    stream = f"KV_{BUCKET}"
    storage_kind = "key-value bucket"
    prefers_fsync = True
    requires_fsync = False

    def __init__(self, directory: Path) -> None:
        program = find_program("nats-server")
        if program is None:
            raise NotAvailable("NATS is not installed (Debian: nats-server)")
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
        version = re.search(r"v(\d+)\.(\d+)\.\d+", output.stdout + output.stderr)
        if version is None:
            raise NotAvailable("nats-server printed no version")
        supports_fsync = (int(version[1]), int(version[2])) >= (2, 10)
        if self.requires_fsync and not supports_fsync:
            raise NotAvailable(
                f"NATS {version[0][1:]} has no `sync_interval: always`, 2.10 has (Debian 13: nats-server)"
            )

        synced = self.prefers_fsync and supports_fsync
        self.version = f"NATS {version[0][1:]}"
        durability = "an fsync before each acknowledgment" if synced else "no fsync before an acknowledgment"
        self.notes = f"JetStream {self.storage_kind}, 3 replicas, file storage; {durability}"

        ports = free_ports(9)  # three each for clients, routes and monitoring
        self.addresses = [f"{HOST}:{port}" for port in ports[:3]]
        self._monitors = [f"http://{HOST}:{port}" for port in ports[6:]]
        routes = ", ".join(f"nats://{HOST}:{port}" for port in ports[3:6])
        home = directory / type(self).__name__
        home.mkdir()

        commands = []
        for number in range(3):
            config = home / f"s{number}.conf"
            store = f'store_dir: "{home / f"s{number}"}"' + ("\nsync_interval: always" if synced else "")
            config.write_text(
                f"server_name: s{number}\nlisten: {self.addresses[number]}\n"
                f"http: {self._monitors[number].removeprefix('http://')}\njetstream {{\n{store}\n}}\n"
                f"cluster {{\nname: bench\nlisten: {HOST}:{ports[3 + number]}\nroutes: [{routes}]\n}}\n"
            )
            commands.append([program, "-c", str(config)])

        super().__init__(commands, home / "log")
        self.start_and_wait(lambda: wait_for("forming the NATS cluster", self._is_formed))

    def leader(self) -> Node:
        return wait_for("an election of NATS", self._leader)

    def restart(self, number: int) -> None:
        self.start([number])
        wait_for("rejoining the NATS cluster", self._is_formed)
        wait_for("the catch-up of the stream", self._replicas_are_current)

    def _is_formed(self) -> bool | None:
        for number in range(3):
            meta = self._jetstream(number, "jsz").get("meta_cluster", {})
            if meta.get("leader") and meta.get("cluster_size") == 3:
                return True
        return None

    def _replicas_are_current(self) -> bool | None:
        cluster = self._stream_cluster()
        if cluster is None:
            return None
        replicas = cluster.get("replicas") or []
        return True if len(replicas) == 2 and all(each.get("current") for each in replicas) else None

    def _leader(self) -> Node | None:
        cluster = self._stream_cluster()
        if cluster is None:
            cluster = self._jetstream(0, "jsz").get("meta_cluster", {})
        name = str(cluster.get("leader", ""))
        if not name.startswith("s"):
            return None
        return Node(int(name[1:]), self.addresses[int(name[1:])])

    def _stream_cluster(self) -> dict[str, Any] | None:
        """The stream's replication state according to its leader, or None if it has no leader."""
        for number in range(3):
            status = self._jetstream(number, "jsz?streams=1&accounts=1&config=1")
            for account in status.get("account_details") or []:
                for stream in account.get("stream_detail") or []:
                    cluster: dict[str, Any] = stream.get("cluster") or {}
                    if stream.get("name") == self.stream and cluster.get("leader") == f"s{number}":
                        return cluster
        return None

    def _jetstream(self, number: int, path: str) -> dict[str, Any]:
        try:
            with urllib.request.urlopen(f"{self._monitors[number]}/{path}", timeout=2) as response:
                parsed: dict[str, Any] = json.load(response)
                return parsed
        except OSError:
            return {}


class DefaultStreamCluster(NatsCluster):
    """A cluster for a stream of events, which is synced every two minutes."""

    stream = "events"
    storage_kind = "stream"
    prefers_fsync = False


class SyncedStreamCluster(DefaultStreamCluster):
    """A cluster for a stream of events, with `sync_interval: always`."""

    prefers_fsync = True
    requires_fsync = True
