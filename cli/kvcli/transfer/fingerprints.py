"""Digests of keys of every type, by which a source is compared with the store without holding either in memory."""

from collections.abc import Set
from hashlib import blake2b
from typing import Any, NamedTuple

from kvcli import limits
from kvcli.transfer.importer import outlives_limit
from kvcli.transfer.records import now_ms
from kvcli.transfer.spans import span
from kvstore import limits as store_limits
from kvstore.client import AsyncClient
from kvstore.model.dumps import KeyPart, StreamGroup, StreamPending


class Fingerprint(NamedTuple):
    """The contents and the deadline of a key. `elements` counts those that `digest` covers."""

    digest: int
    expires_at_ms: int | None
    elements: int


def add_part(fingerprints: dict[bytes, Fingerprint], part: KeyPart, expires_at_ms: int | None) -> None:
    """Starts the fingerprint of a key with its first part, or continues it with the next.

    The digest is a sum over the elements, so that neither the division into parts nor, except in a list, their order
    matters.
    """
    before = fingerprints.get(part.key)
    if before is None or part.part == 0:
        before = Fingerprint(_hash(part.type), expires_at_ms, elements=0)

    digest = before.digest
    for index, element in enumerate(part.elements, before.elements):
        digest += _hash((index, element) if part.type == "list" else _comparable(element))
    fingerprints[part.key] = Fingerprint(digest, before.expires_at_ms, before.elements + len(part.elements))


async def stored_fingerprints(client: AsyncClient, keys: Set[bytes]) -> dict[bytes, Fingerprint]:
    """The fingerprints of those of `keys` that the store has."""
    fingerprints: dict[bytes, Fingerprint] = {}
    if keys:
        async for part in client.dump(**span(min(keys), max(keys))):
            if part.key in keys:
                add_part(fingerprints, part, part.ttl_ms and now_ms() + part.ttl_ms)
    return fingerprints


def same_deadline(original_ms: int | None, copy_ms: int | None, started_ms: int) -> bool:
    """Whether an import that began at `started_ms` turns the first deadline into the second."""
    if original_ms is None or copy_ms is None:
        return original_ms is None and copy_ms is None
    if outlives_limit(original_ms):  # the copy got the longest time to live when it was written
        return copy_ms + limits.IMPORT_DEADLINE_EARLY_MS_MAX >= started_ms + store_limits.KEY_TTL_MS_MAX
    return -limits.IMPORT_DEADLINE_EARLY_MS_MAX <= copy_ms - original_ms <= limits.IMPORT_DEADLINE_LATE_MS_MAX


def _comparable(element: Any) -> Any:
    """`element` without the fields that Redis and the store derive differently."""
    if isinstance(element, StreamPending):
        return element._replace(delivered_ms=0)
    if isinstance(element, StreamGroup):
        return element._replace(read=0)
    return element


def _hash(value: Any) -> int:
    return int.from_bytes(blake2b(repr(value).encode(), digest_size=16).digest(), "little")
