"""`kv cluster adopt`: rebuilds the operator's directory from what the hosts have.

The CA's key is on no host, so the directory gets a new CA. The only change on the hosts is that they trust it too. They
keep their certificates until the next `kv cluster apply`, because applications must trust the new CA first.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kvcluster import limits
from kvcluster.production.directory import PLAN_FILE, Directory
from kvcluster.production.installer import InstallError
from kvcluster.production.installer.installation import setting_text
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR, Inventory
from kvcluster.production.installer.probe import member_hosts, split_address
from kvcluster.production.installer.system import Report
from kvcluster.production.plan import AUDIT_LOG_OFF, LISTEN_SETTINGS, RESERVED_SETTINGS, Member, Origin, Plan, PlanError
from kvcluster.production.ssh import Host, Hosts, Unreachable
from kvstore.tls.authority import LEAF_DAYS


def adopt(path: Path, addresses: Sequence[str], hosts: Hosts, report: Report) -> Directory:
    """Rebuild the directory `path` for the cluster that has nodes at `addresses`; its other members are discovered. An
    existing directory of that cluster keeps its CA. Raises InstallError, PlanError, CertError, OSError.
    """
    sessions: dict[str, Host] = {}
    for given in addresses:
        name, _, address = given.rpartition("=")
        host = hosts.connect(address)
        sessions[name or _only_node(host)] = host
    found = {name: host.inventory(name) for name, host in sessions.items()}
    for name, inventory in found.items():
        if not _is_member(inventory, next(iter(found.values())).token):
            raise InstallError(
                f"{name} lacks its data, or the hosts belong to different clusters; name one healthy host"
            )
    directory = _open_or_create(path, plan_of(found))
    with directory.lock():
        _exchange_trust(directory, sessions, found, report)
        members = _members(directory, found, report)
        others: dict[str, Host] = {}
        for name in sorted(members.keys() - found.keys()):
            try:
                host = hosts.connect(members[name])
            except Unreachable as error:
                report(str(error))
                continue
            if _is_member(inventory := host.inventory(name), directory.plan.token):
                others[name], found[name] = host, inventory
        if found.keys().isdisjoint(members):
            raise InstallError(f"name the host of a present member: {', '.join(members.values())}")
        directory.plan = plan_of({name: found[name] for name in sorted(members) if name in found})
        for name in sorted(members.keys() - found.keys()):
            report(f"{name} was not adopted. Repeat this command when it is back, or: kv cluster replace {name}")
            directory.plan.members[name] = Member(members[name], "join")
        directory.state.installed |= {member.data_id for member in directory.plan.members.values()}
        _exchange_trust(directory, others, found, report)
    return directory


def plan_of(found: Mapping[str, Inventory]) -> Plan:
    """The plan that gives these nodes the settings that they have."""
    first = next(iter(found.values()))
    ports = {
        protocol: split_address(first.settings[setting])[1]
        for protocol, setting in LISTEN_SETTINGS.items()
        if len({str(each.settings.get(setting, "")).rpartition(":")[2] for each in found.values()}) == 1
        and setting in first.settings
    }
    plan = Plan(ports, token=first.token)
    for name, each in found.items():
        assert each.data_id
        # Not "first": on a host that has lost its data, such a bundle would start an empty cluster.
        origin: Origin = "join" if "join" in each.settings else "restore"
        plan.members[name] = Member(split_address(each.settings["advertise"])[0], origin, each.data_id)
    chosen = {name: _chosen_settings(each.settings, plan.node_settings(name)) for name, each in found.items()}
    plan.settings = dict(sorted(set.intersection(*(set(each.items()) for each in chosen.values()))))
    for name, settings in chosen.items():
        plan.members[name].settings = {key: value for key, value in settings.items() if key not in plan.settings}
    return plan


def _chosen_settings(installed: dict[str, Any], defaults: dict[str, Any]) -> dict[str, str]:
    defaults = defaults | {"backup_dir": DEFAULT_BACKUP_DIR}
    return {
        name: setting_text(value)
        for name, value in ({"audit_log": AUDIT_LOG_OFF} | installed).items()
        if name not in RESERVED_SETTINGS and value != defaults.get(name)
    }


def _only_node(host: Host) -> str:
    names: list[str] = host.call("names")
    if not names:
        raise InstallError(f"{host.address} has no node that was installed from a bundle", 2)
    if len(names) > 1:
        raise InstallError(f"{host.address} has the nodes {', '.join(names)}; choose one as NAME={host.address}", 2)
    return names[0]


def _is_member(inventory: Inventory, token: str) -> bool:
    return bool(inventory.settings and inventory.data_id) and inventory.token == token


def _open_or_create(path: Path, plan: Plan) -> Directory:
    plan.check()
    if not (path / PLAN_FILE).exists():
        return Directory.create(path, plan)
    directory = Directory.open(path)
    if directory.plan.token != plan.token:
        raise PlanError(f"{path} belongs to another cluster; move it away, or give another --dir")
    # The plan is replaced only once all hosts are known. Until then it must merely lead to the named ones.
    known_hosts = {member.host for member in directory.plan.members.values()}
    directory.plan.members |= {name: each for name, each in plan.members.items() if each.host not in known_hosts}
    return directory


def _exchange_trust(
    directory: Directory, sessions: Mapping[str, Host], found: Mapping[str, Inventory], report: Report
) -> None:
    """Save the directory, and make it and these hosts trust each other's CAs."""
    for name in sessions:
        directory.trust(found[name].ca)
    directory.write(renew_days=LEAF_DAYS)  # an outdated directory may have certificates for other hosts
    for name, host in sessions.items():
        host.call("trust", name, directory.authorities()[0].pem)
        report(f"{host.address}: added the CA of {directory.path} to those that {name} trusts")


def _members(directory: Directory, found: Mapping[str, Inventory], report: Report) -> dict[str, str]:
    """The host of each member: according to the cluster or, if it does not answer, to the nodes' settings."""
    if (view := directory.view(wait_s=limits.MAJORITY_WAIT_S)) is not None:
        return {member.name: split_address(member.peer)[0] for member in view.members}
    report("warning: no node answers this machine, so the members are taken from the nodes' settings")
    return {name: host for each in found.values() for name, host in member_hosts(each.settings).items()}
