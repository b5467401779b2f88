"""Checks of what a cluster needs before it holds real data. Their findings are advice for a cluster that other machines
reach, and problems with `--production`. A cluster on loopback addresses is for trying out, and gets no advice.
"""

from urllib.parse import urlsplit

from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.help.sizes import duration
from kvstore.config import Address


def access(evidence: Evidence) -> Outcome:
    """Whether clients need credentials, and connections are encrypted."""
    enabled = evidence.values("kv_auth_enabled")
    if not enabled:
        return _unknown(evidence, "whether auth is enabled")

    findings = []
    without_auth = not all(enabled.values())
    without_tls = bool(enabled.keys() - evidence.values("kv_tls_certificate_expires_seconds").keys())
    if without_auth:
        detail = "auth is disabled: every client that can connect may read and change every key"
        todo = "create users for the applications (kv user admit), then: kv auth enable"
        findings += _finding(evidence, "auth_disabled", detail, todo)
    if without_tls:
        detail = "TLS is off: passwords and data cross the network in clear"
        findings += _finding(evidence, "no_tls", detail, "give the nodes certificates: docs/operations/tls.md")
    return Outcome(f"auth {'off' if without_auth else 'on'}, TLS {'off' if without_tls else 'on'}", findings)


def backups(evidence: Evidence) -> Outcome:
    """Whether any node makes scheduled backups. A backup that fails raises an alarm."""
    if not evidence.nodes("kv_node_info"):
        return _unknown(evidence, "whether backups are scheduled")
    intervals = evidence.values("kv_backup_interval_seconds")
    if not intervals:
        detail = "no node makes scheduled backups; replication does not protect against a mistaken delete"
        return Outcome(
            "none",
            _finding(evidence, "no_backups", detail, "set backup_dir on the nodes: docs/operations/backups.md"),
        )
    return Outcome(", ".join(f"{name} every {duration(seconds)}" for name, seconds in sorted(intervals.items())))


def _unknown(evidence: Evidence, question: str) -> Outcome:
    if not evidence.production or not evidence.views:
        return Outcome(None, skipped="no node reports it")
    detail = f"without the nodes' metrics it is unknown {question}"
    return Outcome("unknown", [Finding("unchecked", detail, "see the advice on metrics")])


def _finding(evidence: Evidence, code: str, detail: str, todo: str) -> list[Finding]:
    if evidence.production:
        return [Finding(code, detail, todo)]
    return [Finding(code, detail, todo, Exit.OK)] if _is_reachable(evidence) else []


def _is_reachable(evidence: Evidence) -> bool:
    """Whether other machines may reach the cluster: one of its addresses is not loopback."""
    urls = [*evidence.views, *(member.http for view in evidence.views.values() for member in view.members)]
    return any(not Address(urlsplit(url).hostname or "", 0).is_loopback for url in urls if url)
