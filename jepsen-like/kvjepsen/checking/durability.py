"""Durability checker: acknowledged writes must appear in the final reads.

It uses the ledger of acknowledged writes in `run/ledger/`, which assumes one writer per key. A history has concurrent
writers, so its writes are added to the ledger after the run, sorted by revision.
"""

from dataclasses import dataclass
from typing import Any

import msgspec

from kvjepsen.checking.revision_index import MUTATIONS
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation
from kvjepsen.run.ledger import Ledger
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.results import Record


@dataclass(frozen=True, slots=True, kw_only=True)
class Durability(Result):
    """The result of the durability check. It counts writes by outcome.

    `judged` counts the final reads that were checked, and `unjudged` those that could not be checked because revisions
    were missing.
    """

    acknowledged: int
    refused: int
    unknown: int
    judged: int
    unjudged: int


def check(history: History) -> Durability:
    """Check the final reads against every write in the history."""
    ledger, newest, unordered = _build_ledger(history)
    findings = Findings()
    for violation in ledger.findings:
        findings.add(violation.kind, violation.detail, newest.get(_key_text(violation.key)))

    checked = 0
    unjudged = 0
    for read in history.final_reads():
        if read.key in unordered or (read.shown is not None and read.revision is None):
            unjudged += 1
            continue
        checked += 1
        finding = ledger.check_record(
            _key_bytes(read.key), _read_record(read), f"{read.node or 'a node'} at {read.level or 'quorum'}"
        )
        if finding is not None:
            findings.add(finding.kind, f"{finding.where}: {finding.detail}", newest.get(read.key), read)

    return Durability(
        verdict=findings.verdict(checked),
        broken=len(findings),
        findings=first_findings(findings),
        acknowledged=ledger.acknowledged,
        refused=ledger.refused,
        unknown=ledger.unknown,
        judged=checked,
        unjudged=unjudged,
    )


def _build_ledger(history: History) -> tuple[Ledger, dict[str | None, Operation], set[str | None]]:
    """Build the ledger from the history's writes.

    Return the ledger, each key's newest acknowledged write, and the keys that have an acknowledged write without a
    revision.
    """
    ledger = Ledger()
    newest: dict[str | None, Operation] = {}
    unordered: set[str | None] = set()
    writes = [op for op in history.operations if op.f in MUTATIONS]
    for op in sorted(writes, key=lambda op: (op.revision or 0, op.i)):
        attempt = ledger.attempt(_key_bytes(op.key), _written_value(op))
        if op.outcome == "fail":
            ledger.refuse(attempt)
        elif op.revision is not None:
            ledger.acknowledge(attempt, op.revision, op.level or "quorum")
            newest[op.key] = op
        elif op.outcome == "ok":
            unordered.add(op.key)
    return ledger, newest, unordered


def _written_value(op: Operation) -> bytes | None:
    if op.f == "delete":
        return None
    value = op.value[1] if op.f == "cas" else op.value
    return None if value is None else _encode_value(value)


def _read_record(read: Operation) -> Record | None:
    if read.shown is None or read.revision is None:
        return None
    return Record(_encode_value(read.shown), 0, read.revision, read.version or 0, 0, ZERO_STAMP)


def _encode_value(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def _key_bytes(key: str | None) -> bytes:
    return (key or "").encode("utf-8", "surrogateescape")


def _key_text(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")
