"""Reading and stopping a local cluster through `kv cluster`."""

import json
from functools import partial
from pathlib import Path
from typing import Any

from kvcluster.supervisor import Cluster
from kvcluster.topology import FILE_NAME
from tests.support import commands
from tests.support.steady import STEADY, wait_for

kv = partial(commands.kv, env=STEADY)


def kv_json(*arguments: str) -> dict[str, Any]:
    done = kv(*arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("\n") == 1
    document: dict[str, Any] = json.loads(done.stdout)
    return document


def nodes_with_roles(directory: Path) -> list[dict[str, Any]]:
    """The nodes of `kv cluster status`, once each has responded to its probe."""

    def complete() -> list[dict[str, Any]]:
        nodes = kv_json("cluster", "status", "--dir", str(directory))["nodes"]
        return nodes if all(node["role"] for node in nodes) else []

    return wait_for(complete)


def stop(directory: Path) -> None:
    if (directory / FILE_NAME).exists():
        cluster = Cluster.open(directory)
        for name in cluster.topology.processes:
            cluster.kill(name)
