"""The entries of the plan's history (`installer.history`). None of them holds a key or the cluster's token.

cluster                  a digest of the token
port PROTOCOL            its number
member NAME              its host, origin and data id
setting [MEMBER:]NAME    its value
certificate NAME         the expiry and the fingerprint of a member's certificate
CA FINGERPRINT           a trusted CA, as PEM
signer                   the entry of the CA that issues certificates
software                 the version and the build in the bundles
previous-software        the digest of what the hosts ran before the last upgrade
upgrade, hold            see `state.Upgrade`
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final, cast

from kvcluster.production.installer.history import CLUSTER, Entries, History, changes_between, with_changes
from kvcluster.production.plan import Member, Origin, Plan
from kvcluster.production.state import Upgrade
from kvstore.config import summary
from kvstore.tls.authority import Certificate, read_certificates

SIGNER: Final = "signer"
SOFTWARE: Final = "software"
PREVIOUS_SOFTWARE: Final = "previous-software"


def kind_of(name: str) -> str:
    """The first word of an entry's name."""
    return name.partition(" ")[0]


def of_kind(entries: Entries, kind: str) -> dict[str, str]:
    """The entries of one kind, by the rest of their names."""
    return {name.partition(" ")[2]: value for name, value in entries.items() if kind_of(name) == kind}


def from_plan(plan: Plan) -> Entries:
    """The entries for the cluster, its ports, its members and their settings."""
    entries = {CLUSTER: summary.digest(plan.token)}
    entries |= {f"port {protocol}": str(port) for protocol, port in plan.ports.items()}
    entries |= {f"setting {setting}": value for setting, value in plan.settings.items()}
    for name, member in plan.members.items():
        entries[f"member {name}"] = f"{member.host} {member.origin} {member.data_id}"
        entries |= {f"setting {name}:{setting}": value for setting, value in member.settings.items()}
    return entries


def to_members(entries: Entries) -> dict[str, Member]:
    """The members, without their settings."""
    members = {}
    for name, value in of_kind(entries, "member").items():
        host, origin, data_id = value.split()
        members[name] = Member(host, cast("Origin", origin), data_id)
    return members


def data_ids(history: History) -> set[str]:
    """The data ids of all present and former members."""
    entries_by_generation = (with_changes({}, generation.changes) for generation in history.generations)
    return {member.data_id for entries in entries_by_generation for member in to_members(entries).values()}


def to_plan(entries: Entries, token: str) -> Plan:
    """The inverse of `from_plan`."""
    ports = {protocol: int(port) for protocol, port in of_kind(entries, "port").items()}
    plan = Plan(ports, to_members(entries), token=token)
    for target, value in of_kind(entries, "setting").items():
        member, _, setting = target.rpartition(":")
        if not member:
            plan.settings[setting] = value
        elif member in plan.members:  # another copy may have removed it
            plan.members[member].settings[setting] = value
    return plan


def from_certificates(certificates: Mapping[str, Certificate]) -> Entries:
    """The entries for the certificates of members. Their values sort by expiry."""
    return {
        f"certificate {name}": f"expires {certificate.expires:%Y-%m-%d %H:%M:%S} ({_fingerprint(certificate)})"
        for name, certificate in certificates.items()
    }


def authority_name(authority: Certificate) -> str:
    """The name of a CA's entry."""
    return f"CA {_fingerprint(authority)}"


def from_authorities(authorities: Sequence[Certificate]) -> Entries:
    """The entries for the trusted CAs, of which the first one issues certificates."""
    trusted = {authority_name(authority): authority.pem for authority in authorities}
    return trusted | {SIGNER: authority_name(authorities[0])}


def to_authorities(entries: Entries) -> list[Certificate]:
    """The inverse of `from_authorities`."""
    authorities = read_certificates("".join(of_kind(entries, "CA").values()))
    return sorted(authorities, key=lambda authority: authority_name(authority) != entries[SIGNER])


def dropped_authorities(history: History) -> set[str]:
    """The entries of the CAs that must never be trusted again."""
    return {name for name in history.removed() if kind_of(name) == "CA"}


def from_upgrade(upgrade: Upgrade) -> Entries:
    """The entries for the state of an upgrade.

    The hold is a separate entry, so that it survives a merge with a plain upgrade from another copy.
    """
    if upgrade == "held":
        return {"upgrade": "running", "hold": "on"}
    return {} if upgrade == "none" else {"upgrade": upgrade}


def to_upgrade(entries: Entries) -> Upgrade:
    """The inverse of `from_upgrade`."""
    upgrade = cast("Upgrade", entries.get("upgrade", "none"))
    return "held" if upgrade == "running" and "hold" in entries else upgrade


def previous_software(history: History) -> str | None:
    """The digest of the software before the last upgrade. 0.13 removed this entry if a copy lacked the file."""
    digests = history.values_of(PREVIOUS_SOFTWARE)
    return digests[-1] if digests else None


def common_base(own: History, other: History) -> Entries:
    """The plan from which the two histories have diverged; the first plan of `own` if they share no generation."""
    return ((own & other) or own.up_to(1)).entries()


def describe(old: Entries, new: Entries) -> str:
    """The differences as indented lines, each after a line break."""
    lines = []
    for name, value in sorted(changes_between(old, new).items()):
        if kind_of(name) == "CA":
            lines.append(f"{name}: {'trusted' if value else 'dropped'}")
        elif name == CLUSTER:
            lines.append("the restore of a backup")
        elif name != PREVIOUS_SOFTWARE:
            lines.append(f"{name}: {old.get(name, '(none)')} -> {value or '(none)'}")
    return "".join(f"\n    {line}" for line in lines)


def _fingerprint(certificate: Certificate) -> str:
    return hashlib.sha256(certificate.pem.encode()).hexdigest()[:16]
