"""Compare a Redis database with its copy, in both directions: keys, types, contents and deadlines."""

import asyncio
from collections.abc import Set
from typing import Final

from kvcli import limits, output
from kvcli.display.progress import Progress
from kvcli.transfer.extra_keys import EMPTY_SOURCE, CannotDelete, without_records_of_once
from kvcli.transfer.fingerprints import Fingerprint, add_part, same_deadline, stored_fingerprints
from kvcli.transfer.items import Problem
from kvcli.transfer.records import now_ms
from kvcli.transfer.redis_source import RedisSource, ServerState, SourceError
from kvcli.transfer.summary import Comparison, Summary
from kvstore.client import AsyncClient, KeyInfo, LevelName
from kvstore.errors import Forbidden, LocalError
from kvstore.model.dumps import database_of
from kvstore.model.settings import database_bytes_max, eviction_setting_name

_MISSING: Final = "it is missing in the copy"
_FIELD_TTLS: Final = "its fields have lost their times to live"


class OnlyOneShard(LocalError):
    """The server has only a part of the keys."""

    exit_code = 7


async def check_source(redis: RedisSource, *, verify: bool, delete_extra: bool, shard: bool) -> None:
    """Says what the server holds that is not copied, and refuses one that does not suit these options."""
    state = await redis.state()
    if delete_extra and (state is None or state.is_cluster_node):
        reason = "refuses INFO, and may be" if state is None else "is"
        raise CannotDelete(f"the server {reason} one node of a Redis Cluster, and lacks the keys of the others")
    if state is None:
        return

    if verify:
        _require_link(state)
    elif state.is_link_down:
        output.warn(_describe_stale(state))
    if state.is_cluster_node and not shard:
        raise OnlyOneShard(
            "the server is one node of a Redis Cluster, and has only a part of its keys. "
            "Import from each of its masters, with --shard."
        )
    if others := ", ".join(state.other_databases):
        output.message(f"copying database {redis.database}; the server also has keys in {others}")


async def has_doubled_prefix(redis: RedisSource, prefix: bytes) -> bool:
    """Whether the server has keys, and all begin with `prefix`."""
    has_keys = False
    async for source_key in redis.keys():
        if not isinstance(source_key, Problem):
            if not source_key.part.key.startswith(prefix, len(redis.prefix)):
                return False
            has_keys = True
    return has_keys


def _require_link(state: ServerState) -> None:
    if state.is_link_down:
        raise SourceError(f"{_describe_stale(state)}. Import from the master, or accept this data with --no-verify.")


def _describe_stale(state: ServerState) -> str:
    return f"the server is a replica whose link to its master {state.master} is down, so its data may be out of date"


async def compare(client: AsyncClient, redis: RedisSource, failed: Set[str], progress: Progress) -> Comparison:
    """Compare the Redis database with its copy.

    Both sides are read again, so writes to Redis during the copy are found, too. Keys that expire meanwhile are not
    compared, nor those whose `where` is in `failed`. Raises SourceError if a replica has lost its link by then.
    """
    originals: dict[bytes, Fingerprint] = {}
    result = Comparison()
    async for source_key in redis.keys():
        if source_key.where in failed:
            continue
        if isinstance(source_key, Problem):
            result.different.append(source_key)
        else:
            add_part(originals, source_key.part, source_key.expires_at_ms)
            progress.advance()
    result.source_keys = len(originals)

    state = await redis.state()
    result.unchecked += redis.unchecked
    if state is None:
        result.unchecked.append("the server refuses INFO, so it may be a replica that is out of date")
    elif state.master:
        _require_link(state)
        result.unchecked.append(f"the server is a replica, and may lag behind its master {state.master}")

    reported = failed | {problem.where for problem in result.different}
    copies = await stored_fingerprints(client, originals.keys())
    _compare_keys(result, redis, originals, copies, reported)
    result.causes = await _causes(client, redis, result.different)

    if state and state.is_cluster_node:
        result.unchecked.append("other keys of the copy may belong to the other nodes of the Redis Cluster")
        return result
    try:
        result.extra = await extra_keys(client, redis, originals.keys(), reported)
    except Forbidden as error:
        result.listing_error = error
        result.unchecked.append(f"keys that only the copy has could not be listed: {error}")
    return result


def _compare_keys(
    result: Comparison,
    redis: RedisSource,
    originals: dict[bytes, Fingerprint],
    copies: dict[bytes, Fingerprint],
    reported: Set[str],
) -> None:
    """Counts each key as equal or different in `result`. `reported` are the origins that have a problem already."""
    soon_ms = now_ms() + limits.IMPORT_DEADLINE_EARLY_MS_MAX
    for key in sorted(originals.keys() | redis.copied.keys()):
        original = originals.get(key)
        copy = copies.get(key)
        expires_at_ms = redis.copied[key] if original is None else original.expires_at_ms
        if original is None or copy is None:
            may_have_expired = expires_at_ms is not None and expires_at_ms <= soon_ms
            if redis.origin(key) in reported or may_have_expired:
                continue
            reason = "it was deleted in Redis during the copy" if original is None else _MISSING
        elif key in redis.with_expiring_fields:
            reason = _FIELD_TTLS
        elif original.digest != copy.digest:
            reason = "its contents differ"
        elif not same_deadline(expires_at_ms, copy.expires_at_ms, redis.started_ms):
            reason = "its time to live differs"
        else:
            result.equal += 1
            continue
        result.different.append(Problem(redis.origin(key), reason, by_rule=False))


async def _causes(client: AsyncClient, redis: RedisSource, different: list[Problem]) -> list[str]:
    """Explains the differences. Writers are the cause only of those that nothing else accounts for."""
    causes = []
    unexplained = [problem for problem in different if problem.reason != _FIELD_TTLS]
    if any(problem.reason == _FIELD_TTLS for problem in different):
        causes.append("Only whole keys expire here: give those fields keys of their own, or remove their deadlines.")

    missing = {problem.where for problem in unexplained if problem.reason == _MISSING}
    # Keys that were copied, and yet are missing, may have been evicted.
    lost = missing.intersection(map(redis.origin, redis.copied)) if missing else set()
    database = database_of(redis.prefix)
    if lost and (bound := await _eviction_bound(client, database)):
        causes.append(
            f"Database {database} evicts keys at its bound of {bound:,} bytes: to keep all, raise "
            f"{database_bytes_max(database)} with 'kv settings set', and repeat."
        )
        unexplained = [problem for problem in unexplained if problem.where not in lost]

    if unexplained:
        causes.append("Stop the writers of the Redis server and of the copy, and repeat.")
    return causes


async def _eviction_bound(client: AsyncClient, database: int) -> int:
    """The size in bytes at which a database evicts keys; 0 if it never does."""
    values = {name: setting["value"] for name, setting in (await client.settings())["settings"].items()}
    if not values.get(eviction_setting_name(database)):
        return 0
    return int(values.get(database_bytes_max(database), 0))


async def extra_keys(
    client: AsyncClient, redis: RedisSource, originals: Set[bytes], reported: Set[str]
) -> list[KeyInfo]:
    """The keys that only the copy has, except those that FLUSHDB spares, and the records of `once`."""
    extra = []
    database = database_of(redis.prefix)
    async for info in client.list_keys(redis.prefix, skip_protected=True):
        if info.key in originals or database_of(info.key) != database or redis.origin(info.key) in reported:
            continue
        # A copy expires a little later than its original.
        is_expiring = info.ttl_ms is not None and info.ttl_ms <= limits.IMPORT_DEADLINE_LATE_MS_MAX
        if not (is_expiring and info.key in redis.copied):
            extra.append(info)
    return await without_records_of_once(client, extra, redis.prefix)


async def delete_extra_keys(
    client: AsyncClient, summary: Summary, level: LevelName, in_flight: int, progress: Progress
) -> None:
    """Deletes the keys that only the copy has, one by one: a range could include a lock that was taken since.

    Raises CannotDelete if the source was empty, or has been emptied during the copy.
    """
    comparison = summary.comparison
    assert comparison is not None
    if not comparison.source_keys:
        raise CannotDelete(EMPTY_SOURCE)

    while batch := comparison.extra[-in_flight:]:
        await asyncio.gather(*(client.delete_keys(key=info.key, level=level) for info in batch))
        del comparison.extra[-in_flight:]
        summary.deleted += len(batch)
        progress.advance(units=len(batch))
