"""`kv cluster adopt`: updates an outdated copy of the operator's directory from the hosts, or rebuilds a lost one.

1. Read the histories of all hosts that can be reached, and merge them.
2. Give the directory that history. Its own unapplied changes stay, unless they conflict with it.
3. Take the members from the running cluster, because a change of members begins there.

The CA's key is on no host, so a rebuilt directory gets a new CA, and the hosts trust that too. Their certificates and
their history stay as they are until its first `kv cluster apply`: applications must trust the new CA first, and a
directory that was rebuilt by mistake must not make the real one outdated.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from kvcluster import limits
from kvcluster.production import entries
from kvcluster.production.directory import PLAN_FILE, Directory
from kvcluster.production.installer import InstallError, guards
from kvcluster.production.installer.history import CLUSTER, Entries, History, changes_between, with_changes
from kvcluster.production.installer.installation import setting_text
from kvcluster.production.installer.manifest import HISTORY_FILE
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR, Inventory
from kvcluster.production.installer.probe import member_hosts, split_address
from kvcluster.production.installer.system import Report
from kvcluster.production.plan import AUDIT_LOG_OFF, RESERVED_SETTINGS, Member, Origin, Plan
from kvcluster.production.ssh import Host, Hosts
from kvcluster.production.wheel import Software
from kvstore.config import summary
from kvstore.model.results import ClusterView
from kvstore.tls.authority import read_certificates
from kvstore.util.file_status import exists

# The kinds of entries that a restore changes.
_RESTORED: Final = (CLUSTER, "member", "setting", "certificate")
# Marks a member whose host could not be read.
_UNKNOWN_DATA_ID: Final = "unknown"


class Adopted(NamedTuple):
    """The directory, and whether the nodes have yet to get certificates of its CA."""

    directory: Directory
    has_new_ca: bool


def adopt(path: Path, addresses: Sequence[str], hosts: Hosts, report: Report) -> Adopted:
    """Update or rebuild the directory `path` for the cluster that has nodes at `addresses`; its other members are
    discovered. Raises InstallError, PlanError, CertError, OSError.
    """
    survey = _Survey(hosts, report)
    survey.start_at(addresses)
    survey.require_history()
    if exists(path / PLAN_FILE) or exists(path / HISTORY_FILE):
        history = survey.recorded()
        token = survey.own_nodes()[0].inventory.token
        directory = Directory.open_for_update(path, history, token)
    else:
        directory = Directory.create(path, Plan(ports={}))  # the adoption fills in the plan
    with directory.lock():
        return _Adoption(directory, survey, report).run()


class _Node(NamedTuple):
    name: str
    host: Host
    inventory: Inventory


class _Survey:
    """What the hosts of one cluster have."""

    def __init__(self, hosts: Hosts, report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._visited: set[tuple[str, str]] = set()  # each (name, address) that `visit` has tried, even in vain
        self.nodes: dict[tuple[str, str], _Node] = {}
        """Every node that was read, by name and address, even if it is of another cluster or not installed."""

    def start_at(self, addresses: Sequence[str]) -> None:
        """Read these hosts, each given as HOST or NAME=HOST, and those of all members that they know."""
        for host_spec in addresses:
            name, _, address = host_spec.rpartition("=")
            host = self._hosts.connect(address)
            name = name or _only_node(host)
            inventory = host.inventory(name)
            if inventory.settings:  # the given address may be an alias
                address, _ = split_address(inventory.settings["advertise"])
            self.nodes[name, address] = _Node(name, host, inventory)
            if not self._belongs(inventory):
                raise InstallError(
                    f"{name} lacks its data, or the hosts belong to different clusters; name one healthy host"
                )
        self.visit(members=set())

    def visit(self, members: set[tuple[str, str]]) -> None:
        """Also read the hosts of these members, and of all members that they know."""
        # Each host that is read may reveal further members.
        while pending := (members | self._known_members()) - self._visited - self.nodes.keys():
            name, address = min(pending)
            self._visited.add((name, address))
            try:
                host = self._hosts.connect(address, limits.FORMER_HOST_RESPONSE_S_MAX)
                self.nodes[name, address] = _Node(name, host, host.inventory(name))
            except InstallError as error:
                self._report(str(error))

    def _known_members(self) -> set[tuple[str, str]]:
        """The name and address of each member: from the histories or, if those were deleted, from the settings."""
        if recorded := self.recorded():
            return {(name, member.host) for name, member in entries.to_members(recorded.entries()).items()}
        return {member for node in self.own_nodes() for member in member_hosts(node.inventory.settings).items()}

    def _belongs(self, inventory: Inventory) -> bool:
        """Whether this node is of the same cluster as the first node that was read."""
        first = next(iter(self.nodes.values())).inventory
        return inventory.history.is_related(first.history) or inventory.is_member(first.token)

    def own_nodes(self) -> list[_Node]:
        """The present and former members of this cluster."""
        return [node for node in self.nodes.values() if self._belongs(node.inventory)]

    def recorded(self) -> History:
        """The merged histories of the hosts."""
        return History(generation for node in self.own_nodes() for generation in node.inventory.history.generations)

    def require_history(self) -> None:
        """Raises InstallError unless a host has recorded the plan."""
        for node in self.own_nodes():
            if node.inventory.from_old_installer:
                raise guards.old_installer_error(node.name)
        if not self.recorded():
            raise InstallError(
                "no host that ssh reaches has the history of the plan. Nothing was changed. To record it again, run "
                "'kv cluster apply' in a current copy of the directory"
            )


def _hosts_of(view: ClusterView) -> dict[str, str]:
    """The host of each member, by name."""
    return {member.name: split_address(member.peer)[0] for member in view.members}


def _only_node(host: Host) -> str:
    names: list[str] = host.call("names")
    if not names:
        raise InstallError(f"{host.address} has no node that was installed from a bundle", exit_code=2)
    if len(names) > 1:
        raise InstallError(
            f"{host.address} has the nodes {', '.join(names)}; choose one as NAME={host.address}", exit_code=2
        )
    return names[0]


def _add_installed_member(plan: Plan, name: str, found: Inventory) -> None:
    """Put an installed member into `plan`, with the settings in which it differs from the plan."""
    assert found.data_id
    # Not "first": on a host that has lost its data, such a bundle would start an empty cluster.
    origin: Origin = "join" if "join" in found.settings else "restore"
    host, _ = split_address(found.settings["advertise"])
    member = Member(host, origin, found.data_id)
    plan.members[name] = member
    member.settings = _chosen_settings(found.settings, plan.node_settings(name))


def _chosen_settings(installed: dict[str, Any], defaults: dict[str, Any]) -> dict[str, str]:
    """The settings that the operator has chosen: those of `installed` that differ from `defaults`."""
    # A node whose audit log is off has no such setting, so on both sides a missing one counts as "off".
    defaults = {"backup_dir": DEFAULT_BACKUP_DIR, "audit_log": AUDIT_LOG_OFF} | defaults
    return {
        name: setting_text(value)
        for name, value in ({"audit_log": AUDIT_LOG_OFF} | installed).items()
        if name not in RESERVED_SETTINGS and value != defaults.get(name)
    }


class _Adoption:
    """One update of the directory from what `survey` finds on the hosts."""

    def __init__(self, directory: Directory, survey: _Survey, report: Report) -> None:
        self._directory = directory
        self._survey = survey
        self._report = report
        self._signer = directory.authorities()[0]
        # The directory as it was. The history of a new one is empty.
        self._old_history = directory.history
        self._old_plan = directory.plan
        self._old_entries = directory.entries()
        self._old_installed = set(directory.state.installed)

    def run(self) -> Adopted:
        directory = self._directory
        self._update(view=None)
        # A directory with a new CA, or with expired certificates, can query the cluster only after that first update.
        if (view := self._view()) is not None:
            self._survey.visit(set(_hosts_of(view).items()))
            self._update(view)

        members = self._installed_members(directory.plan)
        issuers = {
            certificate.issuer
            for node in members.values()
            for certificate in read_certificates(node.inventory.certificate)
        }
        has_new_ca = any(issuer != self._signer.subject for issuer in issuers)
        for name, member in directory.plan.members.items():
            needs_its_host = has_new_ca or member.data_id == _UNKNOWN_DATA_ID
            if needs_its_host and name not in members:
                self._report(
                    f"{name} was not adopted. Repeat this command when it is back, or: kv cluster replace {name}"
                )

        self._report_changes()
        return Adopted(directory, has_new_ca)

    def _view(self) -> ClusterView | None:
        """The cluster's own list of its members, if it can be relied on."""
        plan = self._directory.plan
        nodes = [self._survey.nodes.get((name, member.host)) for name, member in plan.members.items()]
        installed_tokens = {node.inventory.token for node in nodes if node and node.inventory.token}
        if any(token != plan.token for token in installed_tokens):
            return None  # during a restore, the replaced cluster may answer

        view = self._directory.view(wait_s=limits.MAJORITY_WAIT_S)
        if view is None or view.leader is None:
            self._report("warning: no node with a leader answers this machine, so the members are taken from the hosts")
            return None
        return view

    def _update(self, view: ClusterView | None) -> None:
        """Rewrite the directory, and make the members trust its CA. Without a `view`, only the hosts are consulted."""
        directory = self._directory
        history = self._survey.recorded()
        wanted, token = self._without_pending_restore(history)
        kept_changes = self._changes_to_keep(history, wanted)
        wanted = with_changes(wanted, kept_changes)
        wanted = with_changes(wanted, dict.fromkeys(entries.dropped_authorities(history)))  # None removes an entry

        signer = entries.authority_name(self._signer)
        is_still_signer = wanted.get(entries.SIGNER) == signer
        is_still_trusted = signer in wanted
        if not (is_still_signer and is_still_trusted):
            raise InstallError(
                f"the CA of {directory.path} has been replaced, and the key of the new one is on no host. Use a copy "
                "of the directory that has it. If that is lost, move this one away, and repeat this command"
            )

        plan = entries.to_plan(wanted, token)
        self._complete_members(plan, view)
        plan.check()
        directory.state.upgrade = entries.to_upgrade(wanted)
        directory.previous_software = self._previous_software(entries.previous_software(history))
        self._replace_plan(plan, view)

        directory.set_authorities(entries.to_authorities(wanted))
        for name in plan.members:
            self._update_certificate(name, wanted)
        directory.issue_client_certificates()

        # Kept changes keep their time, or they would override later ones on a host that is down now.
        unapplied = self._old_history - history
        directory.history = history | unapplied.restricted_to({*kept_changes, entries.SOFTWARE})
        directory.write()
        for node in self._installed_members(plan).values():
            was_added = node.host.call("trust", node.name, self._signer.pem)
            if was_added:
                self._report(f"{node.host.address}: added the CA of {directory.path} to those that {node.name} trusts")

    # -- the plan

    def _without_pending_restore(self, history: History) -> tuple[Entries, str]:
        """The plan of `history`, and its token. If another copy has recorded a restore but installed it on no host,
        only that copy has its backup and its token, so the plan goes back to the cluster that the hosts have.
        """
        known_tokens = [self._old_plan.token, *(node.inventory.token for node in self._survey.nodes.values())]
        tokens = {summary.digest(token): token for token in known_tokens}
        wanted = history.entries()
        # Generation 0 creates the cluster. Any later one that changes CLUSTER is a restore.
        restores = [
            number for number, generation in enumerate(history.generations) if number and CLUSTER in generation.changes
        ]

        # The entry CLUSTER is the digest of the token. Undo restores, the newest first, until the token is known.
        while wanted[CLUSTER] not in tokens:
            members = {(name, member.host) for name, member in entries.to_members(wanted).items()}
            has_read_all_members = members <= self._survey.nodes.keys()
            if not restores or not has_read_all_members:
                addresses = ", ".join(sorted(address for _, address in members))
                raise InstallError(
                    f"no present member was found; repeat this command when ssh reaches {addresses}", exit_code=3
                )

            number = restores.pop()
            before = history.up_to(number).entries()
            names = [name for name in history.generations[number].changes if entries.kind_of(name) in _RESTORED]
            wanted = with_changes(wanted, {name: before.get(name) for name in names})
        return wanted, tokens[wanted[CLUSTER]]

    def _changes_to_keep(self, history: History, wanted: Entries) -> dict[str, str | None]:
        """The directory's unapplied changes of entries that no other copy has changed.

        A restore, the step of an upgrade and the drop of a CA cannot be undone, so they must be repeated.
        """
        if not self._old_history:  # a rebuilt directory, whose only change is its new CA
            return dict(entries.from_authorities([self._signer]))

        base = entries.common_base(self._old_history, history)
        kinds = ["CA", entries.SIGNER]
        if self._old_entries[CLUSTER] == wanted[CLUSTER]:  # no restore lies between the two
            kinds += ["port", "member", "setting", "certificate"]

        kept_changes = {}
        for name, value in changes_between(base, self._old_entries).items():
            kind = entries.kind_of(name)
            drops_ca = kind == "CA" and value is None
            is_changed_elsewhere = wanted.get(name) != base.get(name)
            if kind in kinds and not drops_ca and not is_changed_elsewhere:
                kept_changes[name] = value
        return kept_changes

    def _complete_members(self, plan: Plan, view: ClusterView | None) -> None:
        """Give `plan` the members of `view`, and read from their hosts those that no history describes."""
        if view is not None:
            hosts = _hosts_of(view)
            plan.members = {name: member for name, member in plan.members.items() if hosts.get(name) == member.host}
            for member in view.members:
                if member.name not in plan.members:
                    plan.members[member.name] = Member(hosts[member.name], "join")
                    if member.voter or member.reachable:  # otherwise it has been added, and not yet installed
                        plan.members[member.name].data_id = _UNKNOWN_DATA_ID

        voting = {member.name for member in view.members if member.voter and member.reachable} if view else set()
        for name, node in self._installed_members(plan).items():
            if plan.members[name].data_id == _UNKNOWN_DATA_ID:
                _add_installed_member(plan, name, node.inventory)
            elif name in voting and node.inventory.data_id:  # two copies may have added it, each with another id
                plan.members[name].data_id = node.inventory.data_id

    def _replace_plan(self, plan: Plan, view: ClusterView | None) -> None:
        directory = self._directory
        for name, member in directory.plan.members.items():
            if name not in plan.members or plan.members[name].host != member.host:
                directory.retire(name, member)
        directory.plan = plan

        # Members from another copy count as installed, so that none of them is started a second time without data.
        learners = {member.name for member in view.members if not member.voter} if view else set()
        voter_data_ids = {member.data_id for name, member in plan.members.items() if name not in learners}
        old_data_ids = {member.data_id for member in self._old_plan.members.values()}
        directory.state.installed = self._old_installed | (voter_data_ids - old_data_ids)

    def _installed_members(self, plan: Plan) -> dict[str, _Node]:
        nodes = (self._survey.nodes.get((name, member.host)) for name, member in plan.members.items())
        return {node.name: node for node in nodes if node and node.inventory.is_member(plan.token)}

    # -- files that the history only names

    def _previous_software(self, digest: str | None) -> Software | None:
        own = self._directory.previous_software
        if digest is None:
            return None
        if own is not None and own.digest == digest:
            return own

        for node in self._survey.own_nodes():
            if stored := node.host.call("previous_software", node.name, digest):
                return msgspec.json.decode(stored, type=Software)
        if self._directory.state.upgrade == "none":
            return None
        raise InstallError(
            "an upgrade is not finalized, and no host that ssh reaches has the previous software", exit_code=3
        )

    def _update_certificate(self, name: str, wanted: Entries) -> None:
        """Keep or fetch the certificate that the plan names. A new one would make all other copies outdated."""
        directory = self._directory

        def is_wanted(pem: str) -> bool:
            chain = read_certificates(pem)
            if not chain or chain[0].issuer != self._signer.subject:
                return False
            its_entries = entries.from_certificates({name: chain[0]})
            return all(entry in wanted.items() for entry in its_entries.items())

        own = directory.certificates().get(name)
        if own is not None and is_wanted(own.pem) and directory.has_key_pair(f"node-{name}"):
            return

        node = self._installed_members(directory.plan).get(name)
        if node is not None and is_wanted(node.inventory.certificate):
            directory.store_certificate(name, node.inventory.certificate, node.host.call("private_key", name))
        else:
            directory.issue_certificate(name)

    def _report_changes(self) -> None:
        directory = self._directory
        history = self._survey.recorded()
        new = directory.entries()
        if new[CLUSTER] != history.entries()[CLUSTER]:
            self._report("warning: another copy has begun a restore that no host has installed; this copy cancels it")
        if not self._old_history:
            return

        base = entries.common_base(self._old_history, history)
        unapplied = changes_between(base, self._old_entries)
        unapplied.pop(entries.SOFTWARE, None)  # it follows the installed kv
        discarded = {name: value for name, value in unapplied.items() if new.get(name) != value}

        if lines := entries.describe(self._old_entries, new):
            self._report(f"changed in {directory.path}:{lines}")
        if lines := entries.describe(new, with_changes(new, discarded)):
            self._report(f"warning: these unapplied changes were discarded; repeat those that you still want:{lines}")
