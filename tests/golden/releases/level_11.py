"""Writes entries whose results depend on feature level 11, and observes these results.

Each later version runs `observe` on the stored data, so it must keep sending the same requests.
"""

from tests.golden.releases.clients import LONG_S, HttpClient, redis

# Each named request is followed by a write that contradicts it, and that its repetition must not undo.
_NAMED_REQUESTS = (
    ("DELETE", "/v1/keys?prefix=deleted/", None),
    ("POST", "/v1/auth/roles", {"name": "removed"}),
    ("PUT", "/v1/settings/history_revisions_max", {"value": 40_000}),
)


def write(client: HttpClient, port: int) -> None:
    """Give a key a record that is newer than its value, and send named administrative requests."""
    redis(port, [f"SET kept/a v EX {LONG_S}", "SET kept/b v", f"EXPIRE kept/b {LONG_S}"])
    redis(port, ["SET deleted/string v", "RPUSH deleted/list v"])
    _send_named_requests(client)
    redis(port, ["SET deleted/later v"])
    client("DELETE", "/v1/auth/roles/removed")
    client("PUT", "/v1/settings/history_revisions_max", {"value": 50_000})

    observed = observe(client, port)
    sizes = observed["memory_bytes"]
    if sizes["kept/b"] <= sizes["kept/a"]:
        raise RuntimeError("the stamp of the value was not kept")
    if "deleted/later" not in sizes or observed["role_status"] != 404 or observed["setting"] != 50_000:
        raise RuntimeError("a named request was applied twice")


def _send_named_requests(client: HttpClient) -> None:
    for method, path, body in _NAMED_REQUESTS:
        client(method, path, body, {"Idempotency-Key": method})


def observe(client: HttpClient, _port: int) -> dict:
    """Repeat the named requests, and return what they could have changed. A value's stamp shows in its key's size."""
    _send_named_requests(client)
    role_status, _ = client.request("GET", "/v1/auth/roles/removed")
    return {
        "memory_bytes": {each["key"]: each["memory_bytes"] for each in client("GET", "/v1/keys?prefix=")["keys"]},
        "role_status": role_status,
        "setting": client("GET", "/v1/settings")["settings"]["history_revisions_max"]["value"],
    }
