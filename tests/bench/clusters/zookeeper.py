"""Three ZooKeeper nodes with default settings, each in its own JVM."""

import re
import socket
from pathlib import Path

from kvcluster.topology import HOST, free_ports
from tests.bench.clusters import Node
from tests.bench.support.processes import NotAvailable, Servers, find_program, wait_for

JAR = Path("/usr/share/java/zookeeper.jar")

_LOGGING = """log4j.rootLogger=WARN, C
log4j.appender.C=org.apache.log4j.ConsoleAppender
log4j.appender.C.layout=org.apache.log4j.PatternLayout
log4j.appender.C.layout.ConversionPattern=%d %p %c - %m%n
"""


class ZooKeeperCluster(Servers):
    """A `RunningCluster`."""

    notes = "defaults, heap of at most 1000 MiB; an fsync on a majority before each acknowledgment"

    def __init__(self, directory: Path) -> None:
        java = find_program("java")
        if java is None or not JAR.exists():
            raise NotAvailable("ZooKeeper is not installed (Debian: zookeeper)")

        ports = free_ports(9)  # three each for clients, replication and elections
        self.addresses = [f"{HOST}:{port}" for port in ports[:3]]
        members = [f"server.{n + 1}={HOST}:{ports[3 + n]}:{ports[6 + n]}" for n in range(3)]
        home = directory / "zookeeper"

        commands = []
        for number in range(3):
            node_home = home / f"z{number}"
            (node_home / "data").mkdir(parents=True)
            (node_home / "data" / "myid").write_text(f"{number + 1}\n")
            (node_home / "log4j.properties").write_text(_LOGGING)
            settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", f"dataDir={node_home / 'data'}"]
            settings += [f"clientPort={ports[number]}", f"clientPortAddress={HOST}", "maxClientCnxns=0"]
            settings += ["admin.enableServer=false", "4lw.commands.whitelist=srvr", *members]
            (node_home / "zoo.cfg").write_text("\n".join(settings) + "\n")
            command = [java, "-Xmx1000m", "-cp", f"{node_home}:{JAR}", f"-Dzookeeper.log.dir={node_home}"]
            commands.append([*command, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(node_home / "zoo.cfg")])

        super().__init__(commands, home / "log")
        self.start_and_wait(self.leader)
        match = re.search(r"version: (\S+?)[-,]", _server_status(self.addresses[0]) or "")
        self.version = f"ZooKeeper {match[1] if match else 'of unknown version'}"

    def leader(self) -> Node:
        return wait_for("an election of ZooKeeper", self._leader)

    def restart(self, number: int) -> None:
        self.start([number])
        wait_for("ZooKeeper's start", lambda: _mode(self.addresses[number]))

    def _leader(self) -> Node | None:
        modes = [_mode(address) for address in self.addresses]
        if "leader" not in modes:
            return None
        return Node(modes.index("leader"), self.addresses[modes.index("leader")])


def _mode(address: str) -> str | None:
    match = re.search(r"^Mode: (\w+)", _server_status(address) or "", re.MULTILINE)
    return match[1] if match else None


def _server_status(address: str) -> str | None:
    host, _, port = address.partition(":")
    try:
        with socket.create_connection((host, int(port)), timeout=2) as connection:
            connection.sendall(b"srvr")
            with connection.makefile("rb") as response:
                return response.read().decode(errors="replace")
    except OSError:
        return None
