"""`kv cluster`: a whole cluster of real nodes on this machine, in one directory, for trying out and for tests.
`cluster_hosts` has the commands for separate hosts.
"""

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.commands import cluster_hosts
from kvcli.help import completing
from kvcli.help.pages import Group, group
from kvcli.options import global_options, output_mode
from kvcli.output import Mode
from kvcli.parsing.seconds import Seconds
from kvstore import limits

if TYPE_CHECKING:
    from kvcluster.supervisor import Cluster


LEADER: Final = "leader"

_dir_option = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="KV_CLUSTER_DIR",
    show_envvar=True,
    default="kv-cluster",
    show_default=True,
    help="Directory of the cluster.",
)
_wait_option = click.option(
    "--wait",
    "wait_s",
    metavar="SECONDS",
    type=Seconds(0, 600),
    default=30,
    show_default=True,
    help="How long to wait until nodes are ready.",
)


class _ClusterGroup(Group):
    """Lists the commands for this machine apart from those for hosts."""

    def sections(self, ctx: click.Context) -> dict[str, list[str]]:
        for_hosts = [str(command.name) for command in cluster_hosts.COMMANDS]
        local = [name for name in self.list_commands(ctx) if name not in for_hosts]
        return {"On this machine": local, "On separate hosts": for_hosts}


@group(cls=_ClusterGroup, short_help="Run a cluster here, or set one up on hosts.")
@global_options
def cluster() -> None:
    """Run a whole cluster on this machine, in one directory.

    NODE is a name such as n1, or 'leader' for the current leader.

    For separate hosts, see docs/start/production.md in the repository.
    """


for _command in cluster_hosts.COMMANDS:
    cluster.add_command(_command)


@cluster.command()
@click.option("--nodes", type=click.IntRange(1, limits.MEMBERS_MAX), help="Number of nodes.  [default: 3]")
@click.option("--proxy", is_flag=True, help="Route peer traffic through proxies, for 'partition'.")
@click.option("--redis", is_flag=True, help="Let each node accept Redis clients.")
@click.option("--etcd", is_flag=True, help="Let each node accept etcd clients.")
@click.option("--tls", is_flag=True, help="Use TLS, with a CA created in the cluster's directory.")
@_dir_option
@_wait_option
@global_options
def up(nodes: int | None, proxy: bool, redis: bool, etcd: bool, tls: bool, directory: Path, wait_s: float) -> None:
    """Start a new cluster, or restart the stopped nodes of an existing one.

    --nodes, --proxy, --redis, --etcd and --tls are fixed when the cluster is created. Returns when every node is ready.
    Exit code 4 after --wait; nodes that have started keep running.
    """
    from kvcluster.lifecycle import bring_up

    started = bring_up(directory, nodes, wait_s, output.message, proxy=proxy, redis=redis, etcd=etcd, tls=tls)
    document = started.describe()
    _print_cluster(document)
    output.message(f'to connect: eval "$(kv cluster env --dir {shlex.quote(str(directory))})"')
    output.message(f"web page: {document['endpoints'][0]}/ui")
    if address := document["nodes"][0].get("redis"):
        # Database 1 is suggested, because database 0 also holds the keys of the other protocols.
        scheme = "rediss" if "tls" in document else "redis"
        output.message(f"Redis URL: {scheme}://{address}/1")


@cluster.command()
@_dir_option
@global_options
def env(directory: Path) -> None:
    """Print the variables that connect a shell to the cluster: eval "$(kv cluster env)".

    They are KV_CLUSTER_DIR and KV_ENDPOINTS; with TLS, also KV_CACERT, KV_CERT and KV_KEY; with --redis or --etcd, also
    KV_REDIS_ENDPOINTS, KV_ETCD_ENDPOINTS and those of etcdctl.
    """
    local_cluster = _open(directory)
    document = local_cluster.describe()
    variables = {"KV_CLUSTER_DIR": document["dir"], **local_cluster.environment}

    if redis_addresses := [node["redis"] for node in document["nodes"] if node.get("redis")]:
        variables["KV_REDIS_ENDPOINTS"] = ",".join(redis_addresses)
    if etcd_addresses := [node["etcd"] for node in document["nodes"] if node.get("etcd")]:
        tls_files = document.get("tls", {})
        scheme = "https" if tls_files else "http"
        variables["KV_ETCD_ENDPOINTS"] = ",".join(etcd_addresses)
        variables["ETCDCTL_ENDPOINTS"] = ",".join(f"{scheme}://{address}" for address in etcd_addresses)
        variables |= {f"ETCDCTL_{name.upper()}": path for name, path in tls_files.items()}

    if output_mode() is Mode.JSON:
        output.write_json(variables)
        return
    for name, value in variables.items():
        output.write_line(f"export {name}={shlex.quote(value)}")


@cluster.command()
@_dir_option
@global_options
def status(directory: Path) -> None:
    """Show nodes, processes, roles and faulty links.

    A node is 'stopped' after a clean shutdown, and 'dead' after any other exit, such as SIGKILL.
    """
    _print_cluster(_open(directory).status())


@cluster.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True, shell_complete=completing.nodes)
@_dir_option
@global_options
def kill(nodes: tuple[str, ...], directory: Path) -> None:
    """Kill nodes at once, with SIGKILL."""
    _apply_to_nodes(
        directory, nodes, lambda local_cluster, name: local_cluster.kill(name), "killed the leader, {}, with SIGKILL"
    )


@cluster.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True, shell_complete=completing.nodes)
@_dir_option
@global_options
def pause(nodes: tuple[str, ...], directory: Path) -> None:
    """Freeze nodes with SIGSTOP: connections stay open but get no response."""
    _apply_to_nodes(
        directory, nodes, lambda local_cluster, name: local_cluster.pause(name), "paused the leader, {}, with SIGSTOP"
    )


@cluster.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True, shell_complete=completing.nodes)
@_dir_option
@global_options
def resume(nodes: tuple[str, ...], directory: Path) -> None:
    """Resume paused nodes."""
    _apply_to_nodes(directory, nodes, lambda local_cluster, name: local_cluster.resume(name))


@cluster.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True, shell_complete=completing.nodes)
@_dir_option
@_wait_option
@global_options
def restart(nodes: tuple[str, ...], directory: Path, wait_s: float) -> None:
    """Restart nodes one at a time, waiting until each is ready."""
    _apply_to_nodes(directory, nodes, lambda local_cluster, name: local_cluster.restart(name, wait_s))


@cluster.command()
@click.argument("groups", metavar="GROUPS")
@click.option("--one-way", is_flag=True, help="Block only traffic from left to right.")
@click.option("--reset", is_flag=True, help="Reset connections instead of holding traffic until 'heal'.")
@_dir_option
@global_options
def partition(groups: str, one_way: bool, reset: bool, directory: Path) -> None:
    """Partition the nodes into groups, such as 'n1,n2|n3'. The cluster must have been started with --proxy.

    Unlisted nodes keep all their links, and earlier partitions remain. Clients still reach every node.
    """
    from kvcluster import faults

    local_cluster = _open(directory)
    faults.partition(
        local_cluster.topology, groups, one_way=one_way, reset=reset, resolve=lambda name: _resolve(local_cluster, name)
    )
    _print_links(local_cluster)


@cluster.command()
@_dir_option
@global_options
def heal(directory: Path) -> None:
    """Remove all link faults and deliver the held traffic."""
    from kvcluster import faults

    local_cluster = _open(directory)
    faults.heal(local_cluster.topology)
    _print_links(local_cluster)


@cluster.command()
@click.option("--purge", is_flag=True, help="Delete the data too.")
@_dir_option
@global_options
def down(directory: Path, purge: bool) -> None:
    """Stop every node; its data stays, unless --purge is given."""
    from kvcluster import lifecycle

    local_cluster = _open(directory, advice="nothing was stopped or deleted. Check --dir.")
    was_running = lifecycle.purge(local_cluster) if purge else local_cluster.down()
    _print_nodes(local_cluster, local_cluster.topology.names)

    quoted_dir = shlex.quote(str(directory))
    state = "stopped" if was_running else "was not running"
    if purge:
        output.message(f"{state}; the data in {quoted_dir} is deleted")
        folders = [local_cluster.topology.home(name) for name in local_cluster.topology.processes]
        if local_cluster.topology.tls is not None:
            folders.append(local_cluster.topology.tls.directory)
        for folder in folders:
            if folder.exists():
                output.message(f"{directory / folder.name} is kept, because it holds other files")
    else:
        advice = f"the data is kept in {quoted_dir}: kv cluster up --dir {quoted_dir} starts it again"
        output.message(f"{state}; {advice}")


def _open(directory: Path, advice: str | None = None) -> "Cluster":
    """Open the cluster. If there is none, raises BadClusterDirectory with `advice`, by default on how to start one."""
    from kvcluster.supervisor import Cluster
    from kvcluster.topology import FILE_NAME, BadClusterDirectory

    try:
        return Cluster.open(directory, output.message)
    except BadClusterDirectory as error:
        if (directory / FILE_NAME).exists():
            raise  # unreadable: 'up' would not help
        how_to_start = f"'kv cluster up --dir {shlex.quote(str(directory))}' starts one"
        raise BadClusterDirectory(f"{error}; {advice or how_to_start}") from error


def _apply_to_nodes(
    directory: Path,
    names: tuple[str, ...],
    action: Callable[["Cluster", str], object],
    leader_message: str | None = None,
) -> None:
    """Apply `action` to each node.

    `leader_message` is printed if a node was given as 'leader', and `action` returned True for it.
    """
    local_cluster = _open(directory)
    resolved = {name: _resolve(local_cluster, name) for name in names}
    targets = list(dict.fromkeys(resolved.values()))
    affected = [name for name in targets if action(local_cluster, name)]
    _print_nodes(local_cluster, targets)
    if leader_message is not None and resolved.get(LEADER) in affected:
        output.message(leader_message.format(resolved[LEADER]))


def _resolve(local_cluster: "Cluster", name: str) -> str:
    """The node that `name` stands for. Raises UnknownNode, or NotReady for 'leader' if there is none."""
    from kvcluster.supervisor import NotReady

    if name != LEADER:
        return local_cluster.topology.node(name).name
    try:
        return local_cluster.wait_leader()
    except NotReady as error:
        raise NotReady(f"{error}; nothing was done") from None


def _print_cluster(document: dict[str, Any]) -> None:
    """Print the whole cluster and its link faults, for `up` and `status`."""
    mode = output_mode()
    if mode is Mode.JSON:
        output.write_json(document)
        return

    columns = [
        name
        for name in ("name", "state", "role", "http", "peer", "redis", "etcd", "pid", "data_dir")
        if name in document["nodes"][0]
    ]
    rows = [["-" if node[name] is None else str(node[name]) for name in columns] for node in document["nodes"]]
    output.write_rows([name.upper() for name in columns], rows, mode)

    faulty_links = document.get("links", [])  # see `Cluster.status`
    if faulty_links is None:
        output.message("the link proxies do not respond")
    elif faulty_links:
        _write_links(faulty_links, mode)


def _print_links(local_cluster: "Cluster") -> None:
    """Print the links that have a fault, for `partition` and `heal`."""
    from kvcluster import faults

    mode = output_mode()
    links = faults.faulty_links(local_cluster.topology)
    if mode is Mode.JSON:
        output.write_json({"dir": str(local_cluster.topology.directory), "links": links})
    else:
        _write_links(links, mode)


def _write_links(links: list[dict[str, Any]], mode: Mode) -> None:
    names = ["from", "to", "state", "delay_ms"]
    output.write_rows([name.upper() for name in names], [[str(link[name]) for name in names] for link in links], mode)


def _print_nodes(local_cluster: "Cluster", names: list[str]) -> None:
    """Print the nodes that a command changed, with their current state."""
    mode = output_mode()
    nodes = []
    for name in names:
        state = local_cluster.condition(name)
        process = local_cluster.process(name)
        pid = process.pid if process is not None and state in ("running", "paused") else None
        nodes.append({"name": name, "state": state, "pid": pid})

    if mode is Mode.JSON:
        output.write_json({"dir": str(local_cluster.topology.directory), "nodes": nodes})
        return
    output.write_rows(
        ["NAME", "STATE", "PID"],
        [[str(node["name"]), str(node["state"]), str(node["pid"] or "-")] for node in nodes],
        mode,
    )
