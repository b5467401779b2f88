"""The checks, in the order of the report. Those in the table are pure functions of the evidence."""

from typing import Final

from kvcli.doctor import cluster_checks, feature_levels, network_checks, node_checks, production_checks
from kvcli.doctor.report import Check, Evidence, Report, verdict_of

CHECKS: Final[dict[str, Check]] = {
    "endpoints": cluster_checks.endpoints,
    "cluster": cluster_checks.identity,
    "leader": cluster_checks.leader,
    "quorum": cluster_checks.quorum,
    "size": cluster_checks.size,
    "contents": cluster_checks.contents,
    "alarms": cluster_checks.alarms,
    "handover": cluster_checks.handover,
    "lag": node_checks.lag,
    "metrics": node_checks.metrics,
    "disk": node_checks.disk,
    "memory": node_checks.memory,
    "sync": node_checks.sync,
    "loop": node_checks.event_loop,
    "network": network_checks.network,
    "clocks": node_checks.clocks,
    "versions": node_checks.versions,
    "features": feature_levels.features,
    "certificates": node_checks.certificates,
    "ca": node_checks.certificate_authority,
    "access": production_checks.access,
    "backups": production_checks.backups,
    "files": node_checks.files,
    "growth": node_checks.growth,
}


def examine(evidence: Evidence) -> Report:
    """Run all checks."""
    results = [verdict_of(name, check(evidence)) for name, check in CHECKS.items()]
    if evidence.services is not None:
        results.append(verdict_of("services", evidence.services))
    if evidence.directory is not None:
        from kvcli.doctor.host_checks import hosts

        results.append(verdict_of("hosts", hosts(evidence, evidence.directory)))
    return Report(results, cluster_checks.summary(evidence))
