"""Writes entries whose results depend on feature level 16, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

from tests.golden.releases.clients import LONG_S, HttpClient, redis, wait_until
from tests.golden.releases.level_14 import hours_to_live

_LARGE_COUNT = 200  # of steps: more than a small transaction takes


def write(client: HttpClient, port: int) -> None:
    """Put with times to live, compare many keys, delete next to other types, and read too much under a name."""
    _transact(client, then=[_put("long", ttl_seconds=LONG_S), _put("expired", ttl_seconds=0.001)])
    wait_until(lambda: "expired" not in hours_to_live(client), "the key does not expire")

    # Each comparison leaves a key that shows its outcome.
    since = _transact(client, then=[_put("app/a.yaml"), _put("app/b.txt")])["revision"]
    lease = client("POST", "/v1/leases", {"ttl_seconds": LONG_S})["id"]
    _transact(client, then=[_put("app/lock.yaml", lease=lease), _put("app/b.txt")])
    comparisons = {
        "keys": {"keys": ["app/a.yaml", "app/absent"]},
        "prefix": {"prefix": "app/"},
        "patterns": {"prefix": "app/", "patterns": ["*.yaml"]},
        "exceptions": {"prefix": "app/", "except_keys": ["app/b.txt"]},
    }
    for name, keys in comparisons.items():
        branches = {"then": [_put(f"held/{name}")], "else": [_put(f"failed/{name}")]}
        _transact(client, unchanged={"since": since, **keys}, **branches)

    # The history keeps the time that the lease of this key had left.
    client("PUT", f"/v1/kv/lost-lease?ttl_seconds={LONG_S}", b"v")
    client("DELETE", "/v1/kv/lost-lease")

    redis(port, ["SET refused/string v", "HSET refused/hash f v", "SET left/string v", "HSET left/hash f v"])
    client("DELETE", "/v1/kv?prefix=left/&strings_only=true")
    client("PUT", "/v1/kv/large", b"v" * 70_000)


def observe(client: HttpClient, _port: int) -> dict:
    """Send the named writes that are refused. Return their errors, and the keys with their times to live."""
    large = [{"op": "get", "key": "large"}, *(_put(f"never/{number}") for number in range(_LARGE_COUNT))]
    requests = {
        "key": ("DELETE", "/v1/kv/refused/hash", None),
        "range": ("DELETE", "/v1/kv?prefix=refused/", None),
        "step": ("POST", "/v1/txn", {"then": [_put("never"), {"op": "delete_range", "prefix": "refused/"}]}),
        "large": ("POST", "/v1/txn", {"then": large}),
    }
    errors = {name: client.request(*each, {"Idempotency-Key": name})[1]["code"] for name, each in requests.items()}
    return {"errors": errors, "hours_to_live": hours_to_live(client)}


def _put(key: str, **lifetime: float) -> dict:
    return {"op": "put", "key": key, "value": "v", **lifetime}


def _transact(client: HttpClient, **body: object) -> dict:
    return client("POST", "/v1/txn", body)
