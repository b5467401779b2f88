"""Restores a backup into all nodes of a local cluster, which become one new cluster at their old ports.

The new data is written first, so a bad backup or a full disk stops no node. `data_swap` then puts it in place.
"""

import random
import secrets
from collections.abc import Callable

from kvcluster import data_swap, startup
from kvcluster.encryption import require_keys
from kvcluster.roster import Roster
from kvcluster.supervisor import Cluster
from kvcluster.topology import BadClusterDirectory, Topology
from kvstore.encryption.envelope import Vault
from kvstore.node.base.directory import Bootstrap
from kvstore.node.recovery import new_cluster
from kvstore.storage.backup_files import BackupDisk
from kvstore.storage.disk import OsDisk
from kvstore.util.file_status import exists
from kvstore.util.plurals import plural


def restore(
    cluster: Cluster, file: str, timeout_s: float, *, without_auth: bool, confirm: Callable[[], None] | None
) -> None:
    """Replace the data of `cluster` by the backup `file`, and start it. Raises CorruptData, LocalError, OSError.

    If a majority is running, `confirm` is called first, and raises an error to refuse. None stands for consent.
    """
    vault = require_keys(cluster, names=())  # the replaced data need not be readable
    path = new_cluster.backup_path(BackupDisk(), file)
    backup = new_cluster.verify(BackupDisk(), path, vault)[0]
    cluster.report(f"{file} has {plural(backup.keys, 'key')} at revision {backup.revision}")
    source = f"revision {backup.revision}, digest {backup.digest:x}, without auth: {without_auth}"

    # The nodes of an interrupted restore may be a healthy cluster by now. Starting the rest needs no consent.
    swap = data_swap.recorded(cluster.topology)
    if swap is not None and swap.source == source and confirm is not None:
        cluster.report("finishing an interrupted restore of this backup; any writes since then are kept")
    else:
        roster = cluster.roster()
        _check_replaceable(roster)
        if confirm is not None and roster.has_majority:
            confirm()
        swap = _replace_data(cluster, path, source, vault, without_auth=without_auth)

    if any(exists(cluster.topology.home(name) / swap.replaced) for name in cluster.topology.names):
        cluster.report(f"the former data is in {cluster.topology.home('*') / swap.replaced}")
    startup.up(cluster, timeout_s)


def _check_replaceable(roster: Roster) -> None:
    topology = roster.topology
    if running := [name for name, entry in roster.external.items() if entry.get("reachable")]:
        raise BadClusterDirectory(
            f"members that run outside {topology.directory} would keep serving the old data. Stop them first: "
            f"{', '.join(running)}"
        )

    for data_dir in map(topology.data_dir, topology.names):
        if data_dir.is_symlink() or data_dir.is_mount():
            raise BadClusterDirectory(
                f"{data_dir} is a link or a mount point, so new data would not be on its disk. Stop that node, and "
                "remove the link or the mount first"
            )


def _replace_data(cluster: Cluster, path: str, source: str, vault: Vault, *, without_auth: bool) -> data_swap.Swap:
    with cluster.locked() as topology:
        data_swap.finish(topology)
        data_swap.forget(topology)
        data_swap.discard_new_dirs(topology)

        try:
            _write_new_dirs(topology, path, vault, without_auth=without_auth)
            cluster.stop_locked(topology.processes)
            # A node that has lost its pid file was not stopped, and still holds the lock of its data.
            with new_cluster.lock_for_reading(str(topology.data_dir(name)) for name in topology.names):
                swap = data_swap.commit(topology, source)
        except BaseException:
            if data_swap.recorded(topology) is None:
                data_swap.discard_new_dirs(topology)
            raise

        data_swap.finish(topology)
    return swap


def _write_new_dirs(topology: Topology, path: str, vault: Vault, *, without_auth: bool) -> None:
    # This token only yields the cluster id, which must be new even if the same backup was restored before.
    token = secrets.token_hex(8)
    for name in topology.names:
        addresses = {other: topology.dial_address(name, other) for other in topology.names}
        bootstrap = Bootstrap(name, addresses, token)
        directory = str(data_swap.new_dir(topology, name))
        new_cluster.restore(
            OsDisk(), path, directory, bootstrap, random.SystemRandom(), vault, without_auth=without_auth
        )
