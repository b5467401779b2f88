"""Writes entries whose results depend on feature level 12, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

from tests.golden.releases.clients import HttpClient, redis


def write(client: HttpClient, port: int) -> None:
    """Leave a delete mark with each kind of operation that can."""
    redis(port, ["SET found v", "DEL found absent/redis", "FLUSHDB", "SET kept v"])
    client.request("DELETE", "/v1/kv/absent")
    client("DELETE", "/v1/kv?prefix=strings/")
    client("DELETE", "/v1/keys?prefix=all-types/")
    client("POST", "/v1/txn", {"compare": [], "then": [{"op": "delete", "key": "absent/txn"}]})
    client("DELETE", "/v1/kv/hinted?level=one")

    if not observe(client, port)["delete_marks_bytes"]:
        raise RuntimeError("the deletes have left no marks")


def observe(client: HttpClient, _port: int) -> dict:
    """Return the keys, the revision, which marks do not raise, and the size of the marks."""
    page = client("GET", "/v1/kv?prefix=")  # it also waits for the write at level ONE
    return {
        "keys": [record["key"] for record in page["records"]],
        "revision": page["revision"],
        "delete_marks_bytes": client.metric('kv_state_bytes{table="delete_marks"}'),
    }
