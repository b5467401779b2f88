"""Compares the running nodes with the directory of `kv cluster init`: members, data, settings, certificates, version.

It uses what the nodes report, so it needs no ssh, and also finds a node that was not restarted.
"""

from pathlib import Path
from typing import Final

from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.metrics.metrics_text import Samples
from kvcluster.production.directory import Directory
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
    if not evidence.views:
        return Outcome(None, skipped="no node answers")
    try:
        directory = Directory.open(path)
        findings = [*_members(evidence, directory), *_nodes(evidence, directory), *_unfinished(directory)]
    except (LocalError, OSError) as error:
        return Outcome("unknown", [Finding("unchecked", f"the hosts cannot be compared with {path}: {error}")])
    return Outcome(f"compared with {directory.plan_file}", findings)


def _members(evidence: Evidence, directory: Directory) -> list[Finding]:
    newest = max(evidence.views.values(), key=lambda view: view.commit_index)
    actual, planned = sorted(member.name for member in newest.members), sorted(directory.plan.members)
    if actual == planned:
        return []
    detail = f"the members are {', '.join(actual)}, but {directory.plan_file} has {', '.join(planned)}"
    return [Finding("members_differ", detail, _APPLY)]


def _nodes(evidence: Evidence, directory: Directory) -> list[Finding]:
    findings, nodes = [], evidence.nodes("kv_node_info")
    for name in directory.plan.members:
        if name in nodes and (differences := _differences(directory, name, nodes[name])):
            detail = f"{name} does not run its bundle in {directory.path}: {'; '.join(differences)}"
            findings.append(Finding("host_differs", detail, _APPLY))
    if silent := sorted(directory.plan.members.keys() - evidence.nodes("kv_setting_info").keys()):
        detail = f"the settings of {', '.join(silent)} were not compared: no metrics, or a version before 0.12"
        findings.append(Finding("unchecked", detail, "kv cluster apply --dry-run compares them", Exit.OK))
    return findings


def _differences(directory: Directory, name: str, samples: Samples) -> list[str]:
    differences = _setting_differences(directory, name, samples) if "kv_setting_info" in samples else []
    if samples.get("kv_tls_certificate_expires_seconds") != directory.certificate(name).expires.timestamp():
        differences.append("it has another certificate")
    version = next(samples.rows("kv_node_info"))[0]["version"]
    if version != (bundled := directory.bundled_version(name) or version):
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
