"""The durability ledger: records the writes that a cluster acknowledged, and audits the cluster against them."""

import asyncio
import functools
import hashlib
import inspect
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, ParamSpec, cast

from kvstore.client import AsyncClient, BatchOp, BatchResult, Duration, Get, LevelName, Put, WriteResult
from kvstore.client.data import as_bytes
from kvstore.errors import CannotConnect, KvError, LocalError
from kvstore.model.results import Record

P = ParamSpec("P")

# The ledger itself: tracks acknowledged writes, and checks records that are read later. No I/O.
#
# It assumes that each key has at most one write in flight, that no value is written twice to a key (except to retry a
# write with unknown outcome), and that every write is registered before it is sent. Then a key whose newest
# acknowledged write has revision r must always hold:
#
# - exactly that value (or nothing, for a delete) with mod_revision r, or
# - the value of a write with unknown outcome, with a mod_revision above r. A write that timed out may still take
#   effect, even after later writes, because a forwarded copy may have been in flight.
#
# A write that the cluster rejected as not applied must never be visible, so the ledger forgets it. The responses are
# checked too: no two writes share a revision, and each key's revisions increase. This detects a lost write even if a
# later write overwrites it.

Kind = Literal["lost", "stale", "altered", "invented", "repeated revision", "revision went back", "unreadable"]

ABSENT: Final = b""  # in place of a SHA-256, for a key that is deleted or missing


class Finding(NamedTuple):
    """One violation: its `kind`, its `key`, `where` it was seen (a node and a read level), and a description."""

    kind: Kind
    key: bytes
    where: str
    detail: str


@dataclass(frozen=True, eq=False, slots=True)
class Attempt:
    """A write in flight: its key and the SHA-256 of its value (ABSENT for a delete)."""

    key: bytes
    sha256: bytes


class Acknowledged(NamedTuple):
    """The newest acknowledged write of a key."""

    sha256: bytes
    revision: int
    level: str


@dataclass(slots=True)
class _Entry:
    acknowledged: Acknowledged | None = None
    unresolved: list[Attempt] = field(default_factory=list)


class Ledger:
    """Records the writes to each key and their outcomes, so that later reads can be checked against them.

    `findings` lists the violations that the responses to writes reveal without any read.
    """

    def __init__(self) -> None:
        self.acknowledged = 0
        self.refused = 0
        self.findings: list[Finding] = []
        self._entries: dict[bytes, _Entry] = {}
        self._revisions: dict[int, bytes] = {}  # the key that each acknowledged revision wrote

    @property
    def unknown(self) -> int:
        """The number of writes that are neither acknowledged nor rejected: in flight, or with unknown outcome."""
        return sum(len(entry.unresolved) for entry in self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    def keys(self) -> Iterator[bytes]:
        """Every key for which a write was ever attempted."""
        return iter(self._entries)

    def attempt(self, key: bytes, value: bytes | None) -> Attempt:
        """Register a write before it is sent. `value` is None for a delete."""
        attempt = Attempt(key, digest(value))
        self._entries.setdefault(key, _Entry()).unresolved.append(attempt)
        return attempt

    def acknowledge(self, attempt: Attempt, revision: int, level: str) -> None:
        """Record that the write was acknowledged with `revision`."""
        entry = self._entries[attempt.key]
        entry.unresolved.remove(attempt)
        previous = entry.acknowledged
        key_with_same_revision = self._revisions.get(revision)
        entry.acknowledged = Acknowledged(attempt.sha256, revision, level)
        self._revisions[revision] = attempt.key
        self.acknowledged += 1

        if key_with_same_revision is not None:
            detail = f"revision {revision} had been given to {key_with_same_revision!r} before"
            self.findings.append(Finding("repeated revision", attempt.key, "answer", detail))
        elif previous is not None and revision < previous.revision:
            detail = f"a write got revision {revision} after one that had got {previous.revision}"
            self.findings.append(Finding("revision went back", attempt.key, "answer", detail))

    def refuse(self, attempt: Attempt) -> None:
        """Record that the cluster rejected the write as not applied."""
        self._entries[attempt.key].unresolved.remove(attempt)
        self.refused += 1

    def check_record(self, key: bytes, record: Record | None, where: str) -> Finding | None:
        """Check `record` as the current state of `key`. Return the violation, or None."""
        entry = self._entries.get(key)
        if entry is None:
            return None if record is None else Finding("invented", key, where, "this key was never written")

        acknowledged = entry.acknowledged
        unresolved_hashes = [attempt.sha256 for attempt in entry.unresolved]
        if record is None:
            if acknowledged is None:
                return None
            may_be_deleted = acknowledged.sha256 == ABSENT or ABSENT in unresolved_hashes
            if may_be_deleted:
                return None
            return Finding("lost", key, where, f"absent; {_describe(acknowledged)}")

        if acknowledged is not None and record.mod_revision < acknowledged.revision:
            return Finding("stale", key, where, f"mod_revision {record.mod_revision}; {_describe(acknowledged)}")

        sha256 = digest(record.value)
        # The record must be from the acknowledged write, or from a later one whose outcome is unknown.
        if acknowledged is not None and record.mod_revision == acknowledged.revision and sha256 == acknowledged.sha256:
            return None
        is_later = acknowledged is None or record.mod_revision > acknowledged.revision
        if is_later and sha256 in unresolved_hashes:
            return None

        expected = "nothing acknowledged" if acknowledged is None else _describe(acknowledged)
        return Finding("altered", key, where, f"sha256 {sha256.hex()}, mod_revision {record.mod_revision}; {expected}")


def digest(value: bytes | None) -> bytes:
    """Return the SHA-256 of `value`, or ABSENT if `value` is None."""
    return ABSENT if value is None else hashlib.sha256(value).digest()


def _describe(write: Acknowledged) -> str:
    what = "a delete" if write.sha256 == ABSENT else f"sha256 {write.sha256.hex()}"
    return f"acknowledged at {write.level.upper()}: {what} at revision {write.revision}"


# Audits a cluster against a ledger: reads every key through every node at the given levels.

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


# A client that registers every write in a ledger before sending it, and records its outcome afterwards.


def _with_ledger(write: Callable[P, Coroutine[Any, Any, WriteResult]]) -> Callable[P, Coroutine[Any, Any, WriteResult]]:
    """Wrap a write method of AsyncClient so that it updates the ledger. A delete has no value."""
    signature = inspect.signature(write)

    @functools.wraps(write)
    async def recorded(*arguments: P.args, **keywords: P.kwargs) -> WriteResult:
        call = signature.bind(*arguments, **keywords)
        call.apply_defaults()
        client = cast(RecordingClient, call.arguments["self"])
        key = as_bytes("key", call.arguments["key"])
        value = call.arguments.get("value")
        if value is not None:
            value = as_bytes("value", value)
        attempt = client.ledger.attempt(key, value)

        begun_s = time.monotonic()
        try:
            result = await write(*arguments, **keywords)
        except (KvError, LocalError) as error:
            client.record_outcome(attempt, error, begun_s)
            raise
        client.record_outcome(attempt, result, begun_s)
        return result

    return recorded


class RecordingClient(AsyncClient):
    """An AsyncClient that records its writes in `ledger`.

    After each acknowledged write, `on_acknowledged` is called with the write's start time on the monotonic clock.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        ledger: Ledger,
        *,
        timeout_s: float = 5.0,
        on_acknowledged: Callable[[float], None] = lambda begun_s: None,
    ) -> None:
        super().__init__(endpoints, timeout_s=timeout_s)
        self.ledger = ledger
        self.on_acknowledged = on_acknowledged

    put = _with_ledger(AsyncClient.put)
    delete = _with_ledger(AsyncClient.delete)

    async def batch(self, ops: Sequence[BatchOp], *, timeout_s: Duration | None = None) -> list[BatchResult]:
        """See AsyncClient.batch."""
        attempts = [self._register_in_ledger(op) for op in ops]

        begun_s = time.monotonic()
        results = await super().batch(ops, timeout_s=timeout_s)
        for attempt, result in zip(attempts, results, strict=True):
            if attempt is not None:
                self.record_outcome(attempt, cast(WriteResult | KvError | LocalError, result), begun_s)
        return results

    def _register_in_ledger(self, op: BatchOp) -> Attempt | None:
        if isinstance(op, Get):
            return None
        key = as_bytes("key", op.key)
        value = as_bytes("value", op.value) if isinstance(op, Put) else None
        return self.ledger.attempt(key, value)

    def record_outcome(self, attempt: Attempt, result: WriteResult | KvError | LocalError, begun_s: float) -> None:
        """Record the outcome of a write in the ledger. One that may still take effect stays unresolved."""
        if isinstance(result, WriteResult):
            assert result.revision is not None, "a write at QUORUM or ALL has a revision"
            self.ledger.acknowledge(attempt, result.revision, result.level.value)
            self.on_acknowledged(begun_s)
        elif isinstance(result, CannotConnect) or (isinstance(result, KvError) and result.outcome == "not_applied"):
            self.ledger.refuse(attempt)
