"""Clients at all nodes contend for a few keys, and their replies must be linearizable (`kvjepsen.checking.redis`).

The search for an order takes exponential time in the number of writes with an unknown outcome. So the clients move on
to new keys before there can be too many of them, and the history of each set of keys is checked by itself.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from itertools import chain, count
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.redis import history
from kvjepsen.checking.redis.commands import BY_TYPE, TTL_S, CommandSource, parse_forms
from kvjepsen.checking.redis.history import UNKNOWN_OUTCOME, Exchange
from kvjepsen.checking.redis.model import READ_ONLY, Command, Error, Reply
from kvjepsen.checking.redis.scripts import IDIOMS, INVALIDATIONS, SCRIPTS, with_lua
from kvjepsen.checking.verdict import Verdict
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis import client
from kvjepsen.simulator.redis.client import LOST, Connection, Failure
from kvjepsen.simulator.redis.workload import Workload
from kvstore import limits

Pipeline = list[Command]

_BURST_EVERY_S: Final = 0.7
_REQUESTS_PER_KEY_SET_MAX: Final = 30
_UNSETTLED_WRITES_MAX: Final = 7
_FINAL_CONNECTION: Final = 0  # in histories; the clients' connections are numbered from 1
# Some clients give up early, and others wait until the server does.
_TIMEOUTS_S: Final = (0.5, 2.0, limits.REDIS_COMMAND_S_MAX + 1.0)
# An element that these pop may return to its key, unless they are part of a transaction.
_POPS: Final = ("LPOP", "RPOP", "ZPOPMIN")
_NOT_AT_LEVEL_ALL: Final = ("KEYS", "SCAN", "XLEN", "XRANGE")
_PLAIN_SETS: Final = parse_forms("SET k v")
_PLAIN_GETS: Final = parse_forms("GET k")
_INVALIDATIONS: Final = parse_forms(f"EVAL {'|'.join(INVALIDATIONS)} 0 p")
# By a key's type: the command that reads all of it, and its arguments after the key.
_CONTENT_READS: Final = {
    "none": ("GET",),
    "string": ("GET",),
    "list": ("LRANGE", "0", "-1"),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", "0", "-1", "WITHSCORES"),
    "stream": ("XRANGE", "-", "+"),
}


def outlives_run(remaining_ms: int) -> bool:
    """Whether `remaining_ms` can be a lease of months, or what wrong clocks have left of TTL_S. No run waits for it."""
    return 86_400 < remaining_ms / 1_000 < TTL_S + 3_600


class _KeySet:
    """A few keys of one database, their history, and random requests on them.

    A request is a list of pipelines, each of which is sent once the previous one is answered. The last one, and a
    WATCH, go to the client's own node. The others go to another node, so that the last one comes right after a write
    elsewhere: a follower lags for only a few milliseconds after a write is acknowledged.
    """

    def __init__(self, rng: random.Random, number: int, has_lua: bool) -> None:
        self._rng = rng
        self._has_lua = has_lua
        name_number, self.database = divmod(number, 2)  # both databases get the same names

        types = rng.sample([*BY_TYPE, "string", "string"], rng.choice((1, 1, 2)))
        self.source = CommandSource(rng, f"a{name_number}:", types, list(SCRIPTS if has_lua else IDIOMS))

        self.history: list[Exchange] = []
        self.requests = 0
        self.unsettled = 0
        """The writes that are in flight, or whose outcome is unknown."""

    def draw_request(self, level: str) -> list[Pipeline]:
        """A random request for a connection at `level`."""
        weights: dict[Callable[[], list[Pipeline]], float] = {
            self._single: 40,
            self._pipeline: 12,
            self._batch: 8,
            self._transaction: 12,
            self._watched_transaction: 10,
            self._listing_transaction: 6,
            self._invalidation: 6 if self._has_lua else 0,
            self._scan: 3,
            self._large_reply: 1,
        }
        excluded = _NOT_AT_LEVEL_ALL if level == "all" else ()

        while True:
            (draw,) = self._rng.choices(list(weights), list(weights.values()))
            request = draw()
            if not any(command[0] in excluded for command in chain(*request)):
                return request

    def _draw_commands(self, most: int) -> Pipeline:
        return [self.source.draw() for _ in range(self._rng.randint(1, most))]

    def _draw_alone(self) -> Pipeline:
        """One command. A pop is wrapped in a transaction; see `_POPS`."""
        command = self.source.draw()
        if Excuse.RETURNED_POP.covers(command[0] in _POPS):
            return _multi([command])
        return [command]

    def _single(self) -> list[Pipeline]:
        return [self._draw_alone()]

    def _pipeline(self) -> list[Pipeline]:
        pipeline: Pipeline = []
        for _ in range(self._rng.randint(2, 4)):
            pipeline += self._draw_alone()
        return [pipeline]

    def _batch(self) -> list[Pipeline]:
        """The server executes consecutive plain SETs together, and likewise GETs."""
        pipeline: Pipeline = []
        for forms in self._rng.sample((_PLAIN_SETS, _PLAIN_GETS), 2):  # both, in a random order
            pipeline += [self.source.draw(forms) for _ in range(self._rng.randint(1, 3))]
        return [pipeline]

    def _transaction(self) -> list[Pipeline]:
        commands = self._draw_commands(most=5)
        end = "DISCARD" if self._rng.random() < 0.05 else "EXEC"
        return [_multi(commands, end)]

    def _watched_transaction(self) -> list[Pipeline]:
        watch = [("WATCH", *self._rng.sample(self.source.keys, self._rng.randint(1, 2)))]
        if self._rng.random() < 0.1:
            watch.append(("UNWATCH",))
        return [watch, _multi(self._draw_commands(most=3))]

    def _listing_transaction(self) -> list[Pipeline]:
        return [self._change_of_names(), _multi([("KEYS", self.source.pattern), self.source.draw(_PLAIN_SETS)])]

    def _invalidation(self) -> list[Pipeline]:
        return [self._change_of_names(), [self.source.draw(_INVALIDATIONS)]]

    def _change_of_names(self) -> Pipeline:
        deleted, created = self._rng.sample(self.source.keys, 2)
        return _multi([("DEL", deleted), ("SET", created, "1")])

    def _scan(self) -> list[Pipeline]:
        return [[("SCAN", "0", "MATCH", self.source.pattern, "COUNT", self._rng.choice(("1", "2", "10")))]]

    def _large_reply(self) -> list[Pipeline]:
        """A write that is small enough for a slow link, and reads whose replies the server builds in slices."""
        key, other = self._rng.sample(self.source.keys, 2)
        many = [str(number) for number in range(limits.SLICE_ITEMS_MAX + 20)]
        pairs = [*many, *many[1:], "0"]  # each number once at an even place, and once at an odd one
        value = "x" * 3_000
        copies = limits.BUFFER_SMALL_BYTES // len(value) + 2  # more than fit into that buffer
        pipelines: list[Pipeline] = [
            [("SET", key, value), *[("GET", key)] * copies],
            [("SET", key, value), ("MGET", *[key] * copies)],
            [("RPUSH", key, *many), ("LRANGE", key, "0", "-1")],
            [("SADD", key, *many), ("SMEMBERS", key), ("SUNION", key, other)],
            [("HSET", key, *pairs), ("HGETALL", key), ("HMGET", key, *many)],
            [("ZADD", key, *pairs), *_multi([("ZRANGE", key, "0", "-1", "WITHSCORES")])],
        ]
        return [[("DEL", key), *self._rng.choice(pipelines)]]

    def count_writes(self, commands: Sequence[Command]) -> int:
        """The number of writes that the checker has to place if the outcomes of `commands` are unknown."""
        writes = 0
        in_transaction = False  # a transaction counts once, at its end
        for name, *arguments in commands:
            if name in ("MULTI", "EXEC", "DISCARD"):
                in_transaction = name == "MULTI"
            if in_transaction or name in (*READ_ONLY, "SCAN", "WATCH", "UNWATCH"):
                continue

            is_invalidation = name == "EVAL" and arguments[0] in INVALIDATIONS  # it counts as one DEL for each key
            writes += len(self.source.keys) if is_invalidation else 1
        return writes


def _multi(commands: Pipeline, end: str = "EXEC") -> Pipeline:
    return [("MULTI",), *commands, (end,)]


def _as_in_model(reply: client.Reply) -> Reply:
    if isinstance(reply, Failure):
        return UNKNOWN_OUTCOME if reply is LOST else Error(reply.code)
    if isinstance(reply, list):
        return [_as_in_model(element) for element in reply]
    return reply.decode() if isinstance(reply, bytes) else reply


class LinearizableWorkload(Workload):
    """Clients that send their requests in simultaneous bursts, so that few requests make many conflicts."""

    def prepare(self) -> None:
        self._key_sets: list[_KeySet] = []
        self._clock = count()  # orders all requests and replies
        self._selected: dict[Connection, int] = {}  # the database of each connection

    async def run(self) -> None:
        await asyncio.gather(*(self._client() for _ in range(self.rng.randint(3, 4))))

    async def _client(self) -> None:
        connection: Connection | None = None
        timeout_s = self.rng.choice(_TIMEOUTS_S)
        level = "all" if self.rng.random() < 0.1 else "quorum"
        while True:
            await asyncio.sleep(_BURST_EVERY_S - self.now % _BURST_EVERY_S)  # until the next burst of all clients
            if not self.active:
                return

            if connection is None or not connection.open:
                connection = await self.connect()
                if level != "quorum":
                    await connection.call("KV.LEVEL", level)
            for _ in range(self.rng.randint(1, 5)):
                if connection.open and self.active:
                    await self._request(connection, level, timeout_s)
            if self.rng.random() < 0.2:
                self.leave(connection)

    async def _request(self, connection: Connection, level: str, timeout_s: float) -> None:
        keys = self._key_sets[-1] if self._key_sets else self._new_key_set()
        while True:
            request = keys.draw_request(level)
            writes = sum(map(keys.count_writes, request))
            if keys.unsettled + writes <= _UNSETTLED_WRITES_MAX and keys.requests < _REQUESTS_PER_KEY_SET_MAX:
                break
            keys = self._new_key_set()

        keys.requests += 1
        keys.unsettled += writes
        for pipeline in request:
            first_name, *first_arguments = pipeline[0]
            if pipeline is request[-1] or first_name == "WATCH":
                replies = await self._send(connection, keys, pipeline, timeout_s)
            else:
                replies = await self._send_elsewhere(connection.node, keys, pipeline, timeout_s)

            # Follow the cursor of a SCAN to its end.
            while first_name == "SCAN" and isinstance(replies[0], list) and (cursor := replies[0][0]) != "0":
                _, *options = first_arguments
                replies = await self._send(connection, keys, [("SCAN", cursor, *options)], timeout_s)

            unknown = [command for command, reply in zip(pipeline, replies, strict=True) if reply == UNKNOWN_OUTCOME]
            writes -= keys.count_writes(unknown)  # these stay unsettled
        keys.unsettled -= writes

    def _new_key_set(self) -> _KeySet:
        self._key_sets.append(_KeySet(self.rng, len(self._key_sets), self.redis.has_lua))
        return self._key_sets[-1]

    async def _send(self, connection: Connection, keys: _KeySet, pipeline: Pipeline, timeout_s: float) -> list[Reply]:
        """Send a pipeline, add it to the history, and return its replies."""
        if not connection.open:
            return [None] * len(pipeline)

        select = [] if self._selected.get(connection, 0) == keys.database else [("SELECT", keys.database)]
        self._selected[connection] = keys.database
        sent = [next(self._clock) for _ in pipeline]
        received = await connection.request(*select, *map(with_lua, pipeline), timeout_s=timeout_s)
        self._check_refusals(connection.node, received)

        connection_number = self.redis.connections.index(connection) + 1
        return self._record(keys, connection_number, pipeline, sent, received[len(select) :])

    def _check_refusals(self, name: str, replies: list[client.Reply]) -> None:
        """Above level ONE, only a node that has been removed may reply READONLY."""
        for reply in replies:
            is_refusal = isinstance(reply, Failure) and reply.code == "READONLY"
            if is_refusal and not Excuse.REMOVED_NODE.covers(self.redis.was_removed(name)):
                raise Violation(f"{name} is a member, but has replied {reply.text}")

    async def _send_elsewhere(self, node: str, keys: _KeySet, pipeline: Pipeline, timeout_s: float) -> list[Reply]:
        """`_send` on a new connection to another node than `node`."""
        other_nodes = [name for name in self.nodes if name != node] or [node]  # a cluster may have only one
        other = await self.connect(self.rng.choice(other_nodes))
        replies = await self._send(other, keys, pipeline, timeout_s)
        other.close()
        return replies

    def _record(
        self, keys: _KeySet, connection_number: int, pipeline: Pipeline, sent: list[int], received: list[client.Reply]
    ) -> list[Reply]:
        replies = [_as_in_model(reply) for reply in received]
        for command, reply, moment in zip(pipeline, replies, sent, strict=True):
            keys.history.append(Exchange(connection_number, command, reply, moment, next(self._clock)))
        return replies

    async def finish(self, voters: Sequence[str]) -> None:
        """Read every key, so that a wrong last write is found too."""
        for keys in self._key_sets:
            names = keys.source.keys
            types = await self._read_finally(voters, keys, [("TYPE", name) for name in names])
            reads: Pipeline = []
            for name, kind in zip(names, types, strict=True):
                command, *options = _CONTENT_READS[kind]
                reads.append((command, name, *options))
            reads += [("TTL", name) for name in names]
            await self._read_finally(voters, keys, reads)

    async def _read_finally(self, voters: Sequence[str], keys: _KeySet, reads: Pipeline) -> Reply:
        pipeline = _multi(reads)
        sent = [next(self._clock) for _ in pipeline]
        _, *received = await self.insist(voters, ("SELECT", keys.database), *pipeline)
        *_, exec_reply = self._record(keys, _FINAL_CONNECTION, pipeline, sent, received)
        return exec_reply

    def check(self) -> None:
        for keys in self._key_sets:
            result = history.check(keys.history)
            if result.verdict is not Verdict.VALID:
                for exchange in sorted(keys.history, key=lambda exchange: exchange.sent):
                    self.redis.cluster.note(history.describe(exchange))
                raise Violation(result.findings[0].problem)
            for exchange in keys.history:
                if exchange.command[0] in ("KEYS", "SCAN"):
                    Excuse.LISTING.use()
            self.counts["redis_checked"] += len(keys.history)
