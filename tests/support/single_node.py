"""Starting one node on a given data directory."""

import subprocess
import sys

from kvcluster.supervisor import Cluster


def serve(cluster: Cluster, name: str) -> subprocess.CompletedProcess[str]:
    """Start the node by hand on its directory, as a cluster of its own would: it must not get far enough to listen."""
    node = cluster.topology.node(name)
    command = [
        sys.executable,
        "-m",
        "kvcli",
        "serve",
        "--name",
        name,
        "--data-dir",
        str(cluster.topology.data_dir(name)),
    ]
    command += ["--listen", f"127.0.0.1:{node.http_port}", "--listen-peer", node.peer, "--log-format", "json"]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
