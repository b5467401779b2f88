"""The ledger itself: tracks acknowledged writes, and checks records that are read later. No I/O.

It assumes that each key has at most one write in flight, that no value is written twice to a key (except to retry a
write with unknown outcome), and that every write is registered before it is sent. Then a key whose newest
acknowledged write has revision r must always hold:

- exactly that value (or nothing, for a delete) with mod_revision r, or
- the value of a write with unknown outcome, with a mod_revision above r. A write that timed out may still take
  effect, even after later writes, because a forwarded copy may have been in flight.

A write that the cluster rejected as not applied must never be visible, so the ledger forgets it. The responses are
checked too: no two writes share a revision, and each key's revisions increase. This detects a lost write even if a
later write overwrites it.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from kvstore.model.results import Record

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
