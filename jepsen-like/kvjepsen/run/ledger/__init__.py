"""The durability ledger: records the writes that a cluster acknowledged, and audits the cluster against them."""

from kvjepsen.run.ledger.audit import LEVELS, Audit, audit_by_range
from kvjepsen.run.ledger.client import RecordingClient
from kvjepsen.run.ledger.writes import ABSENT, Acknowledged, Attempt, Finding, Kind, Ledger, digest

__all__ = [
    "ABSENT",
    "LEVELS",
    "Acknowledged",
    "Attempt",
    "Audit",
    "Finding",
    "Kind",
    "Ledger",
    "RecordingClient",
    "audit_by_range",
    "digest",
]
