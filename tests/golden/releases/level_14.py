"""Writes entries whose results depend on feature level 14, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

from tests.golden.releases.clients import LONG_S, HttpClient, redis, wait_until

HOUR_S = 3_600


def write(client: HttpClient, port: int) -> None:
    """Make writes at level ONE with a time to live: one that has ended, one that was removed, and two that run."""
    _send_named_write(client)
    redis(port, ["KV.LEVEL one", "SET expired v PX 1", "SET kept v EX 1", "SET kept v", f"SETEX redis {2 * HOUR_S} v"])
    wait_until(lambda: "expired" not in hours_to_live(client), "the key does not expire")


def observe(client: HttpClient, _port: int) -> dict:
    """Repeat the named write, which must change nothing. Return the keys with their revisions and times to live."""
    _send_named_write(client)
    page = client("GET", "/v1/kv?prefix=")  # it also waits for the writes at level ONE
    return {
        "revisions": {record["key"]: record["mod_revision"] for record in page["records"]},
        "hours_to_live": hours_to_live(client),
    }


def hours_to_live(client: HttpClient) -> dict:
    """The remaining time of each key, rounded so that it does not change during a test; 0 for none."""
    keys = client("GET", "/v1/keys?prefix=&limit=1000")["keys"]
    return {info.get("key"): round((info["ttl_ms"] or 0) / 1000 / HOUR_S) for info in keys}


def _send_named_write(client: HttpClient) -> None:
    client("PUT", f"/v1/kv/named?level=one&ttl_seconds={LONG_S}", b"v", {"Idempotency-Key": "expiring write"})
