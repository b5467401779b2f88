"""Clients that run into the server's limits, send odd or malformed input, or do not read their replies.

The limits are lowered for the whole run, so the other workloads meet them too. Every reply must be the right one for
its command, or an error that a fault or a full server explains. After the faults, no reply may stay away while the
connection is open.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import LOST, TIMEOUT_S, Command, Connection, Failure, Reply, encode
from kvjepsen.simulator.redis.hosts import CONNECTIONS_PER_ADDRESS_MAX
from kvjepsen.simulator.redis.workload import Workload

_KIB: Final = 1 << 10
_HEALED_TIMEOUT_S: Final = 10.0
_MEMBERS: Final = [b"%02d" % number for number in range(40)]


def _error(code: str) -> Failure:
    """Matches any error with this code."""
    return Failure(code, "", "not_applied")


# Input, and its replies. This workload's keys begin with "f", and "f:never" is never written.
_ODD_INPUT: Final[tuple[tuple[bytes, list[Reply]], ...]] = (
    (b"PING\r\n\r\nECHO \"a b\\x21\\n\"\nECHO 'it\\'s'\r\n", [b"PONG", b"a b!\n", b"it's"]),
    (b"*0\r\n*1\r\n$4\r\nPING\r\n", [b"PONG"]),
    (encode(("NOSUCH", "a"), ("CLUSTER", "INFO"), ("GET",), ("INCR", ""), ("PING",)), [*[_error("ERR")] * 4, b"PONG"]),
    (encode(("ECHO", b"*12345 >12345")), [b"*12345 >12345"]),
    (encode(("MULTI",), ("SUBSCRIBE", "f"), ("EXEC",)), [b"OK", _error("ERR"), _error("EXECABORT")]),
    (encode(("MULTI",), ("EXEC", "now"), ("RESET",)), [b"OK", _error("EXECABORT"), b"RESET"]),
    (encode(("KV.LEVEL", "one"), ("INCR", "f:never")), [b"OK", _error("LEVELONE")]),
    (encode(("GET", b"f" * 5 * _KIB), ("SCAN", 12345)), [_error("TOOLARGE"), _error("ERR")]),
    (encode(("MGET", "f", b"f" * 13 * _KIB, "f"), ("PING",)), [_error("TOOLARGE"), b"PONG"]),
)
# Input, and the code of its error. The server then closes the connection.
_MALFORMED_INPUT: Final = (
    (b"*x\r\n", "ERR"),
    (b"*1\r\n:1\r\n", "ERR"),
    (b"*1\r\n$-1\r\n", "ERR"),
    (b"*1\r\n$" + b"1" * 40, "ERR"),
    (b'ECHO "open\r\n', "ERR"),
    (b"x" * 3 * _KIB, "ERR"),
    (b"POST / HTTP/1.1\r\nHost: n1\r\n\r\n", "ERR"),
    (b"*99999999\r\n", "TOOLARGE"),
)


class LimitsWorkload(Workload):
    """Two clients, each of which tries one thing after the other on a new connection."""

    LIMITS: ClassVar[dict[str, Any]] = {
        "BUFFER_BYTES_MAX": 40 * _KIB,
        "BUFFER_SMALL_BYTES": _KIB,
        "BUFFER_STALLED_S": 0.3,
        "BUFFER_WAIT_S_MAX": 0.2,
        "REDIS_INLINE_BYTES_MAX": 2 * _KIB,
        "REDIS_PIPELINE_COMMANDS_MAX": 16,
        "REDIS_RUN_COMMANDS_MAX": 8,
        "REDIS_WRITE_S_MAX": 1.5,
        "SLICE_ITEMS_MAX": 16,
        "SLICE_SMALL_ITEMS_MAX": 4,
        "TURN_ITEMS_MAX": 64,
        "VALUE_BYTES_MAX": 12 * _KIB,
        "WATCH_QUEUE_BYTES_MAX": 4 * _KIB,
    }

    _healed = False

    async def run(self) -> None:
        await asyncio.gather(self._run_client(), self._run_client())

    async def _run_client(self) -> None:
        scenarios = (
            self._send_odd_input,
            self._send_odd_input,
            self._send_malformed_input,
            self._pipeline_without_reading,
            self._pipeline_and_half_close,
            self._abandon_large_argument,
            self._read_large_values,
            self._read_large_collection,
            self._connect_too_often,
        )
        while self.active:
            await self.pause(0.4)
            await self._run_scenario(self.rng.choice(scenarios), self.nodes)

    async def finish(self, voters: Sequence[str]) -> None:
        """Repeat the scenarios in which the server stops reading or writing, and has to go on by itself."""
        self._healed = True
        for scenario in (self._pipeline_without_reading, self._pipeline_and_half_close, self._read_large_values):
            await self._run_scenario(scenario, voters)

    async def _run_scenario(self, scenario: Callable[[Connection], Awaitable[None]], nodes: Sequence[str]) -> None:
        connection = await self.connect(self.rng.choice(nodes))
        if connection.open:
            await scenario(connection)
            self.leave(connection)

    async def _expect(self, connection: Connection, expected: Sequence[Reply], *, stalled: bool = False) -> bool:
        """Read and check replies. Returns False at a transient error, after which the others are undefined.

        `stalled`: the client has not read for a while, so the server may refuse the rest of its pipeline.
        """
        for wanted in expected:
            timeout_s = _HEALED_TIMEOUT_S if self._healed else TIMEOUT_S
            reply = await connection.read(timeout_s)
            if reply is LOST and self._healed and connection.open:
                raise Violation(f"no reply to {connection.name} after the faults, in place of {wanted!r:.200}")
            if isinstance(reply, Failure) and reply.transient:
                return False
            if stalled and isinstance(reply, Failure) and "the pipeline is too long" in reply.text:
                return False

            comparable = _error(reply.code) if isinstance(reply, Failure) else reply
            if comparable != wanted:
                raise Violation(f"a wrong reply to {connection.name}: {reply!r:.200} in place of {wanted!r:.200}")
            self.counts["replies_at_limits"] += 1
        return True

    async def _expect_disconnection(self, connection: Connection) -> None:
        reply = await connection.read(0.5)
        if not isinstance(reply, Failure):
            raise Violation(f"a wrong reply to {connection.name}: {reply!r:.200} in place of the connection's end")

    async def _write_in_pieces(self, connection: Connection, data: bytes) -> None:
        cuts = sorted(self.rng.choices(range(len(data)), k=self.rng.randint(0, 3)))
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            connection.write(data[start:end])
            await self.pause(0.003)

    async def _send_odd_input(self, connection: Connection) -> None:
        data, expected = self.rng.choice(_ODD_INPUT)
        await self._write_in_pieces(connection, data)
        await self._expect(connection, expected)

    async def _send_malformed_input(self, connection: Connection) -> None:
        data, code = self.rng.choice(_MALFORMED_INPUT)
        await self._write_in_pieces(connection, encode(("PING",)) + data + encode(("PING",)))
        if await self._expect(connection, [b"PONG", _error(code)]):
            await self._expect_disconnection(connection)

    def _send_echoes(self, connection: Connection) -> list[Reply]:
        """Send a long pipeline, in which the commands queue up behind a read. Returns the expected replies."""
        size = self.rng.choice((10, 400, 1_200))
        texts = [b"%d" % number + b" " * size for number in range(self.rng.randint(20, 40))]
        connection.send(("GET", "f:never"), *(("ECHO", text) for text in texts))
        return [None, *texts]

    async def _pipeline_without_reading(self, connection: Connection) -> None:
        connection.socket.pause_reading()
        expected = self._send_echoes(connection)
        await self.pause(0.5)
        if self.rng.random() < 0.7:
            connection.socket.resume_reading()
            await self._expect(connection, expected, stalled=True)

    async def _pipeline_and_half_close(self, connection: Connection) -> None:
        expected = self._send_echoes(connection)
        connection.socket.write_eof()
        if await self._expect(connection, expected):
            await self._expect_disconnection(connection)

    async def _abandon_large_argument(self, connection: Connection) -> None:
        """The arguments that never arrive fill the node's memory budget, and another one has to wait for room."""
        text = b"f" * 12 * _KIB
        others = [await self.connect(connection.node) for _ in range(self.rng.randint(1, 2))]
        for other in others:
            other.write(encode(("ECHO", text))[:_KIB])

        await self.pause(0.1)
        connection.send(("ECHO", text))
        await self._expect(connection, [text])
        for other in others:
            self.leave(other)

    async def _read_large_values(self, connection: Connection) -> None:
        value = b"f" * 1_500
        count = self.rng.randint(4, 30)
        connection.send(("SET", "f:large", value))
        if await self._expect(connection, [b"OK"]):
            gets = [("GET", "f:large")] * count
            mget_keys = ["f:large"] * 8
            connection.socket.pause_reading()
            connection.send(*gets, ("MGET", *mget_keys))
            await self.pause(0.2)
            connection.socket.resume_reading()

            get_replies = [value] * len(gets)
            mget_reply = [value] * len(mget_keys)
            await self._expect(connection, [*get_replies, mget_reply], stalled=True)

    async def _read_large_collection(self, connection: Connection) -> None:
        """Each write can be repeated without effect, so the reply to the read is known."""
        score_first = [part for member in _MEMBERS for part in (b"1", member)]
        member_first = [part for member in _MEMBERS for part in (member, b"1")]
        choices: list[tuple[Command, Command, list[bytes]]] = [
            (("ZADD", "f:ranking", *score_first), ("ZRANGE", "f:ranking", 0, -1, "WITHSCORES"), member_first),
            (("HSET", "f:hash", *member_first), ("HGETALL", "f:hash"), member_first),
            (("SADD", "f:set", *_MEMBERS), ("SMEMBERS", "f:set"), _MEMBERS),
            (("SADD", "f:set", *_MEMBERS), ("SUNION", "f:set", "f:never"), _MEMBERS),
            (("SADD", "f:set", *_MEMBERS), ("SRANDMEMBER", "f:set", len(_MEMBERS)), _MEMBERS),
        ]

        write, read, expected = self.rng.choice(choices)
        write_reply, read_reply = await connection.request(write, read)
        if isinstance(write_reply, Failure) or isinstance(read_reply, Failure):
            return
        if sorted(read_reply) != sorted(expected):
            raise Violation(f"a wrong reply to {connection.name}: {read_reply} for {read}")

    async def _connect_too_often(self, connection: Connection) -> None:
        address = f"{connection.name}-pool"
        pool = [await self.redis.connect(connection.node, address) for _ in range(CONNECTIONS_PER_ADDRESS_MAX + 1)]
        replies = await asyncio.gather(*(pooled.call("PING") for pooled in pool))
        if all(reply == b"PONG" for reply in replies) and all(pooled.reaches_server for pooled in pool):
            raise Violation(f"a wrong reply to {address}: {connection.node} serves {len(pool)} of its connections")
        for pooled in pool:
            self.leave(pooled)
