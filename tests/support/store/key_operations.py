"""Every operation of the three protocols that can affect a key, as a function of a `Target`."""

import asyncio
import json
import shlex
from hashlib import sha1
from urllib.parse import quote

from kvjepsen.simulator.redis.client import Failure
from kvstore.model import commands
from kvstore.testing.loop import EPOCH_MS
from tests.support.servers.etcd_server import b64

OLD = "5"
_SOON_MS = EPOCH_MS + 900_000


class Target:
    """The key K and its neighbour T in database 1, as the clients of one node use them."""

    def __init__(self, protocols, node, folder):
        self.protocols = protocols
        self.node = node
        self._folder = folder
        self.prefix = f"__db1__:{folder}/"
        self.key = self.prefix + "K"
        self.path = f"/v1/kv/{quote(self.key, safe='')}"
        self.lease = None

    async def http(self, method, path, body="", headers=(), node=None):
        if isinstance(body, dict):
            body = json.dumps(body)
            headers = {"Content-Type": "application/json"}
        reply = await self.protocols.http(node or self.node, method, path, headers, body.encode())
        # etcd's gateway reports a missing key with 400.
        assert reply.status in (200, 201, 202, 404, 409, 412) or path.startswith("/v3/"), (path, reply.body)
        return reply

    async def json(self, method, path, body=""):
        return json.loads((await self.http(method, path, body)).body)

    async def redis(self, text):
        """Send the commands between the semicolons, and return the last reply."""
        names = {name: f"{self._folder}/{name}" for name in "KT"}
        pipeline = [tuple(names.get(word, word) for word in shlex.split(each)) for each in text.split(";")]
        connection = await self.protocols.connect(self.node)
        replies = await connection.request(("SELECT", 1), *pipeline, timeout_s=20)
        connection.close()

        for error in (reply for reply in replies if isinstance(reply, Failure)):
            assert not error.transient, (text, error)
            assert not any(typo in error.text for typo in ("unknown", "syntax", "wrong number")), (text, error)
        return repr(replies[-1]).replace(self._folder, "")

    async def write(self, op):
        await self.protocols.cluster.request(self.node, lambda node: node.write(op, timeout_s=5))

    async def grant(self, ttl_s=600):
        return (await self.json("POST", "/v1/leases", {"ttl_seconds": ttl_s}))["id"]


def redis(text):
    return lambda target: target.redis(text)


def redis_rows(*texts):
    return {text: redis(text) for text in texts}


def http(method, value="", query="", headers=()):
    async def send(target):
        return (await target.http(method, target.path + query, value, headers)).status

    return send


def compare_and(method, change):
    async def send(target):
        read = await target.http("GET", target.path)
        if read.status != 200:
            return read.status

        write = http(method, change(read.body.decode()), headers={"If-Match": read.headers["ETag"]})
        return read.body, await write(target)

    return send


def delete_range(path, query=""):
    async def send(target):
        return (await target.json("DELETE", f"{path}?prefix={quote(target.prefix)}{query}"))["deleted"]

    return send


async def refused_range_delete(target):
    await target.redis("HSET T f 1")
    reply = await target.http("DELETE", f"/v1/kv?prefix={quote(target.prefix)}")
    assert reply.status == 409


def transaction(comparison, **step):
    async def send(target):
        compare = [{**comparison, "key": target.key}] if comparison else []
        body = {"compare": compare, "then": [{**step, "key": target.prefix + step["key"]}]}
        return (await target.json("POST", "/v1/txn", body)).get("succeeded")

    return send


def restore(kind, value):
    async def send(target):
        part = {"key": target.key, "type": kind, "value": value}
        return (await target.http("POST", "/v1/restore", {"parts": [part]})).status

    return send


def etcd(method, **fields):
    async def send(target):
        response = await target.json("POST", f"/v3/kv/{method}", {"key": b64(target.key), **fields})
        return response.get("code"), response.get("deleted"), response.get("prev_kv", {}).get("value")

    return send


def on_lease(method, suffix=""):
    async def send(target):
        return target.lease and (await target.http(method, f"/v1/leases/{target.lease}{suffix}")).status

    return send


def put_with_lease(value):
    async def send(target):
        target.lease = await target.grant()
        return await http("PUT", value, f"?lease={target.lease}")(target)

    return send


async def attach_lease(target, ttl_s=600):
    lease = await target.json("POST", "/v3/lease/grant", {"TTL": ttl_s})
    return await etcd("put", ignore_value=True, lease=lease["ID"])(target)


async def etcd_compare_and_put(target):
    key = b64(target.key)
    request = {
        "compare": [{"key": key, "target": "VALUE", "value": b64(OLD)}],
        "success": [{"request_put": {"key": key, "value": b64("6")}}],
    }
    return (await target.json("POST", "/v3/kv/txn", request)).get("succeeded")


async def append_event(target):
    path = target.path.replace("/kv/", "/streams/")
    return (await target.http("POST", path, {"id": "2-1", "fields": {"f": "2"}})).status


async def expire(target):
    await target.redis("PEXPIRE K 100")
    await asyncio.sleep(1)


async def expire_lease(target):
    await attach_lease(target, ttl_s=2)
    await asyncio.sleep(4)


async def evict(target):
    for name, value in (("db1_evict", 2), ("db1_bytes_max", 1), ("db1_bytes_max", 0)):
        await target.write(commands.set_setting(name, value))


async def drop_other_tombstones(target):
    await target.write(commands.set_setting("tombstones_max", 1_000))
    await target.http("POST", "/v1/batch", {"ops": [{"op": "put", "key": f"x/{n}", "value": ""} for n in range(1_100)]})
    await target.http("DELETE", "/v1/kv?prefix=x/")


async def compact(target):
    empty_page = await target.json("GET", "/v1/kv?prefix=none")
    await target.write(commands.compact(empty_page["revision"]))


def _if_old(call):
    return f"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call({call}) else return 0 end"


_RENEW = _if_old("'pexpire', KEYS[1], ARGV[2]")
_RELEASE = _if_old("'del', KEYS[1]")
_EXISTS = {"target": "exists", "to": True}
_IS_OLD = {"target": "value", "to": OLD}

SET_THE_OLD_VALUE = {
    **redis_rows(
        *("SET K 5", "SET K 5 XX", "SET K 5 KEEPTTL", "GETSET K 5", "SET T 5; RENAME T K"),
        *("MULTI; SET K 5; EXPIRE K 900; EXEC", "MULTI; GET K; SETEX K 600 5; EXEC"),
        *("SET K 5 XX KEEPTTL", "SET K 5 GET KEEPTTL", "MULTI; SET K 5 KEEPTTL; SETRANGE K 0 5; EXEC"),
    ),
    "put of the old value": http("PUT", OLD),
    "put of the old value with a time to live": http("PUT", OLD, "?ttl_seconds=600"),
    "put of the old value with a lease": put_with_lease(OLD),
    "put of the old value if present": http("PUT", OLD, headers={"If-Match": "*"}),
    "txn: if present, put the old value": transaction(_EXISTS, op="put", key="K", value=OLD),
    "etcd: put of the old value with ignore_lease": etcd("put", value=b64(OLD), ignore_lease=True),
    "etcd: the same with prev_kv": etcd("put", value=b64(OLD), ignore_lease=True, prev_kv=True),
}
"""These write the value, although it may look unchanged."""

END_THE_OLD_VALUE = {
    **redis_rows("RENAME K T", "RENAMENX K T"),
    "revocation of the lease": on_lease("DELETE"),
    "expiry of the lease": expire_lease,
    "expiry": expire,
}
"""These are no deletions, although the key is gone."""

DELETE_UNCONDITIONALLY = {
    **redis_rows(
        *("DEL K", "UNLINK K T", "SUNIONSTORE K T", "SET K 6 PXAT 1", "MULTI; SET K 6; DEL K; EXEC"),
        *("DEL K; XADD K 2-1 f 2", "MULTI; DEL K; XADD K 2-1 f 2; EXEC"),
        """EVAL "return redis.call('del', KEYS[1])" 1 K""",
    ),
    "delete": http("DELETE"),
    "delete of a range": delete_range("/v1/kv", "&strings_only=true"),
    "delete of all types": delete_range("/v1/keys"),
    "txn: delete": transaction(comparison=None, op="delete", key="K"),
    "etcd: delete": etcd("deleterange"),
    "etcd: delete of a range": lambda target: etcd("deleterange", range_end=b64(target.prefix + "Z"))(target),
}
"""These delete the value, even if they find none."""

ON_ONE_KEY = {
    **DELETE_UNCONDITIONALLY,
    **SET_THE_OLD_VALUE,
    **END_THE_OLD_VALUE,
    **redis_rows(
        *("PING", "GET K", "TOUCH K", "GETEX K", "PUBLISH K a", "SET K 6", "SET K 6 EX 600", "SET K 6 KEEPTTL"),
        *("SET K 6 NX", "SET K 6 XX", "SET K 6 GET", "SETNX K 6", "SETEX K 600 6", "PSETEX K 600000 6"),
        *("MSET K 6 T 6", "MSETNX K 6 T 6", "GETSET K 6", "GETDEL K"),
        *("EXPIRE K 900", "PEXPIRE K 900000", f"EXPIREAT K {_SOON_MS // 1_000}", f"PEXPIREAT K {_SOON_MS}"),
        *("EXPIRE K 900 NX", "EXPIRE K 900 XX", "EXPIRE K 900 GT", "EXPIRE K 300 LT", "EXPIRE K 0", "PERSIST K"),
        *("GETEX K EX 900", "GETEX K PERSIST", "EXPIRE K 900; EXPIRE K 800", "SET K 6; EXPIRE K 900"),
        *("APPEND K 1", "APPEND K ''", "SETRANGE K 0 6", "SETRANGE K 0 5", "SETRANGE K 0 ''"),
        *("INCR K", "INCRBY K 0", "DECR K", "DECRBY K 2", "INCRBYFLOAT K 1.5", "INCRBYFLOAT K 0"),
        *("SETBIT K 6 1", "SETBIT K 7 1", "BITFIELD K INCRBY u8 0 1", "BITFIELD K GET u8 0"),
        *("BITOP OR K K", "BITOP NOT T K", "RENAME K K", "SET T 6; RENAME T K", "SET T 6; RENAMENX K T"),
        *("MULTI; RENAME K T; RENAME T K; EXEC", "MULTI; GET K; SET T 6; EXEC", "MULTI; SET K 6; RENAME K T; EXEC"),
        *("WATCH K; MULTI; EXPIRE K 900; EXEC", "MULTI; RPUSH K a; LPOP K; EXEC"),
        f'EVAL "{_RENEW}" 1 K 5 600000',
        f'SCRIPT LOAD "{_RELEASE}"; EVALSHA {sha1(_RELEASE.encode()).hexdigest()} 1 K 5',
        *("LPUSH K a", "RPUSH K a", "LPUSHX K a", "RPUSHX K a", "LPOP K", "RPOP K", "LMPOP 1 K LEFT"),
        *("BLPOP K 0.1", "BRPOP K 0.1", "BLMPOP 0.1 1 K LEFT", "LREM K 0 a", "LSET K 0 a", "LTRIM K 0 0"),
        *("LINSERT K BEFORE a b", "RPUSH T a; LMOVE T K LEFT LEFT", "RPUSH T a; RPOPLPUSH T K"),
        *("RPUSH T a; BLMOVE T K LEFT LEFT 0.1", "RPUSH T a; BRPOPLPUSH T K 0.1"),
        *("HSET K g 2", "HMSET K g 2", "HSETNX K g 2", "HDEL K f", "HINCRBY K f 1", "HINCRBYFLOAT K f 1.5"),
        *("SADD K a", "SREM K a", "SPOP K", "SADD T a; SMOVE T K a"),
        *("SADD T a; SUNIONSTORE K T", "SADD T a; SINTERSTORE K T", "SADD T a; SDIFFSTORE K T"),
        *("ZADD K 1 a", "ZINCRBY K 1 a", "ZREM K a", "ZADD T 1 a; ZINTERSTORE K 1 T", "ZADD T 1 a; ZUNIONSTORE K 1 T"),
        *("ZREMRANGEBYRANK K 0 1", "ZREMRANGEBYSCORE K 0 1", "ZREMRANGEBYLEX K - +"),
        *("ZPOPMIN K", "ZPOPMAX K", "ZMPOP 1 K MIN", "BZPOPMIN K 0.1", "BZPOPMAX K 0.1", "BZMPOP 0.1 1 K MIN"),
        *("XADD K 2-1 f 2", "XDEL K 1-1", "XTRIM K MAXLEN 0", "XGROUP CREATE K g 0 MKSTREAM", "XACK K g 1-1"),
        "XGROUP CREATE K g 0; XREADGROUP GROUP g c STREAMS K >; XGROUP DESTROY K g",  # its times differ in each twin
        *("XCLAIM K g c 0 1-1", "XAUTOCLAIM K g c 0 0"),
    ),
    "put": http("PUT", "6"),
    "put with a time to live": http("PUT", "6", "?ttl_seconds=600"),
    "put with a lease": put_with_lease("6"),
    "put if absent": http("PUT", "6", headers={"If-None-Match": "*"}),
    "put if present": http("PUT", "6", headers={"If-Match": "*"}),
    "put that fails": http("PUT", "6", headers={"If-Match": '"999999"'}),
    "compare and set": compare_and("PUT", lambda value: value + "1"),
    "compare and set the same": compare_and("PUT", lambda value: value),
    "compare and delete": compare_and("DELETE", lambda _: ""),
    "delete that fails": http("DELETE", headers={"If-Match": '"999999"'}),
    "delete of a range that fails": refused_range_delete,
    "txn: put": transaction(comparison=None, op="put", key="K", value="6"),
    "txn: put with a time to live": transaction(comparison=None, op="put", key="K", value="6", ttl_seconds=600),
    "txn: if present, put another": transaction(_EXISTS, op="put", key="T", value="6"),
    "txn: if old, put old": transaction(_IS_OLD, op="put", key="K", value=OLD, keep_lease=True),
    "import of a string": restore("string", ["6"]),
    "append of an event": append_event,
    "import of a list": restore("list", ["a"]),
    "keepalive": on_lease("POST", "/keepalive"),
    "etcd: put": etcd("put", value=b64("6")),
    "etcd: put with prev_kv": etcd("put", value=b64("6"), prev_kv=True),
    "etcd: put with ignore_lease": etcd("put", value=b64("6"), ignore_lease=True),
    "etcd: attach a lease": attach_lease,
    "etcd: detach the lease": etcd("put", ignore_value=True),
    "etcd: if old, put": etcd_compare_and_put,
}

ON_ALL_KEYS = {
    **redis_rows("FLUSHDB", "FLUSHALL"),
    "eviction": evict,
    "compaction": compact,
    "deletion of other keys": drop_other_tombstones,
}
