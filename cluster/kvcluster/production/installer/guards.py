"""What the installer refuses. Each check changes nothing, and raises InstallError with the cause and a remedy."""

import math
import os
import re
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvcluster import limits
from kvcluster.production.installer.history import History
from kvcluster.production.installer.manifest import (
    BACKUP_FILE,
    CA_FILE,
    METRICS_CLIENT_FILE,
    TOKEN_FILE,
    Bundle,
    Options,
    Restore,
    format_time,
)
from kvcluster.production.installer.node import Node, installed_names
from kvcluster.production.installer.probe import Health, Probe, certificates_in, member_hosts, split_address
from kvcluster.production.installer.system import InstallError, read_text
from kvstore.util.file_status import exists

WRITTEN_PATH_SETTINGS: Final[tuple[str, ...]] = ("backup_dir", "audit_log")

# The unit hides these from the node, or gives it private ones, which each stop deletes.
_HIDDEN_BY_UNIT: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
_NOT_ON_DISK: Final = ("/dev", "/proc", "/run", "/sys")
_ALL_INTERFACES: Final = ("0.0.0.0", "::")
_MIB: Final = 1 << 20


def path_problem(setting: str, path: str) -> str | None:
    """Why the service cannot use this absolute path for `setting`; None if it can."""
    normal = Path("/", os.path.normpath(path).lstrip("/"))  # normpath keeps two leading slashes
    for folder in _HIDDEN_BY_UNIT:
        if normal.is_relative_to(folder):
            return f"{setting}: the systemd unit hides {folder} from the node, so it cannot use {path}"
    for folder in _NOT_ON_DISK:
        if setting in WRITTEN_PATH_SETTINGS and normal.is_relative_to(folder):
            return f"{setting}: files below {folder} do not survive a reboot; choose another place"
    return None


def check_majority(name: str, planned_size: int, voters: Callable[[], Mapping[str, Health]]) -> None:
    """Refuse to stop the running node `name` if the majority needs it. `voters` returns the health of each voter.

    The stop is always allowed in a cluster that is planned with one or two members, since it has none to spare. It is
    also allowed if the majority is lost already, that is, if no voter is ready for longer than an election takes.
    """
    if planned_size <= 2:
        return

    deadline_s = time.monotonic() + limits.MAJORITY_WAIT_S
    has_served = False
    while True:
        health_by_voter = voters()
        problems_of_others = {voter: health.problem for voter, health in health_by_voter.items() if voter != name}
        healthy_others = sum(problem is None for problem in problems_of_others.values())
        if healthy_others > len(health_by_voter) // 2:
            return
        has_served |= any(health.is_ready for health in health_by_voter.values())
        if time.monotonic() >= deadline_s:
            break
        time.sleep(limits.POLL_S)

    if has_served:
        down = "; ".join(f"{voter} is unhealthy ({why})" for voter, why in problems_of_others.items() if why)
        down = down or "a new member does not vote yet"
        raise InstallError(
            f"stopping {name} would take the majority away: {down}. Bring that back or replace it first "
            "(docs/runbooks/node-down.md), or accept an outage with --force"
        )


def check_history(node: Node, history: History) -> None:
    """Refuse a plan that lacks a generation of the host's. `check` deals with the plan of another cluster."""
    stored = node.history()
    may_be_same_cluster = not history or history.is_related(stored)
    if may_be_same_cluster and not history.contains(stored):
        raise InstallError(
            f"this plan is older than the installed one, generation {len(stored)}, or from an outdated copy of the "
            "directory. Use the current bundle, or update that copy: kv cluster adopt HOST"
        )


def old_installer_error(name: str) -> InstallError:
    """The refusal of a node whose host has no history of the plan, and may have another layout of the software."""
    return InstallError(
        f"{name} was installed by a release before 0.13, whose hosts this version does not take over. Nothing was "
        "changed. First upgrade to 0.21.0 with a full stop: see docs/operations/full-stop.md"
    )


def check_not_expired(owner: str, expires_s: float) -> None:
    """Refuse an expired certificate: a node does not start with one."""
    if expires_s <= time.time():
        raise InstallError(
            f"the certificate of {owner} expired at {format_time(expires_s)}. First run: kv cluster renew"
        )


def check_no_other_node(node: Node, bundle: Bundle, leaving: Collection[str] = ()) -> None:
    """Refuse a host with another member of this cluster, or with a node that has one of these ports, unless
    that node is `leaving`.
    """
    for name in sorted({*installed_names(node.root)} - {node.name, *leaving}):
        other = Node(name, node.root)
        same_cluster = read_text(other.etc / TOKEN_FILE) == bundle.text(TOKEN_FILE)
        if same_cluster or _share_a_port(other.settings(), bundle.manifest.settings):
            raise InstallError(
                f"this bundle is for {node.name}, but this host has the node {name}. If {name} does not belong here, "
                f"remove it first: python3.14 {node.name}.pyz --uninstall {name}"
            )


def check(node: Node, bundle: Bundle, options: Options) -> None:
    """Refuse a bundle that does not suit the host or its data."""
    if node.service is not None:
        _check_paths(bundle, options)
    if node.data_id() == bundle.manifest.data_id:
        if not options.force:
            _check_ca(node, bundle)
        return

    # The bundle will create a new data directory.
    if node.on_host and not options.force:
        _check_address(bundle)
    _check_first_use(node, bundle)
    if node.data_id() is not None:
        _check_replacement(node, bundle, options)
    check_free_space(node, bundle)


def check_free_space(node: Node, bundle: Bundle) -> None:
    """Refuse a new data directory that does not fit on the disk. Replaced data frees nothing: it is only renamed."""
    needed = limits.NEW_NODE_BYTES
    if bundle.has_backup:
        # The unpacked backup, and the snapshot that is made from it.
        needed += 2 * bundle.archive.getinfo(BACKUP_FILE).file_size

    # An empty data directory is used as it is, and may be on a disk of its own.
    target = node.data if node.data_id() is None else node.data.parent
    folder = next(path for path in (target, *target.parents) if exists(path))
    if (free := shutil.disk_usage(folder).free) < needed:
        raise InstallError(
            f"the new data of {node.name} needs {math.ceil(needed / _MIB):,} MiB in {folder}, and {free // _MIB:,} MiB "
            "are free. No node was stopped. Make room, and repeat this command"
        )


def lost_data_message(name: str) -> str:
    """The refusal for a member that once had data."""
    return (
        f"{name} has been installed before, and its data is missing; it must not start again empty, or from an old "
        f"backup. Is its disk mounted? If the data is lost and a majority runs: kv cluster replace {name}. Otherwise "
        "see docs/runbooks/majority-lost.md"
    )


def _check_paths(bundle: Bundle, options: Options) -> None:
    python = options.kv[0] if options.kv else os.path.realpath(sys.executable)
    paths = {name: value for name, value in bundle.manifest.settings.items() if str(value).startswith("/")}
    for setting, path in {"Python": python, **paths}.items():
        if problem := path_problem(setting, path) or path_problem(setting, os.path.realpath(path)):
            raise InstallError(problem, exit_code=2)


def _check_ca(node: Node, bundle: Bundle) -> None:
    trusted = set(certificates_in(read_text(node.etc / CA_FILE)))
    if trusted and trusted.isdisjoint(certificates_in(bundle.text(CA_FILE))):
        raise InstallError(
            f"this bundle has no CA in common with {node.name}, which would lose its peers. Replace the CA in steps "
            "(docs/operations/tls.md), or add --force"
        )


def _check_address(bundle: Bundle) -> None:
    """Refuse the host of another member. A host that has no member's address may be behind NAT."""
    name = bundle.manifest.name
    hosts = member_hosts(bundle.manifest.settings)
    if _is_local(hosts[name]):
        return
    for other, host in hosts.items():
        if _is_local(host):
            raise InstallError(f"this bundle is for {hosts[name]}, but this host is {host}: install {other}.pyz")


def _is_local(host: str) -> bool:
    """Whether `host` names this machine: only then can a socket be bound to one of its addresses."""
    try:
        addresses = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    for family, kind, _, _, address in addresses:
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(address)
            return True
    return False


def _share_a_port(first: dict[str, Any], second: dict[str, Any]) -> bool:
    def listeners(settings: dict[str, Any]) -> list[tuple[str, int]]:
        return [split_address(value) for name, value in settings.items() if name.startswith("listen") and value]

    for host, port in listeners(first):
        for other_host, other_port in listeners(second):
            hosts_overlap = host == other_host or host in _ALL_INTERFACES or other_host in _ALL_INTERFACES
            if port == other_port and hosts_overlap:
                return True
    return False


def _check_first_use(node: Node, bundle: Bundle) -> None:
    """A bundle creates its data directory once. Members that did so again could outvote those that have the data."""
    manifest = bundle.manifest
    if node.receipt().data_id == manifest.data_id:
        raise InstallError(lost_data_message(node.name))
    if manifest.origin == "restore" and not bundle.has_backup:
        raise InstallError(
            f"this host does not have the data of {node.name}, and the bundle has no backup. If the other members "
            f"run with that data: kv cluster replace {node.name}. Otherwise: kv cluster restore BACKUP"
        )

    if manifest.restore is None:
        return
    if manifest.restore.has_expired():
        raise InstallError(
            f"this restore was prepared at {format_time(manifest.restore.prepared_s)}, and has expired. If the "
            f"restored cluster runs: kv cluster replace {node.name}. Otherwise: kv cluster restore BACKUP"
        )
    if survivor := _survivor_of(bundle, manifest.restore):
        raise InstallError(
            f"this backup has been restored already, and {survivor} has newer data, but no majority. See "
            "docs/runbooks/majority-lost.md"
        )


def _survivor_of(bundle: Bundle, restore: Restore) -> str | None:
    """A member of the restored cluster that has newer data than the backup, but no quorum; None if there is none.

    With a quorum no guard is needed: the leader can tell a late member from one that has lost its data.
    """
    manifest = bundle.manifest
    with tempfile.TemporaryDirectory() as directory:
        client = Path(bundle.archive.extract(METRICS_CLIENT_FILE, directory))
        probe = Probe(manifest.settings, bundle.text(CA_FILE), client)
        pages = {name: probe.metrics(name) for name in member_hosts(manifest.settings) if name != manifest.name}
        # Only the metrics of the restored cluster have the digest of its token.
        pages = {name: page for name, page in pages.items() if restore.token_digest in page}
        ahead = [name for name, page in pages.items() if _metric(page, "kv_raft_commit_index") > restore.last_index]

        deadline_s = time.monotonic() + limits.MAJORITY_WAIT_S
        while ahead and not any(map(probe.has_quorum, ahead)):
            if time.monotonic() >= deadline_s:
                return ahead[0]
            time.sleep(limits.POLL_S)
    return None


def _metric(page: str, name: str) -> float:
    sample = re.search(rf"^{name} (\S+)$", page, re.MULTILINE)
    return float(sample[1]) if sample else 0.0


def _check_replacement(node: Node, bundle: Bundle, options: Options) -> None:
    if not options.replace_data:
        purpose = {
            "first": "starts a new, EMPTY cluster. To manage the existing cluster without its directory, use: kv "
            "cluster adopt HOST. To give up its keys and users",
            "join": "adds a new member, which gets its data from the others. If that is intended",
            "restore": "restores a backup, without any later writes. If that is intended",
        }[bundle.manifest.origin]
        raise InstallError(
            f"{node.data} has the data of an earlier {node.name}, or of another cluster. Nothing was changed. This "
            f"bundle {purpose}, add --replace-data: it stops that node and renames its directory"
        )

    if os.path.ismount(node.data):
        raise InstallError(
            f"{node.data} is a mount point, so it cannot be renamed. Mount the disk at {node.data.parent}"
        )
    if node.service is None and node.is_running():
        raise InstallError(f"a node is running in {node.data}; stop it first")
