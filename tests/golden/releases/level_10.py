"""Writes entries whose results depend on feature level 10, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

from tests.golden.releases.clients import HttpClient, exchange, redis, redis_connection
from tests.golden.releases.level_9 import set_bound

CONSUMERS_MAX = 10_000
EVICTED_AT_ONCE = 1_000
BOUND_BYTES = 20_000
_SELECT_CACHE = "SELECT 6"


def write(client: HttpClient, port: int) -> None:
    """Let a list and a string outgrow a cache, and a group its limit of consumers."""
    _overfill_cache(client, port)
    _overfill_group(port)
    if len(observe(client, port)["evicted_consumers"]) != EVICTED_AT_ONCE:
        raise RuntimeError("the idle consumers were not evicted")


def _overfill_cache(client: HttpClient, port: int) -> None:
    """Below level 10, the older keys would be evicted."""
    set_bound(client, 6, BOUND_BYTES)
    client("PUT", "/v1/settings/db6_evict", {"value": 2})
    third = "v" * (BOUND_BYTES // 3)
    writes = ["SET oldest v", f"SET older {third}", *[f"RPUSH list {third}"] * 2, f"SET string {'v' * BOUND_BYTES}"]
    *_, (_, kept), (_, size) = redis(port, [_SELECT_CACHE, *writes, "EXISTS oldest older", "DBSIZE"])
    if not kept == size == ":2\r\n":
        raise RuntimeError("the oversized keys were not evicted first")


def _overfill_group(port: int) -> None:
    """The least recently seen consumer has a pending event, and the order of the others is not that of their names."""
    redis(port, ["XADD crowded 1-1 f v", "XGROUP CREATE crowded group 0"])
    redis(port, ["XREADGROUP GROUP group busy STREAMS crowded >"])
    creations = [f"XGROUP CREATECONSUMER crowded group {number}" for number in range(CONSUMERS_MAX - 1)]
    with redis_connection(port) as connection:
        for start in range(0, len(creations), EVICTED_AT_ONCE):
            exchange(connection, ["MULTI", *creations[start : start + EVICTED_AT_ONCE], "EXEC"])
    redis(port, ["XADD crowded 1-2 f v", "XREADGROUP GROUP group newest STREAMS crowded >"])


def observe(client: HttpClient, port: int) -> dict:
    """Return what the evictions have left."""
    (group,) = client("GET", "/v1/streams/crowded/info")["groups"]
    consumers = {consumer["name"] for consumer in group["consumers"]}
    return {
        "evicted_consumers": [number for number in range(CONSUMERS_MAX - 1) if str(number) not in consumers],
        "other_consumers": sorted(name for name in consumers if not name.isdecimal()),
        "redis": redis(port, ["XPENDING crowded group", _SELECT_CACHE, "KEYS *"]),
    }
