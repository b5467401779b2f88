"""The table of the requests that trials send: each kind, in each protocol that has it, with the levels that it takes.

A row is named PROTOCOL/KIND, such as `redis/list write`. It says what the request does to its key, and probes.py judges
it by that alone. No key is the prefix of another, so a range with `$key` as its prefix has only that key.
"""

import json
import math
import zlib
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from kvjepsen.odds.plan import LEVELS
from kvjepsen.odds.protocols import NEW, OLD, Etcd, Grpc, Http, Redis, Request, to_base64

# The setting that trials change. Its values are so high that it has no effect on them.
SETTING_NAME: Final = "tombstones_max"
# Trials that do not send the whole table send one of this many parts of it.
_PARTS: Final = 12
SHORT_TIMEOUT_S: Final = 0.05


class Content(Enum):
    """What a key holds. The values are the words for it in a finding."""

    ABSENT = "nothing"
    OLD = "the old value"
    NEW = "the new value"
    OTHER = "another value"
    PRESENT = "a value"

    @classmethod
    def of_value(cls, text: str) -> Content:
        """What a response shows, if it would include the key's value."""
        for value, content in ((NEW, cls.NEW), (OLD, cls.OLD)):
            if value in text or to_base64(value) in text:
                return content
        return cls.ABSENT

    @classmethod
    def of_stored(cls, key_type: str, elements: list[object]) -> Content:
        """What a key holds, given its part of a dump. A string must be exactly what was written."""
        if key_type == "string":
            return {NEW: cls.NEW, OLD: cls.OLD}.get(str(elements[0]), cls.OTHER)
        content = cls.of_value(json.dumps(elements))
        return cls.PRESENT if content is cls.ABSENT else content

    def agrees_with(self, other: Content) -> bool:
        """Whether both can describe the same key."""
        return self is other or (Content.PRESENT in (self, other) and Content.ABSENT not in (self, other))


@dataclass(frozen=True)
class Kind:
    """A row of the table. `holds` is the type of its key, or "" if only the outcome is judged.

    - `refusal_s_max` bounds its timeout where it has too few nodes.
    - `is_slow`: it may take long even at ONE, as a backup does while it waits for a snapshot.
    """

    name: str
    levels: tuple[str, ...]
    request: Request
    holds: str = "string"
    refusal_s_max: float = field(default=math.inf, kw_only=True)
    is_slow: bool = field(default=False, kw_only=True)

    @property
    def protocol(self) -> str:
        """The first part of the name."""
        return self.name.partition("/")[0]


@dataclass(frozen=True)
class Write(Kind):
    """A write that finds its key with `before`, and leaves it with `after`; None if that is not checked.

    The requests in `first` precede it, for the same key, each at its own level. They go to the same node, or with
    `moves` to the next live one.
    """

    before: Content = Content.ABSENT
    after: Content | None = Content.NEW
    first: tuple[tuple[Request, str], ...] = ()
    moves: bool = False


@dataclass(frozen=True)
class Read(Kind):
    """A read. Unless it has the key's value, its response has `mark` exactly if the key exists.

    - `follows`: it names an earlier write at this level, which it must therefore show at any node.
    - `shows_pending`: at ONE, it shows the node's pending writes.
    - `delay_s`: it is sure to show only writes of this age.
    """

    mark: str = ""
    follows: str = ""
    shows_pending: bool = True
    delay_s: float = 0.0

    def shows(self, text: str, key: str) -> Content:
        """What the response `text` says about `key`."""
        if not self.mark:
            return Content.of_value(text)
        return Content.PRESENT if self.mark.replace("$key", key) in text else Content.ABSENT


def _replace(name: str, levels: tuple[str, ...], request: Request) -> Write:
    return Write(name, levels, request, before=Content.OLD)


def _delete(name: str, levels: tuple[str, ...], request: Request, holds: str = "string") -> Write:
    return Write(name, levels, request, holds, before=Content.OLD, after=Content.ABSENT)


def _unchecked(name: str, levels: tuple[str, ...], request: Request, holds: str = "") -> Write:
    """A write of which only the outcome is judged. If it `holds` a type, it needs an existing key."""
    return Write(name, levels, request, holds, before=Content.OLD if holds else Content.ABSENT, after=None)


def _batch(operation: str) -> Http:
    return Http("POST /v1/batch", f'{{"ops": [{{"key": "$key", {operation}}}]}}')


_ONE: Final = ("one",)
_QUORUM: Final = ("quorum",)
_ONE_QUORUM: Final = ("one", "quorum")
_QUORUM_ALL: Final = ("quorum", "all")

_PUT: Final = Http("PUT /v1/kv/$key", "$new")
_DELETE: Final = Http("DELETE /v1/kv/$key")
_PENDING_PUT: Final = ((Http("PUT /v1/kv/$key", "$old"), "one"),)
_NAMED_PUT: Final = Http("PUT /v1/kv/$key", "$old", "Idempotency-Key: $key")
_SWAP: Final = Http(
    "POST /v1/txn",
    '{"compare": [{"key": "$key", "target": "value", "to": "$old"}], '
    '"then": [{"op": "put", "key": "$key", "value": "$new"}]}',
)
_SWAP_OTHERWISE: Final = Http(
    "POST /v1/txn",
    '{"compare": [{"key": "$key", "target": "value", "to": "$new"}], '
    '"else": [{"op": "put", "key": "$key", "value": "$new"}]}',
)
_READ_AND_DELETE: Final = Http(
    "POST /v1/txn", '{"then": [{"op": "get", "key": "$key"}, {"op": "delete", "key": "$key"}]}'
)
_MIXED_BATCH: Final = Http(
    "POST /v1/batch",
    '{"ops": [{"op": "put", "key": "$key-other", "value": "$old", "level": "one"}, '
    '{"op": "put", "key": "$key", "value": "$new", "level": "$level"}]}',
    adds_level=False,
)
_GRANT: Final = Http("POST /v1/leases", '{"ttl_seconds": 3600}', adds_level=False)
_SESSION: Final = Http("POST /v1/sessions", adds_level=False)
_UNLOCK: Final = 'if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) else return 0 end'
_ETCD_GRANT: Final = Etcd("lease/grant", '{"TTL": 3600}')
_ETCD_PUT: Final = '{"key": "$key64", "value": "$new64"}'
_ETCD_GET: Final = '{"key": "$key64", "serializable": $serializable}'
_ETCD_CREATE: Final = (
    '{"compare": [{"key": "$key64", "target": "MOD", "mod_revision": 0}], '
    '"success": [{"request_put": {"key": "$key64", "value": "$new64"}}]}'
)

PUT: Final = Write("http/put", LEVELS, _PUT)
"""The plain put. Its outcomes are those from which the availability of each level is computed."""
DELETE: Final = _delete("http/delete", LEVELS, _DELETE)
# These two follow a write that is pending at a dead node, so they are not in the table.
LATER_READ: Final = Read("http/read with KV-Pending", _QUORUM, Http("GET /v1/kv/$key", header="KV-Pending: $stamp"))
LATER_DELETE: Final = Write(
    "http/delete with KV-Stamp", _QUORUM, Http("DELETE /v1/kv/$key", header="KV-Stamp: $stamp"), after=Content.ABSENT
)
READ: Final = Read("http/read", LEVELS, Http("GET /v1/kv/$key"))
PLAIN: Final = (PUT, DELETE, READ)
BACKUP: Final = Read("http/backup", _ONE_QUORUM, Http("GET /v1/snapshot"), "", is_slow=True)
SETTING: Final = _unchecked(
    "http/setting", _QUORUM, Http(f"PUT /v1/settings/{SETTING_NAME}", '{"value": $number}', adds_level=False)
)

# fmt: off
WRITES: Final = (
    PUT,
    DELETE,
    _replace("http/overwrite", LEVELS, _PUT),
    Write("http/put without a level", _QUORUM, Http("PUT /v1/kv/$key", "$new", adds_level=False)),
    Write("http/put with a level in capitals", LEVELS, Http("PUT /v1/kv/$key?level=$LEVEL", "$new", adds_level=False)),
    Write("http/named put", LEVELS, Http("PUT /v1/kv/$key", "$new", "Idempotency-Key: $key")),
    _delete("http/named delete", LEVELS, Http("DELETE /v1/kv/$key", header="Idempotency-Key: $key")),
    Write("http/conditional put", _QUORUM_ALL, Http("PUT /v1/kv/$key", "$new", "If-None-Match: *")),
    _delete("http/conditional delete", _QUORUM_ALL, Http("DELETE /v1/kv/$key", header="If-Match: *")),
    Write("http/ttl", LEVELS, Http("PUT /v1/kv/$key?ttl_seconds=3600", "$new")),
    Write("http/lease", _QUORUM_ALL, Http("PUT /v1/kv/$key?lease=$id", "$new", needs=_GRANT)),
    Write("http/put in a session", _QUORUM_ALL, Http("PUT /v1/kv/$key", "$new", "KV-Session: $id/1/1", needs=_SESSION)),
    Write("http/batch put", LEVELS, _batch('"op": "put", "value": "$new"')),
    Write("http/batch ttl", LEVELS, _batch('"op": "put", "value": "$new", "ttl_seconds": 3600')),
    _delete("http/batch delete", LEVELS, _batch('"op": "delete"')),
    Write("http/batch of mixed levels", LEVELS, _MIXED_BATCH),
    _replace("http/transaction", _QUORUM_ALL, _SWAP),
    _replace("http/transaction whose condition fails", _QUORUM_ALL, _SWAP_OTHERWISE),
    _delete("http/transaction that reads and deletes", _QUORUM_ALL, _READ_AND_DELETE),
    _delete("http/range delete", _QUORUM_ALL, Http("DELETE /v1/kv?prefix=$key")),
    _delete("http/keys delete", _QUORUM_ALL, Http("DELETE /v1/keys?prefix=$key"), "hash"),
    Write("http/collection", _QUORUM_ALL,
          Http("POST /v1/restore", '{"parts": [{"key": "$key", "type": "list", "value": ["$new"]}]}'), "list"),
    Write("http/event", _QUORUM_ALL, Http("POST /v1/streams/$key", '{"fields": {"field": "$new"}}'), "stream"),
    _delete("http/stream delete", _QUORUM_ALL, Http("DELETE /v1/streams/$key"), "stream"),
    _unchecked("http/lease grant", _QUORUM, _GRANT),
    SETTING,

    # A write can time out before its node has noticed the fault. It may then be in a log, and take effect later.
    Write("http/put with a short timeout", _QUORUM_ALL, _PUT, refusal_s_max=SHORT_TIMEOUT_S),
    Write("http/named put with a short timeout", _QUORUM_ALL,
          Http("PUT /v1/kv/$key", "$new", "Idempotency-Key: $key"), refusal_s_max=SHORT_TIMEOUT_S),

    # A write that changes nothing reports what the key holds, so it needs a majority too.
    Write("http/delete of an absent key", _ONE_QUORUM, _DELETE, after=Content.ABSENT),
    Write("http/unmet condition", _QUORUM, Http("PUT /v1/kv/$key", "$new", "If-None-Match: *"),
          before=Content.OLD, after=Content.OLD),

    # A write follows the pending writes of its node, and at ALL those of every node.
    Write("http/put after a put at ONE", LEVELS, _PUT, first=_PENDING_PUT),
    Write("http/delete after a put at ONE", LEVELS, _DELETE, after=Content.ABSENT, first=_PENDING_PUT),
    Write("http/transaction after a put at ONE", _QUORUM_ALL, _SWAP, first=_PENDING_PUT),
    Write("http/transaction after a put at ONE elsewhere", ("all",), _SWAP, first=_PENDING_PUT, moves=True),

    # A repetition must meet its own level, and must not undo the write in between.
    Write("http/repetition of a put at ONE", _QUORUM_ALL, _NAMED_PUT, first=((_NAMED_PUT, "one"), (_PUT, "quorum"))),
    Write("http/repetition of a put at QUORUM", _QUORUM_ALL, _NAMED_PUT,
          first=((_NAMED_PUT, "quorum"), (_PUT, "quorum")), moves=True),

    Write("redis/put", LEVELS, Redis("SET $key $new")),
    _delete("redis/delete", LEVELS, Redis("DEL $key")),
    _delete("redis/unlink", LEVELS, Redis("UNLINK $key")),
    Write("redis/put after a change of level", LEVELS,
          Redis("KV.LEVEL one; KV.LEVEL $level; SET $key $new", adds_level=False)),
    Write("redis/put after READONLY", _QUORUM_ALL, Redis("READONLY; SET $key $new")),
    Write("redis/pipeline", _QUORUM_ALL, Redis("INCR $key-other; APPEND $key $new")),
    Write("redis/conditional put", _QUORUM_ALL, Redis("SET $key $new NX")),
    Write("redis/ttl", LEVELS, Redis("SET $key $new EX 3600")),
    Write("redis/ttl in milliseconds", LEVELS, Redis("SET $key $new PX 3600000")),
    Write("redis/setex", LEVELS, Redis("SETEX $key 3600 $new")),
    Write("redis/psetex", LEVELS, Redis("PSETEX $key 3600000 $new")),
    Write("redis/multiple put", _QUORUM_ALL, Redis("MSET $key $new")),
    Write("redis/increment", _QUORUM_ALL, Redis("INCR $key"), "counter", after=Content.PRESENT),
    _delete("redis/read and delete", _QUORUM_ALL, Redis("GETDEL $key")),
    _unchecked("redis/expire", _QUORUM_ALL, Redis("EXPIRE $key 3600"), "string"),
    _unchecked("redis/bit write", _QUORUM_ALL, Redis("SETBIT $key 1 1")),
    Write("redis/transaction", _QUORUM_ALL, Redis("MULTI; SET $key $new NX; EXEC")),
    _replace("redis/transaction with WATCH", _QUORUM_ALL, Redis("WATCH $key; MULTI; SET $key $new; EXEC")),
    _delete("redis/script", _QUORUM_ALL, Redis(f"EVAL '{_UNLOCK}' 1 $key $old")),
    Write("redis/collection", _QUORUM_ALL, Redis("HSET $key field $new"), "hash"),
    Write("redis/list write", _QUORUM_ALL, Redis("RPUSH $key $new"), "list"),
    Write("redis/set write", _QUORUM_ALL, Redis("SADD $key $new"), "set"),
    Write("redis/sorted set write", _QUORUM_ALL, Redis("ZADD $key 1 $new"), "zset"),
    _unchecked("redis/pop", _QUORUM_ALL, Redis("LPOP $key"), "list"),  # after a stall, its element may return
    _unchecked("redis/blocking pop", _QUORUM_ALL, Redis("BLPOP $key 1"), "list"),
    Write("redis/event", _QUORUM_ALL, Redis("XADD $key * field $new"), "stream"),
    _unchecked("redis/stream trim", _QUORUM_ALL, Redis("XTRIM $key MAXLEN 0"), "stream"),
    _unchecked("redis/group read", _QUORUM_ALL, Redis("XREADGROUP GROUP group consumer STREAMS $key >"), "stream"),
    _unchecked("redis/claim", _QUORUM_ALL, Redis("XCLAIM $key group other 0 1-1"), "stream"),
    _unchecked("redis/automatic claim", _QUORUM_ALL, Redis("XAUTOCLAIM $key group other 0 0"), "stream"),
    _unchecked("redis/acknowledgement", _QUORUM_ALL, Redis("XACK $key group 1-1"), "stream"),
    _unchecked("redis/group change", _QUORUM_ALL, Redis("XGROUP SETID $key group 0"), "stream"),
    _unchecked("redis/event delete", _QUORUM_ALL, Redis("XDEL $key 1-1"), "stream"),
    _unchecked("redis/publish", _QUORUM_ALL, Redis("PUBLISH $key $new")),
    _unchecked("redis/flush", _QUORUM_ALL, Redis("SELECT 1; FLUSHDB")),

    Write("etcd/put", _QUORUM, Etcd("kv/put", _ETCD_PUT)),
    _delete("etcd/delete", _QUORUM, Etcd("kv/deleterange", '{"key": "$key64"}')),
    _delete("etcd/range delete", _QUORUM, Etcd("kv/deleterange", '{"key": "$key64", "range_end": "$end64"}')),
    Write("etcd/lease", _QUORUM,
          Etcd("kv/put", '{"key": "$key64", "value": "$new64", "lease": $id}', needs=_ETCD_GRANT)),
    _unchecked("etcd/lease grant", _QUORUM, _ETCD_GRANT),
    Write("etcd/transaction", _QUORUM, Etcd("kv/txn", _ETCD_CREATE)),
    Write("etcd/gRPC put", _QUORUM, Grpc("Put", _ETCD_PUT)),
    Write("etcd/gRPC transaction", _QUORUM, Grpc("Txn", _ETCD_CREATE)),
)

READS: Final = (
    READ,
    Read("http/read without a level", _QUORUM, Http("GET /v1/kv/$key", adds_level=False)),
    Read("http/range", _ONE_QUORUM, Http("GET /v1/kv?prefix=$key")),
    Read("http/count", _ONE_QUORUM, Http("GET /v1/kv?prefix=$key&count_only=true"), mark='"count":1'),
    Read("http/batch read", LEVELS, _batch('"op": "get"')),
    Read("http/transaction read", _QUORUM, Http("POST /v1/txn", '{"then": [{"op": "get", "key": "$key"}]}')),
    Read("http/keys", _ONE_QUORUM, Http("GET /v1/keys?prefix=$key"), mark="$key"),
    Read("http/dump", _ONE_QUORUM, Http("GET /v1/dump?prefix=$key")),
    Read("http/usage", _ONE_QUORUM, Http("GET /v1/usage?prefix=$key"), mark='"keys":1', shows_pending=False),
    Read("http/events", _ONE_QUORUM, Http("GET /v1/streams/$key"), "stream"),
    BACKUP,
    Read("http/streamed range", _ONE_QUORUM, Http("GET /v1/kv?prefix=$key", header="Accept: application/x-ndjson"), ""),
    Read("http/read with min_revision", _ONE, Http("GET /v1/kv/$key?min_revision=$revision"), follows="quorum"),
    Read("http/read with KV-Stamp", _QUORUM, Http("GET /v1/kv/$key", header="KV-Stamp: $stamp"), follows="one"),
    Read("http/read with KV-Pending", _QUORUM, Http("GET /v1/kv/$key", header="KV-Pending: $stamp"), follows="one"),
    # Only a majority can tell a node that it is this fresh, so the rules for QUORUM apply.
    Read("http/read with max_staleness_ms", _QUORUM,
         Http("GET /v1/kv/$key?level=one&max_staleness_ms=10", adds_level=False), delay_s=0.02),

    Read("redis/read", LEVELS, Redis("GET $key")),
    Read("redis/read after READONLY", _ONE, Redis("READONLY; GET $key", adds_level=False)),
    Read("redis/read after READWRITE", _QUORUM, Redis("READONLY; READWRITE; GET $key")),
    Read("redis/multiple read", LEVELS, Redis("MGET $key")),
    Read("redis/pipeline read", LEVELS, Redis("EXISTS $key; GET $key")),
    Read("redis/exists", LEVELS, Redis("EXISTS $key"), mark="1"),
    Read("redis/transaction read", LEVELS, Redis("MULTI; GET $key; EXEC")),
    Read("redis/keys", _ONE_QUORUM, Redis("KEYS $key*"), mark="$key"),
    Read("redis/scan", _ONE_QUORUM, Redis("SCAN 0 MATCH $key*"), mark="$key"),
    Read("redis/size", _ONE_QUORUM, Redis("DBSIZE"), ""),
    Read("redis/bit read", LEVELS, Redis("BITCOUNT $key"), ""),
    Read("redis/counter read", LEVELS, Redis("EXISTS $key"), "counter", mark="1"),
    Read("redis/hash read", LEVELS, Redis("HGETALL $key"), "hash"),
    Read("redis/list read", LEVELS, Redis("LRANGE $key 0 -1"), "list"),
    Read("redis/set read", LEVELS, Redis("SMEMBERS $key"), "set"),
    Read("redis/sorted set read", LEVELS, Redis("ZRANGE $key 0 -1"), "zset"),
    Read("redis/events", _ONE_QUORUM, Redis("XRANGE $key - +"), "stream"),
    Read("redis/stream read", _ONE_QUORUM, Redis("XREAD STREAMS $key 0"), "stream"),

    # A serializable read is at a revision, which pending writes do not have.
    Read("etcd/read", _ONE_QUORUM, Etcd("kv/range", _ETCD_GET), shows_pending=False),
    Read("etcd/range", _ONE_QUORUM,
         Etcd("kv/range", '{"key": "$key64", "range_end": "$end64", "serializable": $serializable}'),
         shows_pending=False),
    Read("etcd/transaction read", _QUORUM, Etcd("kv/txn", '{"success": [{"request_range": {"key": "$key64"}}]}')),
    Read("etcd/gRPC read", _ONE_QUORUM, Grpc("Range", _ETCD_GET), shows_pending=False),
)
# fmt: on

KINDS: Final[tuple[Kind, ...]] = (*WRITES, *READS)


def part_of(kinds: tuple[Kind, ...], name: str) -> tuple[Kind, ...]:
    """The plain put, delete and read, and the part of the other `kinds` that `name` selects."""
    part = zlib.crc32(name.encode()) % _PARTS
    return tuple(kind for row, kind in enumerate(kinds) if row % _PARTS == part or kind in PLAIN)


def restore_request(types_by_key: dict[str, str]) -> Http:
    """The request that creates these keys with the old value. A stream's group has one pending and one new event."""
    elements = {
        "hash": [["field", OLD]],
        "zset": [[OLD, 1]],
        "stream": [
            *({"id": event, "fields": [["field", OLD]]} for event in ("1-1", "1-2")),
            {"group": "group", "after": "1-1", "read": 1},
            {"group": "group", "consumer": "consumer"},
            {"group": "group", "consumer": "consumer", "pending": "1-1", "delivered_ms": 1, "deliveries": 1},
        ],
    }
    parts = [
        {"key": key, "type": "string" if holds == "counter" else holds, "value": elements.get(holds, [OLD])}
        for key, holds in types_by_key.items()
    ]
    return Http("POST /v1/restore", json.dumps({"parts": parts}))
