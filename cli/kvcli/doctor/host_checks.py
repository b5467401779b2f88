"""Compares the running nodes with the directory of `kv cluster init`: members, data, settings, certificates, version.

It uses what the nodes report, so it needs no ssh, and also finds a node that was not restarted. It also checks the
directory itself: its generation, and the certificates of clients.
"""

from pathlib import Path
from typing import Final

from kvcli.doctor.node_checks import CERTIFICATE_S_SOON
from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.help.sizes import duration
from kvcli.metrics.metrics_text import Samples
from kvcluster.production.directory import OWN_USERS, Directory
from kvcluster.production.installer import SECRET_FILES
from kvcluster.production.installer.guards import WRITTEN_PATH_SETTINGS
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR
from kvcluster.production.plan import parse_settings
from kvstore.config.summary import summarize
from kvstore.errors import LocalError

_APPLY: Final = "kv cluster apply --dry-run shows the differences, and kv cluster apply removes them"
# The installer and the systemd unit set these.
_NOT_COMPARED: Final = {"data_dir", "log_format", *SECRET_FILES}


def hosts(evidence: Evidence, path: Path) -> Outcome:
    """Whether the nodes run what the directory `path` describes."""
    try:
        directory = Directory.open(path)
        findings = _client_certificates(evidence, directory)
        if not evidence.views:
            return Outcome("no node answers", findings) if findings else Outcome(None, skipped="no node answers")
        if outdated := _outdated(evidence, directory):
            # Any other advice would be based on the old plan.
            return Outcome(f"{path} is out of date", [outdated])
        findings += [*_members(evidence, directory), *_nodes(evidence, directory), *_unfinished(directory)]
    except (LocalError, OSError) as error:
        return Outcome("unknown", [Finding("unchecked", f"the hosts cannot be compared with {path}: {error}")])
    return Outcome(f"compared with {directory.plan_file}", findings)


def _outdated(evidence: Evidence, directory: Directory) -> Finding | None:
    for name, samples in evidence.nodes("kv_plan_generation").items():
        for labels, number in samples.rows("kv_plan_generation"):
            if not directory.history.has_generation(int(number), labels["digest"]):
                detail = f"{directory.path} is an old copy: it lacks generation {number:.0f}, which {name} has"
                member = directory.plan.members.get(name)
                command = directory.adopt_command(member.host if member else "HOST")
                return Finding("directory_outdated", detail, f"update it: {command}")
    return None


def _client_certificates(evidence: Evidence, directory: Directory) -> list[Finding]:
    """Check the clients' certificates in the directory. The nodes report only their own."""
    findings = []
    signer = directory.authorities()[0].subject
    for user, certificate in directory.client_certificates().items():
        subject = f"the certificate of the user {user}"
        todo = directory.renewal_advice(user)
        left_s = certificate.expires.timestamp() - evidence.now_s
        if user not in OWN_USERS:
            todo += "; if it is unused, delete it"

        if left_s <= 0:
            findings.append(
                Finding("certificate_expired", f"{subject} expired on {certificate.expires:%Y-%m-%d}", todo)
            )
        elif left_s < CERTIFICATE_S_SOON:
            findings.append(Finding("certificate_expires", f"{subject} expires in {duration(left_s)}", todo, Exit.OK))
        elif certificate.issuer != signer:
            findings.append(Finding("certificate_of_old_ca", f"{subject} is from an earlier CA", todo, Exit.OK))
    return findings


def _members(evidence: Evidence, directory: Directory) -> list[Finding]:
    newest = max(evidence.views.values(), key=lambda view: view.commit_index)
    actual = sorted(member.name for member in newest.members)
    planned = sorted(directory.plan.members)
    if actual == planned:
        return []
    detail = f"the members are {', '.join(actual)}, but {directory.plan_file} has {', '.join(planned)}"
    return [Finding("members_differ", detail, "after a restore: kv cluster apply. Otherwise: kv cluster adopt HOST")]


def _nodes(evidence: Evidence, directory: Directory) -> list[Finding]:
    findings = []
    nodes = evidence.nodes("kv_node_info")
    for name in directory.plan.members:
        if name in nodes and (differences := _differences(directory, name, nodes[name])):
            detail = f"{name} does not run its bundle in {directory.path}: {'; '.join(differences)}"
            findings.append(Finding("host_differs", detail, _APPLY))

    if silent := sorted(directory.plan.members.keys() - evidence.nodes("kv_setting_info").keys()):
        detail = f"the settings of {', '.join(silent)} were not compared: no metrics"
        findings.append(Finding("unchecked", detail, "kv cluster apply --dry-run compares them", Exit.OK))
    return findings


def _differences(directory: Directory, name: str, samples: Samples) -> list[str]:
    differences = _setting_differences(directory, name, samples) if "kv_setting_info" in samples else []
    if samples.get("kv_tls_certificate_expires_seconds") != directory.certificate(name).expires.timestamp():
        differences.append("it has another certificate")

    labels, _ = next(samples.rows("kv_node_info"))
    version = labels["version"]
    bundled = directory.bundled_version(name)
    if bundled and version != bundled:
        differences.append(f"its version is {version}, not {bundled}")
    return differences


def _setting_differences(directory: Directory, name: str, samples: Samples) -> list[str]:
    settings = {"backup_dir": DEFAULT_BACKUP_DIR, "cluster_token": directory.plan.token} | directory.node_settings(name)
    planned = summarize(parse_settings(settings))
    actual = {labels["name"]: labels["value"] for labels, _ in samples.rows("kv_setting_info")}
    if actual.get("cluster_token") != planned["cluster_token"]:
        restores = directory.plan.members[name].origin == "restore"
        return ["the restore has not been installed" if restores else "it belongs to another cluster"]

    root = actual.get("data_dir", "").removesuffix(f"/var/lib/kvstore/{name}")  # the installer's --root
    planned |= {key: str(Path(root + planned[key])) for key in WRITTEN_PATH_SETTINGS if key in planned}
    return [
        f"{key} is {actual.get(key, 'the default')}, not {planned.get(key, 'the default')}"
        for key in sorted((actual.keys() | planned.keys()) - _NOT_COMPARED)
        if actual.get(key) != planned.get(key)
    ]


def _unfinished(directory: Directory) -> list[Finding]:
    findings = []
    if directory.state.upgrade in ("running", "held"):
        todo = "kv cluster apply --finalize, or --rollback"
        findings.append(Finding("upgrade_not_finalized", "an upgrade is not finalized", todo, Exit.OK))
    if len(directory.authorities()) > 1:
        todo = "once all certificates are from the new CA: kv cluster renew --drop-old-ca, then kv cluster apply"
        findings.append(Finding("several_cas", "the cluster trusts more than one CA", todo, Exit.OK))
    return findings
