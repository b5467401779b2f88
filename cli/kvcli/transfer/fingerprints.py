"""Digests of keys of every type, by which a source is compared with the store without holding either in memory."""

from collections.abc import Mapping, Set
from hashlib import blake2b
from itertools import batched
from typing import Any, Final, NamedTuple

from kvcli import limits
from kvcli.transfer.items import outlives_limit
from kvcli.transfer.records import now_ms
from kvcli.transfer.spans import count_between, read_spans
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, Get
from kvstore.errors import WrongType
from kvstore.model.dumps import KeyPart, StreamGroup, StreamPending
from kvstore.model.results import Record

_SHORT_STRING_BYTES: Final = 64  # a shorter string serves as its own digest
_GETS_PER_BATCH: Final = 2_048  # the client sends them as several concurrent requests


class Fingerprint(NamedTuple):
    """The contents and the deadline of a key. `elements` counts those that `digest` covers. `revision` is that of the
    last change of a stored string, if it is known.
    """

    digest: int | bytes
    expires_at_ms: int | None
    elements: int = 0
    revision: int = 0

    @property
    def is_string(self) -> bool:
        """Whether the key is a string."""
        return isinstance(self.digest, bytes)


_OTHER_TYPE: Final = Fingerprint(0, None)  # of a key of which it is only known that it is no string


def of_string(value: bytes, expires_at_ms: int | None = None, revision: int = 0) -> Fingerprint:
    """The fingerprint of a string. Its digest is bytes, and so differs from that of any other type."""
    digest = value if len(value) < _SHORT_STRING_BYTES else blake2b(value, digest_size=_SHORT_STRING_BYTES).digest()
    return Fingerprint(digest, expires_at_ms, 0, revision)


def add_part(fingerprints: dict[bytes, Fingerprint], part: KeyPart, expires_at_ms: int | None) -> None:
    """Starts the fingerprint of a key with its first part, or continues it with the next.

    The digest is a sum over the elements, so that neither the division into parts nor, except in a list, their order
    matters.
    """
    if part.type == "string":
        fingerprints[part.key] = of_string(part.elements[0], expires_at_ms)
        return

    before = fingerprints.get(part.key)
    if before is None or before.is_string or part.part == 0:
        before = Fingerprint(_hash(part.type), expires_at_ms)

    assert isinstance(before.digest, int)
    digest = before.digest
    for index, element in enumerate(part.elements, before.elements):
        digest += _hash((index, element) if part.type == "list" else _comparable(element))
    fingerprints[part.key] = Fingerprint(digest, before.expires_at_ms, before.elements + len(part.elements))


async def stored_fingerprints(client: AsyncClient, keys: Set[bytes]) -> dict[bytes, Fingerprint]:
    """The fingerprints of those of `keys` that the store has."""
    fingerprints: dict[bytes, Fingerprint] = {}

    async def read(span: dict[str, Any]) -> None:
        async for part in client.dump(**span, level="quorum"):
            if part.key in keys:
                add_part(fingerprints, part, part.ttl_ms and now_ms() + part.ttl_ms)

    await read_spans(client, keys, read)
    return fingerprints


async def stored_strings(client: AsyncClient, strings: Mapping[bytes, Fingerprint]) -> dict[bytes, Fingerprint]:
    """Like `stored_fingerprints`, but reads the value of no other key. Only a string that equals its counterpart in
    `strings` gets its deadline.
    """
    if (
        len(strings) > store_limits.CLIENT_BATCH_OPS_MAX
        and await count_between(client, min(strings), max(strings)) == 0
    ):
        return {}

    stored: dict[bytes, Fingerprint] = {}
    for keys in batched(strings, _GETS_PER_BATCH, strict=False):
        for key, record in zip(keys, await client.batch([Get(key, "quorum") for key in keys]), strict=True):
            if isinstance(record, WrongType):
                stored[key] = _OTHER_TYPE
            elif isinstance(record, Exception):
                raise record
            elif isinstance(record, Record):
                stored[key] = of_string(record.value, revision=record.mod_revision)

    # A get does not show a deadline, but a listing does.
    equal = {key for key, copy in stored.items() if copy.digest == strings[key].digest}

    async def read_deadlines(span: dict[str, Any]) -> None:
        async for info in client.list_keys(**span, level="quorum"):
            if info.ttl_ms is not None and info.key in equal:
                stored[info.key] = stored[info.key]._replace(expires_at_ms=now_ms() + info.ttl_ms)

    await read_spans(client, equal, read_deadlines)
    return stored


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
