"""Audits a cluster against a ledger: reads every key through every node at the given levels."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvjepsen.run.ledger.writes import Finding, Ledger
from kvstore.client import AsyncClient, LevelName
from kvstore.errors import KvError, LocalError
from kvstore.model.results import Record

LEVELS: Final[tuple[LevelName, ...]] = ("quorum", "one")

_PAGE_S_MAX: Final = 30.0


class Audit(NamedTuple):
    """The result of an audit: the number of reads, and the violations that they found."""

    reads: int
    findings: list[Finding]


async def audit_by_range(
    ledger: Ledger, nodes: Mapping[str, str], prefixes: Iterable[bytes], levels: Sequence[LevelName] = LEVELS
) -> Audit:
    """Check the cluster against `ledger`, by reading `prefixes` through each node at each level.

    The prefixes must cover the ledger's keys; any other key under them is a finding. `nodes` maps names to endpoints.
    """
    prefix_list = list(prefixes)
    node_audits = await asyncio.gather(
        *(_read_ranges(ledger, name, endpoint, prefix_list, levels) for name, endpoint in nodes.items())
    )

    reads = sum(audit.reads for audit in node_audits)
    read_findings = [finding for audit in node_audits for finding in audit.findings]
    return Audit(reads, ledger.findings + read_findings)


async def _read_ranges(
    ledger: Ledger, name: str, endpoint: str, prefixes: list[bytes], levels: Sequence[LevelName]
) -> Audit:
    reads = 0
    findings = []
    async with AsyncClient([endpoint], timeout_s=_PAGE_S_MAX) as client:
        for level in levels:
            where = f"{name} at {level.upper()}"
            missing = set(ledger.keys())
            try:
                async for key, record in _records(client, prefixes, level):
                    missing.discard(key)
                    reads += 1
                    findings += _findings_for(ledger, key, record, where)
            except (KvError, LocalError) as error:
                findings.append(Finding("unreadable", b"", where, str(error)))
                continue

            for key in missing:
                reads += 1
                findings += _findings_for(ledger, key, record=None, where=where)
    return Audit(reads, findings)


def _findings_for(ledger: Ledger, key: bytes, record: Record | None, where: str) -> list[Finding]:
    finding = ledger.check_record(key, record, where)
    return [] if finding is None else [finding]


async def _records(client: AsyncClient, prefixes: list[bytes], level: LevelName) -> AsyncIterator[tuple[bytes, Record]]:
    for prefix in prefixes:
        async for item in client.scan(prefix=prefix, level=level):
            yield item
