"""Writes entries whose results depend on feature level 15, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

import base64
import time

from tests.golden.releases.clients import LONG_S, HttpClient
from tests.golden.releases.level_14 import hours_to_live

_RANGE_COUNT = 1_010  # more than level 14 keeps marks of


def write(client: HttpClient, _port: int) -> None:
    """Put a deleted key again, give one key an unrenewed lease and one a renewed lease, and delete many ranges."""
    client("PUT", "/v1/kv/again", b"old")
    client("DELETE", "/v1/kv/again")
    time.sleep(0.05)
    while_deleted_ms = time.time_ns() // 1_000_000
    time.sleep(0.05)
    client("PUT", "/v1/kv/again", b"%d" % while_deleted_ms)

    for key in ("unrenewed", "renewed"):
        client("PUT", f"/v1/kv/{key}?ttl_seconds={LONG_S}", b"v")
    client("POST", f"/v1/leases/{_records(client)['renewed']['lease']}/keepalive")

    for number in range(_RANGE_COUNT):
        client("DELETE", f"/v1/kv?prefix=gone/{number}/")


def observe(client: HttpClient, _port: int) -> dict:
    """Return the revision at which `again` was deleted, and the times to live."""
    while_deleted_ms = int(base64.b64decode(_records(client)["again"]["value_base64"]))
    revision = client("GET", f"/v1/revision?at_ms={while_deleted_ms}")["revision"]
    return {"revision_while_deleted": revision, "hours_to_live": hours_to_live(client)}


def _records(client: HttpClient) -> dict:
    return {record["key"]: record for record in client("GET", "/v1/kv?prefix=")["records"]}
