"""`kv cluster apply`: makes the hosts match the operator's directory.

1. Compare. The directory must contain the history of every host (`installer.history`). Each host gets its bundle, runs
   the installer's guards, and lists its differences. A dry run ends here.
2. Prepare all hosts, store the history on them, and install their certificates. No node stops.
3. Uninstall former members. In a restore, stop all nodes of the cluster that it replaces.
4. Activate one host at a time: first those that do not serve, the leader last. Before a node stops, the others must be
   a ready majority. A host whose node does not come back rolls back, and the run ends.
5. After an upgrade, once all nodes are healthy, repeat these steps without the hold on the feature level.

Each run starts from what the hosts have, so it can follow an interrupted one.
"""

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations
from typing import NamedTuple

import msgspec

from kvcluster import limits
from kvcluster.production import entries, upgrade
from kvcluster.production.directory import HOLD_SETTING, Directory
from kvcluster.production.installer import InstallError, guards
from kvcluster.production.installer.history import History
from kvcluster.production.installer.installation import Changes
from kvcluster.production.installer.node import NOT_RUNNING, Inventory
from kvcluster.production.installer.probe import Health
from kvcluster.production.installer.system import Report
from kvcluster.production.ssh import Host, Hosts, Unreachable
from kvcluster.production.state import FormerMember
from kvcluster.production.wheel import Software
from kvcluster.readiness_timeout import ReadinessTimeout
from kvstore.model.auth import ROOT
from kvstore.model.member_health import UNREACHABLE, unhealthy_members
from kvstore.tls.authority import read_certificates


class Options(NamedTuple):
    """The flags of `kv cluster apply`. `confirm` puts a question to the operator; it is None without a terminal."""

    dry_run: bool = False
    force: bool = False
    replace_data: bool = False
    request: upgrade.Request | None = None
    confirm: Callable[[str], bool] | None = None


def apply(directory: Directory, hosts: Hosts, options: Options, report: Report) -> None:
    """Make the hosts match `directory`. Raises InstallError, PlanError, CertError, OSError."""
    directory.check()
    directory.issue_certificates()  # without that of root, the guards would take the cluster for unreachable
    _Run(directory, options, report).run(hosts)


def _is_serving(host: Host, name: str) -> bool:
    unready_reason = host.call("not_ready", name)
    return unready_reason is None


class _Run:
    """One run of `kv cluster apply`."""

    def __init__(self, directory: Directory, options: Options, report: Report) -> None:
        self._directory = directory
        self._options = options
        self._report = report
        self._members = directory.plan.members
        self._state = directory.state
        self._hosts: dict[str, Host] = {}
        """The sessions of the members that can be reached, by name."""
        self._inventories: dict[str, Inventory] = {}
        """What these hosts had at the beginning."""
        self._former: dict[FormerMember, Host] = {}
        """The former members that are still installed."""
        self._left_behind: list[FormerMember] = []
        """The former members that may still be installed, because their hosts have failed."""
        self._histories: dict[str, History] = {}
        """What the hosts of present and former members have recorded about this cluster, by NAME=HOST."""

    def run(self, hosts: Hosts) -> None:
        self._connect(hosts)
        self._check_installers()
        self._check_history()
        # A restore needs every host from the start. Other changes are first applied to those that can be reached.
        has_pending_restore = self._restores() and self._state.restore is not None
        if not self._hosts or has_pending_restore:
            self._require_all_hosts()
        self._check_expiry()
        self._check_data()
        if not self._options.force:
            self._check_members()
            self._check_certificates()

        self._choose_software()
        changed = self._compare()
        if self._options.dry_run:
            if self._finalizes():
                self._report("then finalize the upgrade: restart each node without its hold, if it has one")
            self._require_all_hosts()
            return

        self._confirm_replacement()
        self._directory.write()
        self._install(changed)
        self._require_all_hosts()
        self._wait_for("not every member is a ready voter", self._health_problems)
        if self._finalizes():
            self._finalize()

        # The next run tries again to uninstall those that were left behind, until --force gives them up.
        self._state.former_members = [] if self._options.force else self._left_behind
        self._directory.write()
        self._record()
        self._check_expiry()
        self._report_upgrade()
        if not self._options.force:
            self._require_answer()
            self._require_former_hosts()
        self._report(f"all hosts match {self._directory.path}; ready: {', '.join(self._members)}")

    # -- what the hosts have

    def _connect(self, hosts: Hosts) -> None:
        """Open sessions on the hosts of present and former members, lock them, and read what they have."""
        current = {(name, member.host) for name, member in self._members.items()}
        former_members = [member for member in self._state.former_members if (member.name, member.host) not in current]
        current_addresses = {address for _, address in current}
        former_addresses = {member.host for member in former_members}
        sessions, machines = self._open_sessions(hosts, current_addresses, former_addresses)

        self._hosts = {name: sessions[member.host] for name, member in self._members.items() if member.host in sessions}
        for name, other in combinations(self._hosts, 2):
            if self._hosts[name] is self._hosts[other]:
                raise InstallError(f"{name} and {other} are on the same machine", exit_code=2)

        for former in former_members:
            if (host := sessions.get(former.host)) is None:
                self._leave_behind(former)
            elif host is not self._hosts.get(former.name):  # otherwise it is the present member, at another address
                self._former[former] = host

        if not self._options.dry_run:
            for host in machines:
                with self._tolerating_former_host(host):
                    host.call("lock")
        self._read_inventories()

    def _read_inventories(self) -> None:
        """Note which planned data directories exist, and forget the former members that are gone."""
        self._inventories = {name: self._read_inventory(name, host) for name, host in self._hosts.items()}
        self._state.installed |= {self._members[name].data_id for name in self._hosts if self._had_data(name)}
        for former, host in self._each_former():
            with self._tolerating_former_host(host):
                if not self._is_still_installed(former, self._read_inventory(former.name, host)):
                    del self._former[former]

    def _read_inventory(self, name: str, host: Host) -> Inventory:
        """What `host` has of the node `name`. Also keeps its history, if that is of this cluster."""
        inventory = host.inventory(name)
        if (history := inventory.history).is_related(self._directory.history):
            self._histories[f"{name}={host.address}"] = history
        return inventory

    def _open_sessions(self, hosts: Hosts, current: set[str], former: set[str]) -> tuple[dict[str, Host], list[Host]]:
        """Connect to the addresses of current and former members. The addresses of one machine share a session.

        Returns the sessions by address, and each session once, in the order in which every run locks the machines.
        """
        sessions: dict[str, Host] = {}
        machines: dict[str, Host] = {}
        # Members first, so that a machine with both kinds of address keeps the session without a timeout.
        for address in (*sorted(current), *sorted(former - current)):
            timeout_s = None if address in current else limits.FORMER_HOST_RESPONSE_S_MAX
            try:
                host = hosts.connect(address, timeout_s)
                sessions[address] = machines.setdefault(host.call("machine_id"), host)
            except InstallError as error:
                is_tolerated = address not in current or isinstance(error, Unreachable)
                if not is_tolerated:
                    raise
                self._report(str(error))
        return sessions, [machines[machine_id] for machine_id in sorted(machines)]

    def _each_former(self) -> Iterator[tuple[FormerMember, Host]]:
        """The former members that are still installed. Those that are dropped during the iteration are skipped."""
        return ((former, self._former[former]) for former in list(self._former) if former in self._former)

    @contextmanager
    def _tolerating_former_host(self, host: Host) -> Iterator[None]:
        """If `host` fails and has no current member, go on without it: it is often replaced because it is broken."""
        try:
            yield
        except InstallError as error:
            if host in self._hosts.values():
                raise
            self._report(str(error))
            for former, its_host in self._each_former():
                if its_host is host:
                    del self._former[former]
                    self._leave_behind(former)

    def _leave_behind(self, former: FormerMember) -> None:
        self._left_behind.append(former)
        self._report(f"{former.host}: the former member {former.name} may still be installed; wipe that host")

    def _is_still_installed(self, former: FormerMember, inventory: Inventory) -> bool:
        if not inventory.settings:
            return False
        if not inventory.data_id:
            return True

        # After a restore or a replacement that was never applied, the host has earlier data than `former` names.
        earlier_ids = self._state.installed - {member.data_id for member in self._members.values()}
        return inventory.data_id == former.data_id or inventory.data_id in earlier_ids

    def _require_all_hosts(self) -> None:
        if missing := [name for name in self._members if name not in self._hosts]:
            raise InstallError(
                f"ssh cannot reach the host of {', '.join(missing)}. Repeat this command when it can; for a lost host "
                "see docs/runbooks/lost-disk.md",
                exit_code=3,
            )

    def _had_data(self, name: str) -> bool:
        """Whether the member's host had the planned data directory when this run began."""
        return self._inventories[name].data_id == self._members[name].data_id

    def _is_new(self, name: str) -> bool:
        """Whether the member's planned data directory has never been seen on a host."""
        return self._members[name].data_id not in self._state.installed

    def _restores(self) -> bool:
        """Whether any member has yet to be restored from a backup."""
        return any(member.origin == "restore" and self._is_new(name) for name, member in self._members.items())

    def _has_trusted_certificate(self, name: str) -> bool:
        trusted = {authority.subject for authority in self._directory.authorities()}
        return all(
            certificate.issuer in trusted for certificate in read_certificates(self._inventories[name].certificate)
        )

    # -- guards that need more than one host

    def _recorded(self) -> History:
        """The merged histories of the hosts."""
        return History(generation for history in self._histories.values() for generation in history.generations)

    def _check_installers(self) -> None:
        for name, inventory in self._inventories.items():
            if inventory.from_old_installer:
                raise guards.old_installer_error(name)

    def _check_history(self) -> None:
        """Refuse an outdated copy, also with --force: updating it is always possible, and loses nothing."""
        own = self._directory.history
        recorded = self._recorded()
        if ahead := [node for node, history in self._histories.items() if not own.contains(history)]:
            changes = entries.describe(entries.common_base(own, recorded), recorded.entries())
            generations = f"it is based on generation {len(own & recorded)}, and the hosts have {len(recorded)}"
            raise self._outdated(generations + changes, ahead)

    def _outdated(self, difference: str, nodes: Sequence[str] = ()) -> InstallError:
        """The error for an outdated directory. It suggests adopting `nodes`; by default, those with their data."""
        path = self._directory.path
        nodes = nodes or [f"{name}={host.address}" for name, host in self._hosts.items() if self._had_data(name)]
        command = self._directory.adopt_command(*nodes)
        return InstallError(f"{path} is out of date: {difference}\nNothing was changed. Update it with: {command}")

    def _check_expiry(self) -> None:
        certificates = self._directory.client_certificates() | self._directory.certificates()
        for owner in (*self._members, ROOT):
            if owner in certificates:
                guards.check_not_expired(owner, certificates[owner].expires.timestamp())

    def _check_data(self) -> None:
        """Refuse members whose data is lost or unexpected, and a restore elsewhere that stops a healthy cluster."""
        for name, inventory in self._inventories.items():
            if self._is_new(name) or self._had_data(name):
                continue
            if inventory.data_id:
                raise InstallError(
                    f"{name} has other data than the plan says. If another copy of the directory has begun a restore "
                    "or a replacement, finish it there, or repeat it here. Otherwise: kv cluster adopt HOST"
                )
            raise InstallError(guards.lost_data_message(name))

        restores_on_new_hosts = self._restores() and all(
            inventory.data_id is None for inventory in self._inventories.values()
        )
        if restores_on_new_hosts and not self._options.replace_data and (serving := self._serving_former_members()):
            raise InstallError(
                f"this restore is on new hosts, and would shut down the healthy cluster of {', '.join(serving)}. If "
                "that is intended, add --replace-data. To rehearse a restore, see docs/operations/backups.md"
            )

    def _serving_former_members(self) -> list[str]:
        serving = []
        for former, host in self._each_former():
            with self._tolerating_former_host(host):
                if _is_serving(host, former.name):
                    serving.append(former.name)
        return serving

    def _confirm_replacement(self) -> None:
        """Replace the data of a healthy cluster only with --replace-data, or if the operator agrees."""
        if self._options.replace_data or not self._restores():
            return

        serving = [name for name, host in self._hosts.items() if self._is_new(name) and _is_serving(host, name)]
        serving += self._serving_former_members()
        if not serving:
            return

        healthy = f"the cluster of {self._directory.path} ({', '.join(serving)}) is healthy"
        unchanged = "nothing was changed. To cancel the restore, see docs/runbooks/restore.md"
        if self._options.confirm is None:
            raise InstallError(f"{healthy}. To replace its data with the backup, add --replace-data; {unchanged}")
        if not self._options.confirm(f"{healthy}. Replace its data with the backup?"):
            raise InstallError(unchanged)

    def _check_members(self) -> None:
        """Refuse a plan with other members than the running cluster, which learns of a change before the hosts do."""
        if self._restores():
            return
        view = self._directory.view()
        if view is None or view.leader is None:
            return
        if (names := {member.name for member in view.members}) != self._members.keys():
            raise self._outdated(f"the cluster has the members {', '.join(sorted(names))}")

    def _check_certificates(self) -> None:
        """While certificates are replaced, each node must accept the old and the new ones of all others."""
        signer = self._directory.authorities()[0].subject
        recorded_cas = {authority.subject for authority in entries.to_authorities(self._recorded().entries())}
        for name in filter(self._had_data, self._hosts):
            inventory = self._inventories[name]
            issuers = {certificate.issuer for certificate in read_certificates(inventory.certificate)}
            if recorded_cas and not issuers <= recorded_cas:
                continue  # it was down while its CA was dropped, so the others refuse it already

            its_cas = read_certificates(inventory.ca) if inventory.ca else None
            trusts_new = its_cas is None or any(authority.subject == signer for authority in its_cas)
            if not trusts_new or not self._has_trusted_certificate(name):
                raise InstallError(
                    f"{name} and the nodes with new certificates would refuse each other. Apply each step of replacing "
                    "the CA (docs/operations/tls.md) before the next. 'kv cluster adopt HOST' makes them trust both CAs"
                )
            # If this run moves the node to another CA, a host that cannot be reached may not trust that one yet.
            if any(issuer != signer for issuer in issuers):
                self._require_all_hosts()

    def _may_replace_data(self, name: str) -> bool:
        """Whether the directory calls for new data on this host, and the present data is from the same cluster."""
        origin = self._members[name].origin
        inventory = self._inventories[name]
        if inventory.certificate:
            is_same_cluster = self._has_trusted_certificate(name)
        else:  # the member was uninstalled, or the node was set up without a bundle
            is_same_cluster = inventory.data_id in self._state.installed

        is_founder = origin == "first"
        if is_founder or not self._is_new(name) or not is_same_cluster:
            return False
        # A restore replaces the data of any node; a member that joins, only that of a node that does not serve.
        return origin == "restore" or not _is_serving(self._hosts[name], name)

    # -- the comparison

    def _choose_software(self) -> None:
        """Gather what the hosts show of an upgrade, and let `upgrade.decide` choose the next state."""
        directory = self._directory
        request = self._options.request
        upgraded = [name for name in self._hosts if self._had_data(name)]
        if request == "hold" and self._restores():  # a restored cluster would otherwise begin at the newest level
            upgraded = [name for name, inventory in self._inventories.items() if inventory.settings]

        others = self._other_software(upgraded)
        holds = {name: upgrade.hold_of(inventory.settings) for name, inventory in self._inventories.items()}
        observed = upgrade.Observed(
            recorded=entries.to_upgrade(self._recorded().entries()),
            other_software=others,
            holds={name: hold for name, hold in holds.items() if hold},
            level=directory.feature_level(),
        )
        if not self._restores():  # a restore stops all old nodes before it starts a new one
            upgrade.require_previous_release(observed)
        upgrade.decide(directory, request, observed)
        upgrade.check_planned_holds(directory)

    def _other_software(self, names: list[str]) -> list[Software]:
        """The releases on the hosts of `names`, except that of this kv. One that the directory lacks is downloaded."""
        previous = self._directory.previous_software
        own = self._directory.own_software
        member_by_digest = {self._inventories[name].wheel_digest: name for name in names}

        others = []
        for digest, name in member_by_digest.items():
            if not digest or digest == own.digest:
                continue
            if previous and digest == previous.digest:
                others.append(previous)
            else:
                others.append(self._software_of(name))
        return others

    def _software_of(self, name: str) -> Software:
        files = msgspec.convert(self._hosts[name].call("export_software", name), dict[str, bytes])
        try:
            return Software.from_files(files)
        except ValueError as error:
            raise InstallError(
                f"the software of {name} cannot be read: {error}. Delete a damaged /opt/kvstore on its host, and "
                "repeat this command"
            ) from None

    def _compare(self) -> list[str]:
        """Send each host its bundle, and report the differences. Returns the members that have some."""
        changed = []
        for name, host in self._hosts.items():
            replace_data = self._options.replace_data or self._may_replace_data(name)
            leaving = [former.name for former in self._former if self._former[former] is host]
            with tempfile.TemporaryFile(dir=self._directory.path) as file:
                self._directory.write_bundle(file, name)
                bundle_bytes = file.tell()
                arguments = (bundle_bytes, replace_data, self._options.force, leaving)
                changes = Changes(*host.call("load", *arguments, upload=file))
            self._report_differences(name, changes.lines)
            if changes.lines:
                changed.append(name)

        for former in self._former:
            self._report_differences(former.name, [f"uninstall this former member from {former.host}"])
        return changed

    def _report_differences(self, name: str, lines: list[str]) -> None:
        self._report("\n    ".join([f"{name} differs:", *lines]) if lines else f"{name} is up to date")

    # -- the changes

    def _record(self) -> None:
        """Store the directory's history on the hosts of present and former members."""
        for name, host in self._hosts.items():
            host.record(name, self._directory.history, self._directory.previous_software)
        for former, host in self._each_former():
            with self._tolerating_former_host(host):
                host.record(former.name, self._directory.history)

    def _install(self, names: list[str]) -> None:
        """Steps 2 to 4 of the module's docstring, for the members in `names`."""
        for name in names:
            self._hosts[name].call("prepare")
        self._record()
        for name in names:
            self._hosts[name].call("install_certificates")

        for former, host in self._each_former():
            self._report(f"{host.address}: uninstall {former.name}; its data stays in /var/lib/kvstore/{former.name}")
            with self._tolerating_former_host(host):
                has_current_member = host in self._hosts.values()
                host.call("uninstall", former.name, has_current_member)
        self._former.clear()

        # These nodes all stop first, so that a replaced cluster acknowledges no write after the new one has begun.
        for name in names:
            if self._is_new(name) and self._inventories[name].data_id is not None:
                self._report(f"{self._hosts[name].address}: stop the node whose data is replaced")
                self._hosts[name].call("stop", name)

        waiting = list(names)
        while waiting:
            name = self._next_of(waiting)
            waiting.remove(name)
            self._report(f"[{len(names) - len(waiting)}/{len(names)}] {name}")
            self._activate(name)

    def _next_of(self, names: list[str]) -> str:
        """The member to activate next: a stopped one, else one that is not ready, else a follower, else the leader."""
        unready_reasons = {name: self._hosts[name].call("not_ready", name) for name in names}
        if stopped := [name for name in names if unready_reasons[name] == NOT_RUNNING]:
            return stopped[0]
        if unready := [name for name in names if unready_reasons[name] is not None]:
            return unready[0]
        if len(names) == 1:
            return names[0]

        view = self._directory.view()  # fetched each time, because the leader may change
        followers = [name for name in names if view is None or name != view.leader]
        return followers[0]

    def _activate(self, name: str) -> None:
        host = self._hosts[name]
        is_guarded = Changes(*host.call("changes")).stops_node and not self._options.force
        answered_before = is_guarded and self._directory.view(name) is not None
        if is_guarded:
            guards.check_majority(name, len(self._members), self._voters)
        self._check_expiry()

        host.call("activate")
        # A node can be ready on its host, and yet closed to clients by its address or its TLS settings.
        if answered_before and self._directory.view(name, wait_s=limits.MAJORITY_WAIT_S) is None:
            rollback_report = host.call("roll_back")
            raise InstallError(
                f"{name} no longer answers this machine; if that is intended, add --force.\n{rollback_report}"
            )

        self._state.installed.add(self._members[name].data_id)
        self._directory.save_state()

    def _voters(self) -> dict[str, Health]:
        """The health of each voter, according to its host and to the cluster."""
        not_ready: dict[str, str | None] = dict.fromkeys(self._members, UNREACHABLE)
        unhealthy = {}
        if (view := self._directory.view()) is not None:
            voters = [member for member in view.members if member.voter]
            not_ready = {member.name: member.not_ready if member.reachable else UNREACHABLE for member in voters}
            unhealthy = unhealthy_members(view)

        # What a voter's own host says overrides the cluster's view.
        not_ready |= {name: host.call("not_ready", name) for name, host in self._hosts.items() if name in not_ready}
        return {name: Health(why is None, why or unhealthy.get(name)) for name, why in not_ready.items()}

    # -- the end

    def _health_problems(self) -> list[str]:
        problems = [f"{name}: {why}" for name, host in self._hosts.items() if (why := host.call("not_ready", name))]
        if not problems and (view := self._directory.view()) is not None:
            problems = [f"{member.name} is still a learner" for member in view.members if not member.voter]
        return problems

    def _wait_for(self, failure: str, problems: Callable[[], list[str]]) -> None:
        timeout = ReadinessTimeout(limits.NODE_UNREADY_S_MAX)
        while remaining := problems():
            if timeout.has_expired(remaining):
                raise InstallError(f"{failure}: {'; '.join(remaining)}")
            time.sleep(limits.POLL_S)

    def _finalizes(self) -> bool:
        return self._state.upgrade == "running" or self._options.request == "finalize"

    def _finalize(self) -> None:
        """End the upgrade. If that removes a hold on the feature level, install the settings without it."""
        directory = self._directory
        holds_before = [directory.node_settings(name).get(HOLD_SETTING) for name in self._members]
        if self._options.request == "finalize":
            # Reset the setting for the whole cluster (the name ""), and for each member.
            directory.plan.change_settings([f"{name}:{HOLD_SETTING}=" for name in ("", *self._members)])
        elif any(holds_before):
            self._check_no_alarms()

        self._state.upgrade = "none"
        holds_after = [directory.node_settings(name).get(HOLD_SETTING) for name in self._members]
        if holds_after == holds_before:
            return

        self._report("all nodes are ready; finalize the upgrade")
        directory.write()
        self._install(self._compare())
        self._wait_for("not every member is a ready voter", self._health_problems)

    def _check_no_alarms(self) -> None:
        view = self._directory.view()
        if view is None or view.alarms:
            why = "no node answers this machine" if view is None else "the cluster has alarms"
            raise InstallError(
                f"the feature level stays held, because {why}. Check 'kv doctor', then: kv cluster apply --finalize, "
                "or --rollback"
            )

    def _require_answer(self) -> None:
        """Without the cluster's own view, the checks of its members and of their health were incomplete."""
        if self._directory.view(wait_s=limits.MAJORITY_WAIT_S) is None:
            raise InstallError(
                f"the hosts match {self._directory.path}, but no node answers this machine at port "
                f"{self._directory.plan.ports['http']}, so the cluster could not be checked. That port must be open "
                "to this machine, and the nodes must accept root's certificate; 'kv status' shows the cause",
                exit_code=3,
            )

    def _require_former_hosts(self) -> None:
        if self._left_behind:
            addresses = ", ".join(dict.fromkeys(former.host for former in self._left_behind))
            raise InstallError(
                f"the members are ready, but the data and the key of a former member may remain on {addresses}. Repeat "
                "this command when that host is back. If it is wiped or gone for good, add --force",
                exit_code=3,
            )

    def _report_upgrade(self) -> None:
        directory = self._directory
        if self._state.upgrade == "held":
            self._report_hold()
        elif self._state.upgrade == "rolled_back":
            self._report(f"the hosts stay at {directory.software} until: kv cluster apply --upgrade")
        elif self._options.request == "hold":
            self._report("warning: there is no unfinished upgrade, so --hold has no effect")

    def _report_hold(self) -> None:
        level = self._directory.feature_level()
        previous = self._directory.previous_software
        if level is not None and previous is not None and level > previous.feature_level:
            self._report(f"warning: the feature level is {level} already. Remove the hold: kv cluster apply --finalize")
        else:
            self._report("the upgrade is on hold. End it with: kv cluster apply --finalize, or --rollback")
