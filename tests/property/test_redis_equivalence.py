"""Redis commands behave the same one by one, in one transaction, and concurrently on one key."""

import asyncio
from typing import Any

import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.model.primitives import Level
from kvstore.redis.commands import find
from kvstore.redis.transactions.batching import Batcher
from kvstore.redis.transactions.executor import Executor
from kvstore.redis.transactions.view import Call
from kvstore.service import Service
from kvstore.telemetry.meters import RedisMeter
from kvstore.telemetry.metrics import Metrics
from tests.support.examples import examples
from tests.support.servers.memory_store import MemoryStore

KEYS = st.sampled_from([b"a", b"b", b"c"])
VALUES = st.sampled_from([b"", b"1", b"-7", b"x", b"9223372036854775807", b"long" * 50])
NUMBERS = st.sampled_from([b"1", b"-1", b"9223372036854775807", b"-9223372036854775808", b"x"])
TTL_ARGUMENTS = st.sampled_from([b"100", b"5000", b"0", b"-1"])


def command_words(*parts: Any) -> st.SearchStrategy[list[bytes]]:
    drawn = [part if isinstance(part, st.SearchStrategy) else st.just(part) for part in parts]
    return st.tuples(*drawn).map(
        lambda found: [word for part in found for word in (part if isinstance(part, tuple | list) else (part,))]
    )


OPTIONS = st.sampled_from(
    [
        (),
        (b"NX",),
        (b"XX",),
        (b"GET",),
        (b"NX", b"GET"),
        (b"XX", b"GET"),
        (b"EX", b"100"),
        (b"PX", b"5000", b"NX"),
        (b"KEEPTTL",),
        (b"NX", b"XX"),
    ]
)


CONDITIONS = st.sampled_from([(), (b"NX",), (b"XX",), (b"gt",), (b"LT",), (b"XX", b"LT"), (b"NX", b"GT")])


def commands_on(keys: st.SearchStrategy[bytes]) -> st.SearchStrategy[list[bytes]]:
    return st.one_of(
        command_words(b"SET", keys, VALUES, OPTIONS),
        command_words(st.sampled_from([b"SETNX", b"GETSET", b"APPEND"]), keys, VALUES),
        command_words(st.sampled_from([b"SETEX", b"PSETEX"]), keys, TTL_ARGUMENTS, VALUES),
        command_words(st.sampled_from([b"TTL", b"PTTL"]), keys),
        command_words(st.sampled_from([b"GET", b"GETDEL", b"STRLEN", b"INCR", b"DECR", b"PERSIST", b"TYPE"]), keys),
        command_words(st.sampled_from([b"INCRBY", b"DECRBY"]), keys, NUMBERS),
        command_words(st.sampled_from([b"EXPIRE", b"PEXPIRE"]), keys, TTL_ARGUMENTS, CONDITIONS),
        command_words(st.sampled_from([b"DEL", b"EXISTS", b"MGET"]), keys, keys),
        command_words(st.sampled_from([b"MSET", b"MSETNX"]), keys, VALUES, keys, VALUES),
    )


class StoreFixture:
    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.store = MemoryStore()
        batcher = Batcher(Service("redis", self.store, None), loop, RedisMeter(Metrics()))
        self.executor = Executor(self.store, loop, batcher)

    def content(self) -> dict[bytes, tuple[bytes, int | None]]:
        """The value and the time to live of each key."""
        remaining_ms = self.store.machine.remaining_ms
        return {key: (record.value, remaining_ms(key)) for key, record in self.store.records.items()}


def to_call(command: list[bytes]) -> Call:
    row = find(command[0])
    assert row is not None
    assert row.pure is not None
    return Call(row.pure, command)


async def run_sequentially(commands: list[list[bytes]]) -> tuple[StoreFixture, list[Any]]:
    fixture = StoreFixture()
    replies = []
    for command in commands:
        (reply,) = await fixture.executor.commit([to_call(command)], Level.QUORUM, {})
        replies.append(reply)
    return fixture, replies


@settings(max_examples=examples(300), deadline=None)
@given(st.lists(commands_on(KEYS), max_size=8), st.lists(commands_on(KEYS), max_size=8))
def test_transaction_matches_sequential_execution(before: list[list[bytes]], commands: list[list[bytes]]) -> None:
    async def check() -> None:
        apart, replies = await run_sequentially(before + commands)
        together, results = await run_sequentially(before)
        revision = together.store.revision

        calls = [to_call(command) for command in commands]
        results += await together.executor.lock_and_commit([b"a", b"b", b"c"], calls, Level.QUORUM, {})

        assert results == replies
        assert together.content() == apart.content()
        assert together.store.revision <= revision + 1

    uvloop.run(check())


@settings(max_examples=examples(200), deadline=None)
@given(st.lists(commands_on(st.just(b"a")), min_size=1, max_size=10))
def test_concurrent_calls_on_one_key_match_sequential_execution(commands: list[list[bytes]]) -> None:
    async def check() -> None:
        apart, replies = await run_sequentially(commands)
        fixture = StoreFixture()
        calls = [to_call(command) for command in commands]
        results = await asyncio.gather(*(fixture.executor.commit_in_group(b"a", call, Level.QUORUM) for call in calls))

        assert results == replies
        assert fixture.content() == apart.content()
        assert fixture.store.revision <= 1

    uvloop.run(check())


@settings(max_examples=examples(100), deadline=None)
@given(st.lists(commands_on(KEYS), max_size=12))
def test_ttl_commands_leave_no_orphaned_lease_or_deadline(commands: list[list[bytes]]) -> None:
    async def check() -> None:
        fixture, _ = await run_sequentially(commands)
        machine = fixture.store.machine
        assert not len(machine.leases)
        assert machine.deadlines.key_count == sum(ttl_ms is not None for _, ttl_ms in fixture.content().values())

    uvloop.run(check())
