"""Advice for connection errors. It depends on whether the endpoints belong to a local cluster (`kv cluster`), whether
any were given, and on KV_CLUSTER_DIR.

It only inspects files and processes, and never replaces the error.
"""

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from kvcli.help.cluster_diagnosis import attach_diagnosis
from kvcli.options import DEFAULT_ENDPOINT, parse_endpoint_list
from kvstore.errors import CannotConnect, DeadlineExceeded, LocalError, Unauthenticated

if TYPE_CHECKING:
    from kvcluster.supervisor import Cluster

CLUSTER_DIR: Final = "KV_CLUSTER_DIR"
# The default directory of `kv cluster`.
CLUSTER_DIR_DEFAULT: Final = "kv-cluster"

# The prefix of the client's message when the TLS handshake fails.
NO_TLS: Final = "no TLS: "

_DEMO: Final = "./demo"
_LOOPBACK: Final = ("127.0.0.1", "localhost")


def advise(error: BaseException, endpoints: Sequence[str]) -> None:
    """Attach advice to `error` if no node listens at `endpoints`."""
    if isinstance(error, CannotConnect) and NO_TLS not in str(error):
        attach_diagnosis(error, advice(endpoints))


def remedy_for(error: BaseException, endpoint: str) -> str:
    """The remedy for one endpoint that failed with `error`; empty if the error explains itself."""
    if isinstance(error, Unauthenticated):
        return "log in as any user: --user NAME (KV_USER, KV_PASSWORD), or a token in KV_TOKEN"
    if isinstance(error, (CannotConnect, DeadlineExceeded)) and NO_TLS not in str(error):
        return advice((endpoint,))[0]
    return ""


def advice(endpoints: Sequence[str]) -> list[str]:
    """Advice for the case that none of `endpoints` responds."""
    try:
        return (
            _local_cluster_advice(endpoints)
            or _cluster_directory_advice(endpoints)
            or _other_endpoints_advice(endpoints)
        )
    except (LocalError, OSError, ValueError, TypeError):  # a directory that cannot be read
        return _other_endpoints_advice(endpoints)


def _local_cluster_advice(endpoints: Sequence[str]) -> list[str]:
    """Advice if all endpoints belong to one local cluster."""
    owners = {endpoint: _cluster_of(endpoint) for endpoint in endpoints}
    clusters = {cluster.topology.directory: cluster for cluster in owners.values() if cluster is not None}
    if None in owners.values() or len(clusters) != 1:
        return []

    (cluster,) = clusters.values()
    directory = cluster.topology.directory
    dir_flag = _dir(cluster.topology.directory)
    states = {node.name: cluster.state(node.name) for node in cluster.topology.nodes}
    if set(states.values()) == {"dead"}:
        return [f"The cluster in {directory} is not running: kv cluster up {dir_flag}"]

    ports = {urlsplit(endpoint).port for endpoint in endpoints}
    addressed = [node.name for node in cluster.topology.nodes if node.http_port in ports]
    lines = []
    for state, description, remedy in (("dead", "not running", "up"), ("paused", "paused", "resume")):
        if names := [name for name in addressed if states[name] == state]:
            subcommand = remedy if remedy == "up" else f"{remedy} {' '.join(names)}"
            verb = "is" if len(names) == 1 else "are"
            problem = f"{', '.join(names)} of the cluster in {directory} {verb} {description}"
            lines.append(f"{problem}: kv cluster {subcommand} {dir_flag}")
    return lines or [f"The cluster in {directory} is running; is it still starting? kv cluster status {dir_flag}"]


def _cluster_directory_advice(endpoints: Sequence[str]) -> list[str]:
    """Advice if the endpoints belong to no local cluster, but KV_CLUSTER_DIR or the default directory holds one."""
    configured_dir = os.environ.get(CLUSTER_DIR)
    by_default = _by_default(endpoints)
    if not (by_default or (configured_dir and _from_environment(endpoints))):
        return []

    directory = Path(configured_dir or CLUSTER_DIR_DEFAULT)
    cluster = _cluster_in(directory)
    dir_flag = _dir(directory)
    connect_command = f'eval "$(kv cluster env {dir_flag})"'
    if cluster is None:
        return (
            [f"There is no cluster in {directory}: kv cluster up {dir_flag}; then: {connect_command}"]
            if configured_dir
            else []
        )
    if all(cluster.state(name) == "dead" for name in cluster.topology.names):
        return [f"The cluster in {directory} is not running: kv cluster up {dir_flag}; then: {connect_command}"]
    return [f"The cluster in {directory} is running, and has other endpoints: {connect_command}"]


def _other_endpoints_advice(endpoints: Sequence[str]) -> list[str]:
    if _by_default(endpoints):
        up = f"kv cluster up --nodes 3 --dir {_DEMO}"
        env = f'eval "$(kv cluster env --dir {_DEMO})"'
        return [
            f"{up} starts a cluster; then: {env}",
            "For a single node, run 'kv serve'. For remote nodes, set --endpoints or KV_ENDPOINTS.",
        ]
    return ["Is a node running there? Start one with 'kv serve', or name others with --endpoints or KV_ENDPOINTS."]


def _by_default(endpoints: Sequence[str]) -> bool:
    return [endpoint.partition("://")[2] for endpoint in endpoints] == [DEFAULT_ENDPOINT]


def _from_environment(endpoints: Sequence[str]) -> bool:
    text = os.environ.get("KV_ENDPOINTS")
    return bool(text) and set(endpoints) <= set(parse_endpoint_list(text or ""))


def _cluster_of(endpoint: str) -> "Cluster | None":
    """The cluster of this machine with a node at `endpoint`."""
    from kvcluster.reservations import reserving_cluster_file

    url = urlsplit(endpoint)
    if url.hostname not in _LOOPBACK or url.port is None:
        return None

    directories = []
    if (file := reserving_cluster_file(url.port)) is not None:
        directories.append(file.parent)
    if configured_dir := os.environ.get(CLUSTER_DIR):
        directories.append(Path(configured_dir))

    for directory in directories:
        cluster = _cluster_in(directory)
        if cluster is not None and any(node.http_port == url.port for node in cluster.topology.nodes):
            return cluster
    return None


def _cluster_in(directory: Path) -> "Cluster | None":
    from kvcluster.supervisor import Cluster
    from kvcluster.topology import BadClusterDirectory

    try:
        return Cluster.open(directory)
    except BadClusterDirectory:
        return None


def _dir(directory: Path) -> str:
    return f"--dir {shlex.quote(str(directory))}"
