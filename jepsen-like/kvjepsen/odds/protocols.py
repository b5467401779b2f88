"""Each kind of request (kinds.py) as clients send it to a real node, through every protocol that has that kind.

etcd's API is called through its JSON gateway, which needs no optional package. No request is retried here.
"""

import base64
import json
from collections.abc import Awaitable, Callable
from typing import Any, Final
from urllib.parse import quote

from kvcluster.topology import NodeSpec
from kvjepsen.odds.kinds import SETTING_NAME, TTL_S, Request, setting_value
from kvjepsen.run.connection import Connection, HttpResponse
from kvstore.errors import CannotConnect, ConnectionLost, InternalError, KvError, LocalError, NotFound, from_problem
from kvstore.etcd.errors import to_store_error
from kvstore.redis.client import RedisClient

_JSON_HEADERS: Final = {"Accept": "application/json", "Content-Type": "application/json"}


async def request_once(port: int, method: str, target: str, body: bytes = b"") -> HttpResponse:
    """Send one HTTP request on a new connection. Raises CannotConnect or ConnectionLost."""
    try:
        connection = await Connection.open(port)
    except OSError as error:
        raise CannotConnect(f"port {port}: {error}") from error
    try:
        return await connection.request(method, target, body, _JSON_HEADERS)
    except (OSError, EOFError) as error:
        raise ConnectionLost(f"port {port}: {error!r}") from error
    finally:
        connection.close()


# -- HTTP


async def _http(node: NodeSpec, request: Request, method: str, path: str, body: Any = None, query: str = "") -> Any:
    target = f"/v1/{path}?timeout_ms={max(int(request.left_s * 1000), 1)}{query}"
    response = await request_once(node.http_port, method, target, b"" if body is None else json.dumps(body).encode())
    if response.status >= 300:
        raise from_problem(response.json())
    return response.json()


async def _http_ttl(node: NodeSpec, request: Request) -> None:
    await _http(node, request, "PUT", f"kv/{request.key}", request.value, f"&ttl_seconds={TTL_S}")


async def _http_lease(node: NodeSpec, request: Request) -> None:
    lease = await _http(node, request, "POST", "leases", {"ttl_seconds": TTL_S})
    await _http(node, request, "PUT", f"kv/{request.key}", request.value, f"&lease={lease['id']}")


async def _http_transaction(node: NodeSpec, request: Request) -> None:
    absent = {"key": request.key, "target": "exists", "to": False}
    put = {"op": "put", "key": request.key, "value": request.value}
    await _http(node, request, "POST", "txn", {"compare": [absent], "then": [put]})


async def _http_event(node: NodeSpec, request: Request) -> None:
    await _http(node, request, "POST", f"streams/{quote(request.key, safe='')}", {"fields": {"value": request.value}})


async def _http_collection(node: NodeSpec, request: Request) -> None:
    part = {"key": request.key, "type": "list", "value": [request.value]}
    await _http(node, request, "POST", "restore", {"parts": [part]})


async def _http_setting(node: NodeSpec, request: Request) -> None:
    await _http(node, request, "PUT", f"settings/{SETTING_NAME}", {"value": setting_value(request.key)})


async def _http_read(node: NodeSpec, request: Request) -> bytes | None:
    try:
        return base64.b64decode((await _http(node, request, "GET", f"kv/{request.key}"))["value_base64"])
    except NotFound:
        return None


# -- Redis


async def _redis(node: NodeSpec, request: Request, *commands: tuple[str, ...]) -> Any:
    """Send the commands as one pipeline, and return the last reply."""
    assert node.redis is not None
    async with RedisClient(node.redis) as client:
        encoded = (tuple(word.encode() for word in command) for command in commands)
        replies = await client.request(*encoded, timeout_s=request.left_s)
    for reply in replies:
        if isinstance(reply, (KvError, LocalError)):
            raise reply
    return replies[-1]


async def _redis_put(node: NodeSpec, request: Request) -> None:
    await _redis(node, request, ("SET", request.key, request.value))


async def _redis_ttl(node: NodeSpec, request: Request) -> None:
    await _redis(node, request, ("SET", request.key, request.value, "EX", str(TTL_S)))


async def _redis_transaction(node: NodeSpec, request: Request) -> None:
    await _redis(node, request, ("MULTI",), ("SET", request.key, request.value, "NX"), ("EXEC",))


async def _redis_event(node: NodeSpec, request: Request) -> None:
    await _redis(node, request, ("XADD", request.key, "*", "value", request.value))


async def _redis_collection(node: NodeSpec, request: Request) -> None:
    await _redis(node, request, ("HSET", request.key, "value", request.value))


async def _redis_read(node: NodeSpec, request: Request) -> bytes | None:
    value: bytes | None = await _redis(node, request, ("GET", request.key))
    return value


# -- etcd


async def _etcd(node: NodeSpec, path: str, body: dict[str, Any]) -> Any:
    assert node.etcd_port is not None
    response = await request_once(node.etcd_port, "POST", f"/v3/{path}", json.dumps(body).encode())
    if response.status != 200:
        message = response.json()["message"]
        raise to_store_error(message, read=path == "kv/range") or InternalError(message)
    return response.json()


def _etcd_key(request: Request) -> dict[str, str]:
    return {"key": base64.b64encode(request.key.encode()).decode()}


def _etcd_record(request: Request) -> dict[str, str]:
    return {**_etcd_key(request), "value": base64.b64encode(request.value.encode()).decode()}


async def _etcd_put(node: NodeSpec, request: Request) -> None:
    await _etcd(node, "kv/put", _etcd_record(request))


async def _etcd_lease(node: NodeSpec, request: Request) -> None:
    lease = await _etcd(node, "lease/grant", {"TTL": TTL_S})
    await _etcd(node, "kv/put", {**_etcd_record(request), "lease": lease["ID"]})


async def _etcd_transaction(node: NodeSpec, request: Request) -> None:
    absent = {**_etcd_key(request), "target": "CREATE", "create_revision": 0}
    await _etcd(node, "kv/txn", {"compare": [absent], "success": [{"request_put": _etcd_record(request)}]})


async def _etcd_read(node: NodeSpec, request: Request) -> bytes | None:
    records = (await _etcd(node, "kv/range", _etcd_key(request))).get("kvs")
    return base64.b64decode(records[0]["value"]) if records else None


SENDERS: Final[dict[str, Callable[[NodeSpec, Request], Awaitable[bytes | None]]]] = {
    "http/ttl": _http_ttl,
    "http/lease": _http_lease,
    "http/transaction": _http_transaction,
    "http/event": _http_event,
    "http/collection": _http_collection,
    "http/setting": _http_setting,
    "http/read": _http_read,
    "redis/put": _redis_put,
    "redis/ttl": _redis_ttl,
    "redis/transaction": _redis_transaction,
    "redis/event": _redis_event,
    "redis/collection": _redis_collection,
    "redis/read": _redis_read,
    "etcd/put": _etcd_put,
    "etcd/lease": _etcd_lease,
    "etcd/transaction": _etcd_transaction,
    "etcd/read": _etcd_read,
}
