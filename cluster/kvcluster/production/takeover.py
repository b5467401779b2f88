"""0.11 and 0.12 record no history. This module derives one from the files of the nodes that they have installed, before
the first upgrade or after a rollback.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvcluster.production import entries
from kvcluster.production.installer.history import Entries, Generation, History, changes_between
from kvcluster.production.installer.installation import setting_text
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR, Inventory
from kvcluster.production.installer.probe import member_hosts, split_address
from kvcluster.production.plan import AUDIT_LOG_OFF, LISTEN_SETTINGS, RESERVED_SETTINGS, Member, Origin, Plan
from kvstore.tls.authority import Certificate, read_certificates

UNKNOWN_DATA_ID: Final = "unknown"
"""Marks a member whose host could not be read."""


def history_of(found: Mapping[str, Inventory]) -> History:
    """A history whose only generation describes these installed members, and names the others."""
    certificates = {name: chain[0] for name, node in found.items() if (chain := read_certificates(node.certificate))}
    plan = entries.from_plan(_plan_of(found)) | entries.from_certificates(certificates)
    if authorities := _authorities(found, {certificate.issuer for certificate in certificates.values()}):
        plan |= entries.from_authorities(authorities)
    return History.starting_with(plan, max(node.written_s for node in found.values()))


def later_changes(history: History, found: Mapping[str, Inventory]) -> str:
    """Describes what another copy has changed on these hosts, judging by the dates of their bundles and certificates.
    Empty if the directory with this `history` was current when its history began.
    """
    initial = history.up_to(1)
    installed = history_of(found)
    old = initial.entries()
    new = installed.entries()

    # 0.11 did not record the date of a bundle. The entries of certificates sort by expiry.
    old_certificates = entries.of_kind(old, "certificate")
    new_certificates = entries.of_kind(new, "certificate")
    is_renewed = any(entry > old_certificates.get(name, entry) for name, entry in new_certificates.items())
    if not is_renewed and installed.generations[0].time_s <= initial.generations[0].time_s:
        return ""

    compared = {name for name in old | new if entries.kind_of(name) in ("setting", "CA")}
    compared |= {f"certificate {name}" for name in found}
    return entries.describe(
        {name: value for name, value in old.items() if name in compared},
        {name: value for name, value in new.items() if name in compared},
    )


def unrecorded_changes(history: History, found: Mapping[str, Inventory]) -> History:
    """A generation for each member that an old version has changed after `history` began, dated like its bundle.

    It leaves out the entries that `history` has changed since then: as in a merge, the later change wins.
    """
    planned = history.entries()
    plan = entries.to_plan(planned, token="")
    installed = {
        name: found[name]
        for name, member in plan.members.items()
        if name in found and found[name].settings and found[name].data_id == member.data_id
    }

    generations = []
    for name, node in installed.items():
        if node.written_s <= history.generations[0].time_s:
            continue

        changed_later = history.changed_since(node.written_s)
        changes: dict[str, str | None] = dict(_unknown_certificate(history, name, node))
        # After a newer installer, any other difference is a recorded change that has yet to reach this host.
        if node.from_old_installer:
            changes |= _changed_settings(plan, name, installed, changed_later)
            changes |= dict.fromkeys(_distrusted_authorities(planned, node))  # None removes an entry
        changes = {key: new for key, new in changes.items() if key not in changed_later and new != planned.get(key)}
        if changes:
            generations.append(Generation(node.written_s, changes))
    return History(generations)


def _unknown_certificate(history: History, name: str, node: Inventory) -> Entries:
    """The entries for a member's certificate and its CA, if no generation has that certificate."""
    chain = read_certificates(node.certificate)
    if not chain:
        return {}
    unknown = entries.from_certificates({name: chain[0]})
    if all(value in history.values_of(entry) for entry, value in unknown.items()):
        return {}

    issuers = [authority for authority in read_certificates(node.ca) if authority.subject == chain[0].issuer]
    if issuers and entries.authority_name(issuers[0]) not in entries.dropped_authorities(history):
        unknown |= entries.from_authorities(issuers)
    return unknown


def _distrusted_authorities(planned: Entries, node: Inventory) -> list[str]:
    trusted = read_certificates(node.ca)
    if not trusted:
        return []  # the file is damaged
    return [
        entries.authority_name(authority) for authority in entries.to_authorities(planned) if authority not in trusted
    ]


def _changed_settings(
    plan: Plan, name: str, installed: Mapping[str, Inventory], changed_later: set[str]
) -> dict[str, str | None]:
    """The changes of entries with which `plan` would have the installed settings of the member `name`."""
    defaults = Plan(plan.ports, {other: Member(member.host, member.origin) for other, member in plan.members.items()})
    actual = {
        other: _chosen_settings(node.settings, defaults.node_settings(other)) for other, node in installed.items()
    }
    planned = _chosen_settings(plan.node_settings(name), defaults.node_settings(name))

    changes: dict[str, str | None] = {}
    for setting, value in changes_between(planned, actual[name]).items():
        shared = f"setting {setting}"
        own = f"setting {name}:{setting}"
        if shared in changed_later or own in changed_later:
            continue
        # A single member cannot opt out of a shared setting, so a removal applies to all.
        if value is None or all(actual.get(other, {}).get(setting) == value for other in plan.members):
            changes |= {shared: value, own: None}
        else:
            changes[own] = value
    return changes


def add_member(plan: Plan, name: str, found: Inventory) -> None:
    """Put an installed member into `plan`, with the settings in which it differs from the plan."""
    assert found.data_id
    # Not "first": on a host that has lost its data, such a bundle would start an empty cluster.
    origin: Origin = "join" if "join" in found.settings else "restore"
    host, _ = split_address(found.settings["advertise"])
    member = Member(host, origin, found.data_id)
    plan.members[name] = member
    member.settings = _chosen_settings(found.settings, plan.node_settings(name))


def _plan_of(found: Mapping[str, Inventory]) -> Plan:
    newest = max(found.values(), key=lambda node: node.written_s)
    ports = {}
    for protocol, setting in LISTEN_SETTINGS.items():
        ports_in_use = {str(node.settings.get(setting, "")).rpartition(":")[2] for node in found.values()}
        if len(ports_in_use) == 1 and setting in newest.settings:
            ports[protocol] = split_address(newest.settings[setting])[1]

    members = {name: Member(host, "join", UNKNOWN_DATA_ID) for name, host in member_hosts(newest.settings).items()}
    plan = Plan(ports, members, token=newest.token)
    for name, node in found.items():
        add_member(plan, name, node)

    # A setting that all nodes have in common moves from the members to the plan.
    common_settings = set.intersection(*(set(members[name].settings.items()) for name in found))
    plan.settings = dict(sorted(common_settings))
    for member in members.values():
        member.settings = {key: value for key, value in member.settings.items() if key not in plan.settings}
    return plan


def _chosen_settings(installed: dict[str, Any], defaults: dict[str, Any]) -> dict[str, str]:
    """The settings that the operator has chosen: those of `installed` that differ from `defaults`."""
    # A node whose audit log is off has no such setting, so on both sides a missing one counts as "off".
    defaults = {"backup_dir": DEFAULT_BACKUP_DIR, "audit_log": AUDIT_LOG_OFF} | defaults
    return {
        name: setting_text(value)
        for name, value in ({"audit_log": AUDIT_LOG_OFF} | installed).items()
        if name not in RESERVED_SETTINGS and value != defaults.get(name)
    }


def _authorities(found: Mapping[str, Inventory], issuers: set[str]) -> list[Certificate]:
    """The CAs that all nodes trust, or that are in use. Any other may have been dropped while a host was down."""
    newest_first = sorted(found.values(), key=lambda node: -node.written_s)
    cas_by_node = [read_certificates(node.ca) for node in newest_first]
    return [ca for ca in cas_by_node[0] if ca.subject in issuers or all(ca in node_cas for node_cas in cas_by_node)]
