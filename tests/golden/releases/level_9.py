"""Writes what feature level 9 stores, and observes it.

No request lists the order of eviction, pins or the owners of leases, so `observe` records their effects. The release
runs it on the process that wrote the data, and each later version on the stored data. It must therefore keep sending
the same requests.
"""

import time

from tests.golden.releases.clients import LONG_S, PASSWORD, HttpClient, exchange, redis, redis_connection, wait_until

OLD_PASSWORD = "an old password of tests"
POLICIES = {4: 1, 5: 2}  # of the databases that evict
BOUND_BYTES = 1 << 20
EXPIRY_MS = 2_000
_ACKNOWLEDGE = "return redis.call('XACK', KEYS[1], 'group', '1-1')"


def set_bound(client: HttpClient, database: int, size: int) -> None:
    """Set the bound of a Redis database."""
    client("PUT", f"/v1/settings/db{database}_bytes_max", {"value": size})


def write(client: HttpClient, port: int) -> dict:
    """Write everything, and enable auth. Returns the further arguments of `observe`."""
    for database, policy in POLICIES.items():
        _write_cache(client, port, database, policy)
    _write_steps(port)
    return {"before_expiry_ms": _write_expired_key(client, port), "lease": _write_users(client)}


def _write_cache(client: HttpClient, port: int, database: int, policy: int) -> None:
    """The order of use differs from those of the names and of the deadlines."""
    select, prefix = f"SELECT {database}", f"__db{database}__:"
    set_bound(client, database, BOUND_BYTES)
    client("PUT", f"/v1/settings/db{database}_evict", {"value": policy})
    names = ("evicted", "read", "c", "a", "b")
    writes = [f"SET {name} v EX {LONG_S - 100 * number}" for number, name in enumerate(names)]
    writes += ["RPUSH list a", f"EXPIRE list {LONG_S}", "SET permanent v", "SETNX lock-without-deadline v"]
    writes += [f"SET lock v NX EX {LONG_S}", "HSETNX hash-lock f v", f"EXPIRE hash-lock {LONG_S}"]
    redis(port, [select, *writes, f"SET large {'v' * 200} NX EX {LONG_S}"])
    imported = {"key": f"{prefix}imported", "type": "string", "value": ["v"], "ttl_ms": LONG_S * 1_000}
    client("POST", "/v1/restore", {"parts": [imported]})
    if _evict_next(client, database) != [f"{prefix}evicted"]:
        raise RuntimeError("the least recently used key was not evicted")
    set_bound(client, database, BOUND_BYTES)
    before = _applied_index(client)
    redis(port, [select, "GET read"])
    wait_until(lambda: _applied_index(client) > before, "the read is not in the log")


def _applied_index(client: HttpClient) -> int:
    return client("GET", "/v1/cluster")["members"][0]["applied_index"]


def _write_steps(port: int) -> None:
    """A pipelined batch with several revisions, puts that replace other types, and a guard on a pending event."""
    with redis_connection(port) as connection:
        exchange(connection, ["INCR piped", "RPUSH piped-list a", "INCR piped", f"SET piped-ttl v EX {LONG_S}"])
    redis(port, ["RPUSH was-list a", "SET was-list v", "XADD was-stream 1-1 f v", f"SET was-stream v EX {LONG_S}"])
    events = ["XADD events 1-1 f v", "XADD events 1-2 f v", "XGROUP CREATE events group 0"]
    redis(port, [*events, "XREADGROUP GROUP group consumer STREAMS events >", f'EVAL "{_ACKNOWLEDGE}" 1 events'])


def _write_expired_key(client: HttpClient, port: int) -> int:
    """Returns a time between the stamp of its tombstone and its expiry."""
    redis(port, [f"SET expired v PX {EXPIRY_MS}"])
    halfway_ms = time.time_ns() // 1_000_000 + EXPIRY_MS // 2
    wait_until(lambda: not client("GET", "/v1/keys?key=expired")["keys"], "a key does not expire")
    return halfway_ms


def _write_users(client: HttpClient) -> int:
    """Narrow verbs, old passwords, and a lease with a key that its owner may not delete. Returns the lease."""
    client("POST", "/v1/auth/roles", {"name": "narrow"})
    for verb in ("publish", "subscribe", "consume", "lease"):
        client("POST", "/v1/auth/roles/narrow/grant", {"verbs": [verb], "prefix": verb})
    for user, keep_old_s in (("owner", 86_400), ("other", 0)):
        client("POST", "/v1/auth/users", {"name": user, "password": OLD_PASSWORD})
        client("POST", f"/v1/auth/users/{user}/grant", {"role": "narrow"})
        client("PUT", f"/v1/auth/users/{user}/password", {"password": PASSWORD, "keep_old_seconds": keep_old_s})
    client("POST", "/v1/auth/enable", {"password": PASSWORD})
    client.log_in()
    lease = _client_of(client, "owner")("POST", "/v1/leases", {"ttl_seconds": LONG_S})["id"]
    client("PUT", f"/v1/kv/attached?lease={lease}", b"by root")
    return lease


def _client_of(client: HttpClient, user: str) -> HttpClient:
    other = HttpClient(client.url)
    other.log_in(user)
    return other


def observe(client: HttpClient, port: int, *, before_expiry_ms: int, lease: int) -> dict:
    """Return the effects of what `write` has stored. This revokes the lease, and evicts keys."""
    with client.open("GET", "/livez") as response:
        lineage = {name: response.headers.get(name) for name in ("KV-Began", "KV-Restored")}
    users = ("other", "owner")
    commands = ["LRANGE piped-list 0 -1", "TYPE was-list", "TYPE was-stream", "XPENDING events group"]
    commands += ["SELECT 4", f"EXPIRE lock-without-deadline {LONG_S}"]
    return {
        "lineage": lineage,
        "uncounted_bytes": client.metric("kv_data_uncounted_bytes"),
        "revision_before_expiry": client("GET", f"/v1/revision?at_ms={before_expiry_ms}")["revision"],
        "redis": redis(port, [f"AUTH {client.token}", *commands])[1:],
        "login_with_old_password": {
            user: client.request("POST", "/v1/auth/token", {"user": user, "password": OLD_PASSWORD})[0]
            for user in users
        },
        "revocation": {user: _client_of(client, user).request("DELETE", f"/v1/leases/{lease}")[0] for user in users},
        "caches": [_evict_all(client, database) for database in POLICIES],
    }


def _evict_all(client: HttpClient, database: int) -> dict:
    size, evicted = _size(client, database), []
    while keys := _evict_next(client, database):
        evicted += keys
    set_bound(client, database, 1)  # the most recently used key stays unless it is larger than the bound
    return {"bytes": size, "evicted": evicted, "spared": _keys(client, database)}


def _evict_next(client: HttpClient, database: int) -> list:
    """Lower the bound of a database to its size, and return the keys that it evicts."""
    before = _keys(client, database)
    set_bound(client, database, _size(client, database) or 1)
    return sorted(set(before) - set(_keys(client, database)))


def _size(client: HttpClient, database: int) -> int:
    return client.metric(f'kv_database_bytes{{database="{database}"}}')


def _keys(client: HttpClient, database: int) -> list:
    return [each["key"] for each in client("GET", f"/v1/keys?prefix=__db{database}__:")["keys"]]
