"""Compare the keys of a Redis server with their copies: type, contents and deadline."""

from collections.abc import Set
from hashlib import blake2b
from typing import Any, NamedTuple

from kvcli import limits
from kvcli.display.progress import Progress
from kvcli.transfer.data_files import Problem
from kvcli.transfer.exporter import now_ms
from kvcli.transfer.redis_source import RedisSource
from kvstore.client import AsyncClient
from kvstore.model.dumps import KeyPart, StreamGroup, StreamPending
from kvstore.model.primitives import successor


class _Fingerprint(NamedTuple):
    digest: int
    expires_at_ms: int | None


async def compare(
    client: AsyncClient, redis: RedisSource, failed: Set[str], progress: Progress
) -> tuple[int, list[Problem]]:
    """The number of equal keys, and those that differ. Both sides are read again, so writes to Redis during the copy
    are found, too. Keys that expire meanwhile are not compared, nor are the origins in `failed`.
    """
    originals: dict[bytes, _Fingerprint] = {}
    async for found in redis.keys():
        if not isinstance(found, Problem) and found.where not in failed:
            originals[found.part.key] = _Fingerprint(_digest(found.part, 0), found.expires_at_ms)
            progress.advance()
    copies = await _copies(client, originals.keys())
    soon_ms = now_ms() + limits.IMPORT_DEADLINE_EARLY_MS_MAX
    equal, different = 0, []
    for key in sorted(originals.keys() | redis.copied.keys()):
        original, copy = originals.get(key), copies.get(key)
        expires_at_ms = redis.copied[key] if original is None else original.expires_at_ms
        if original is None or copy is None:
            if redis.origin(key) in failed or (expires_at_ms is not None and expires_at_ms <= soon_ms):
                continue
            reason = "it was deleted in Redis during the copy" if original is None else "it is missing in the copy"
        elif original.digest != copy.digest:
            reason = "its contents differ"
        elif not _same_deadline(expires_at_ms, copy.expires_at_ms):
            reason = "its time to live differs"
        else:
            equal += 1
            continue
        different.append(Problem(redis.origin(key), reason, by_rule=False))
    return equal, different


async def _copies(client: AsyncClient, keys: Set[bytes]) -> dict[bytes, _Fingerprint]:
    copies: dict[bytes, _Fingerprint] = {}
    if not keys:
        return copies
    offset = 0
    async for part in client.dump(start=min(keys), end=successor(max(keys))):
        if part.key not in keys:
            continue
        if not part.part:
            copies[part.key], offset = _Fingerprint(0, part.ttl_ms and now_ms() + part.ttl_ms), 0
        digest, expires_at_ms = copies[part.key]
        copies[part.key] = _Fingerprint(digest + _digest(part, offset), expires_at_ms)
        offset += len(part.elements)
    return copies


def _digest(part: KeyPart, offset: int) -> int:
    """A sum over the elements, so that neither the division into parts nor, except in a list, their order matters."""
    digest = 0 if part.part else _hash(part.type)
    for index, element in enumerate(part.elements, offset):
        digest += _hash((index, element) if part.type == "list" else _comparable(element))
    return digest


def _comparable(element: Any) -> Any:
    """Without what the two sides derive differently."""
    if isinstance(element, StreamPending):
        return element._replace(delivered_ms=0)
    if isinstance(element, StreamGroup):
        return element._replace(read=0)
    return element


def _hash(value: Any) -> int:
    return int.from_bytes(blake2b(repr(value).encode(), digest_size=16).digest(), "little")


def _same_deadline(original_ms: int | None, copy_ms: int | None) -> bool:
    if original_ms is None or copy_ms is None:
        return original_ms is copy_ms
    return -limits.IMPORT_DEADLINE_EARLY_MS_MAX <= copy_ms - original_ms <= limits.IMPORT_DEADLINE_LATE_MS_MAX
