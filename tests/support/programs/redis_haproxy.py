"""HAProxy in front of a cluster's Redis ports, with the shipped file."""

import csv
import os
import shutil
import subprocess
from contextlib import contextmanager, suppress
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from kvcluster.topology import HOST, free_ports
from tests.support.commands import ROOT
from tests.support.steady import PATIENCE_S, wait_for

HAPROXY = shutil.which("haproxy", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")


class HaproxyPorts(NamedTuple):
    redis: int
    stats: int

    def all_nodes_up(self):
        """Whether every node has passed its last check. After a failed check, or none, the status is like `UP 1/2`."""
        with suppress(OSError), urlopen(f"http://{HOST}:{self.stats}/;csv", timeout=PATIENCE_S) as response:
            rows = csv.DictReader(response.read().decode().splitlines())
            return [row["status"] for row in rows if row["svname"] in ("n1", "n2", "n3")] == ["UP"] * 3
        return False


@contextmanager
def running_haproxy(cluster, folder, fall=None):
    """Yield HAProxy's ports once it has checked every node.

    `fall` is the number of failed checks after which HAProxy closes the connections to a node.
    """
    if HAPROXY is None:
        pytest.skip("needs haproxy")

    ports = HaproxyPorts(*free_ports(2))
    config = (ROOT / "cluster/deploy/haproxy/redis.cfg").read_text()
    config = config.replace("127.0.0.1:6379", f"{HOST}:{ports.redis}")
    if fall is not None:
        config = config.replace("fall 2", f"fall {fall}")
    config += f"\nlisten stats\n    bind {HOST}:{ports.stats}\n    mode http\n    stats uri /\n"
    for number, node in enumerate(cluster.topology.nodes, 1):
        http_port = node.http.rpartition(":")[2]
        config = config.replace(f"10.0.0.{number}:6379 port 8480", f"{node.redis} port {http_port}")
    (folder / "redis.cfg").write_text(config)

    with subprocess.Popen([HAPROXY, "-db", "-f", folder / "redis.cfg"]) as process:
        try:
            wait_for(ports.all_nodes_up)
            yield ports
        finally:
            process.kill()
