"""Advice for connection errors, and the commands that repair a local cluster (`kv cluster`).

The advice depends on whether the endpoints belong to a local cluster, whether any were given, and on KV_CLUSTER_DIR. It
changes nothing, and never replaces the error.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from kvcli.connection.settings import DEFAULT_ENDPOINT, parse_endpoint_list
from kvcluster import folders
from kvcluster.advice import Advice, advice_of, advise, cluster_command, connect_command
from kvstore.errors import CannotConnect, DeadlineExceeded, LocalError, Unauthenticated

if TYPE_CHECKING:
    from kvcluster.supervisor import Cluster

# The prefix of the client's message when the TLS handshake fails.
NO_TLS: Final = "no TLS: "

_DEMO: Final = Path("demo")  # as in the README
_LOOPBACK: Final = ("127.0.0.1", "localhost")
# What a damaged or unreadable cluster directory raises.
_UNREADABLE: Final = (LocalError, OSError, ValueError, TypeError)


def advise_on_connecting(error: BaseException, endpoints: Sequence[str]) -> None:
    """Attach advice to `error` if no node listens at `endpoints`."""
    if isinstance(error, CannotConnect) and NO_TLS not in str(error):
        for line in local_remedies(endpoints) or advice(endpoints):
            advise(error, line.text, *line.commands)


def remedy_for(error: BaseException, endpoint: str) -> str:
    """The remedy for one endpoint that failed with `error`; empty if the error explains itself."""
    if isinstance(error, Unauthenticated):
        return "log in as any user: --user NAME (KV_USER, KV_PASSWORD), or a token in KV_TOKEN"
    if isinstance(error, (CannotConnect, DeadlineExceeded)) and NO_TLS not in str(error):
        return str(advice((endpoint,))[0])
    return ""


def local_remedies(endpoints: Sequence[str], *, has_responded: bool = False, reconnect: bool = False) -> list[Advice]:
    """What brings back all members, if `endpoints` belong to a local cluster. It probes the running nodes.

    `has_responded`: a node has responded at one of them. `reconnect`: one of them is that of a removed member.
    """

    try:
        if not has_responded and (wrong_ports := _wrong_port_advice(endpoints)):
            return wrong_ports
        cluster = cluster_at(endpoints)
        # If a node has responded although the cluster is stopped, another cluster has taken the port.
        if cluster is None or (has_responded and _is_stopped(cluster)):
            return []
        roster = cluster.roster()
    except _UNREADABLE:
        return []

    directory = cluster.topology.directory
    remedies = advice_of(roster.advise_repair(LocalError()))
    start_all = cluster_command(directory, "up", *cluster.topology.names)
    if _is_stopped(cluster) and [remedy.commands for remedy in remedies] == [(start_all,)]:
        return _local_cluster_advice(endpoints)  # `up` without names also passes over a node that was removed

    if reconnect or set(roster.members).isdisjoint(_addressed(cluster, endpoints)):
        remedies.append(Advice("the members have changed; use their endpoints", (connect_command(directory),)))
    return remedies


def advice(endpoints: Sequence[str]) -> list[Advice]:
    """Advice for the case that none of `endpoints` responds. It only inspects files and processes."""
    try:
        return (
            _wrong_port_advice(endpoints)
            or _local_cluster_advice(endpoints)
            or _cluster_directory_advice(endpoints)
            or _other_endpoints_advice(endpoints)
        )
    except _UNREADABLE:
        return _other_endpoints_advice(endpoints)


def cluster_in_reach(endpoints: Sequence[str]) -> Cluster | None:
    """The local cluster at `endpoints`, or else the one that `kv cluster` means without --dir."""
    return cluster_at(endpoints) or _cluster_in(folders.local_folder())


def _wrong_port_advice(endpoints: Sequence[str]) -> list[Advice]:
    """Advice if every endpoint is a port of a local node, but not the one for HTTP."""
    lines = []
    for url in map(urlsplit, endpoints):
        if url.hostname not in _LOOPBACK or url.port is None:
            return []
        nodes = (node for cluster in _possible_owners(url.port) for node in cluster.topology.nodes)
        node = next((node for node in nodes if url.port in node.ports), None)
        if node is None or url.port == node.http_port:
            return []
        kind = {node.redis_port: "Redis", node.etcd_port: "etcd"}.get(url.port, "peer")
        lines.append(Advice(f"{url.port} is the {kind} port of {node.name}; its endpoint is {node.http}"))
    return lines


def _local_cluster_advice(endpoints: Sequence[str]) -> list[Advice]:
    """Advice if the endpoints belong to a local cluster."""
    cluster = cluster_at(endpoints)
    if cluster is None:
        return []

    directory = cluster.topology.directory
    if _is_stopped(cluster):
        return [Advice(f"The cluster in {directory} is not running", (cluster_command(directory, "up"),))]

    lines = []
    for state, description, remedy in (("dead", "not running", "up"), ("paused", "paused", "resume")):
        if names := [name for name in _addressed(cluster, endpoints) if cluster.state(name) == state]:
            verb = "is" if len(names) == 1 else "are"
            problem = f"{', '.join(names)} of the cluster in {directory} {verb} {description}"
            lines.append(Advice(problem, (cluster_command(directory, remedy, *names),)))
    status = cluster_command(directory, "status")
    return lines or [Advice(f"The cluster in {directory} is running; is it still starting? {status}")]


def _cluster_directory_advice(endpoints: Sequence[str]) -> list[Advice]:
    """Advice if the endpoints belong to no local cluster, but KV_CLUSTER_DIR or a default directory holds one."""
    is_configured = bool(os.environ.get(folders.DIRECTORY_VARIABLE))
    directory = folders.local_folder()
    is_meant = _by_default(endpoints) or (is_configured and _from_environment(endpoints))
    if not is_meant or folders.kind_of(directory) == "hosts":
        return []

    cluster = _cluster_in(directory)
    up, connect = cluster_command(directory, "up"), connect_command(directory)
    if cluster is None:
        return [Advice(f"There is no cluster in {directory}", (up, connect))] if is_configured else []
    if _is_stopped(cluster):
        return [Advice(f"The cluster in {directory} is not running", (up, connect))]
    return [Advice(f"The cluster in {directory} is running, and has other endpoints", (connect,))]


def _other_endpoints_advice(endpoints: Sequence[str]) -> list[Advice]:
    if _by_default(endpoints):
        return [
            Advice("To start a cluster", (cluster_command(_DEMO, "up"), connect_command(_DEMO))),
            Advice("For a single node, run 'kv serve'. For remote nodes, set --endpoints or KV_ENDPOINTS."),
        ]
    text = "Is a node running there? Start one with 'kv serve', or name others with --endpoints or KV_ENDPOINTS."
    return [Advice(text)]


def _is_stopped(cluster: Cluster) -> bool:
    return all(cluster.state(name) == "dead" for name in cluster.topology.names)


def _addressed(cluster: Cluster, endpoints: Sequence[str]) -> list[str]:
    """The nodes of `cluster` at `endpoints`."""
    ports = {urlsplit(endpoint).port for endpoint in endpoints}
    return [node.name for node in cluster.topology.nodes if node.http_port in ports]


def cluster_at(endpoints: Sequence[str]) -> Cluster | None:
    """The one local cluster that `endpoints` belong to. Some may be those of nodes that it no longer has."""
    if any(urlsplit(endpoint).hostname not in _LOOPBACK for endpoint in endpoints):
        return None
    owners = (_cluster_of(endpoint) for endpoint in endpoints)
    clusters = {cluster.topology.directory: cluster for cluster in owners if cluster is not None}
    return next(iter(clusters.values())) if len(clusters) == 1 else None


def _by_default(endpoints: Sequence[str]) -> bool:
    return [endpoint.partition("://")[2] for endpoint in endpoints] == [DEFAULT_ENDPOINT]


def _from_environment(endpoints: Sequence[str]) -> bool:
    text = os.environ.get("KV_ENDPOINTS")
    return bool(text) and set(endpoints) <= set(parse_endpoint_list(text or ""))


def _cluster_of(endpoint: str) -> Cluster | None:
    """The local cluster with a node at the port of `endpoint`."""
    port = urlsplit(endpoint).port
    if port is None:
        return None
    return next((cluster for cluster in _possible_owners(port) if _addressed(cluster, [endpoint])), None)


def _possible_owners(port: int) -> Iterator[Cluster]:
    """The local cluster that has reserved `port`, and that of KV_CLUSTER_DIR."""
    from kvcluster.reservations import reserving_cluster_file

    directories = []
    if (file := reserving_cluster_file(port)) is not None:
        directories.append(file.parent)
    if configured_dir := os.environ.get(folders.DIRECTORY_VARIABLE):
        directories.append(Path(configured_dir))

    for directory in directories:
        if (cluster := _cluster_in(directory)) is not None:
            yield cluster


def _cluster_in(directory: Path) -> Cluster | None:
    from kvcluster.supervisor import Cluster

    try:
        return Cluster.open(directory)
    except _UNREADABLE:
        return None
