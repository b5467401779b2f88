"""Bits and ranges of strings. `test_redis_oracle` compares their replies with those of redis-server."""

import pytest

from kvstore import limits
from tests.support.servers.redis_server import error_text


async def test_histogram_in_a_bitfield_keeps_its_time_to_live(node):
    conn = await node.connect()
    count = ("BITFIELD", "h", "OVERFLOW", "SAT", "INCRBY", "u16", "#0", 1, "INCRBY", "u16", "#2", 40_000)
    assert await conn.call(*count) == [1, 40_000]

    await conn.call("EXPIRE", "h", 1_000)
    assert await conn.call(*count) == [2, 65_535]
    assert await conn.call("BITFIELD_RO", "h", "GET", "i16", "#2", "GET", "u16", "#9") == [-1, 0]
    assert node.value(b"h") == b"\0\2\0\0\xff\xff"
    assert await conn.call("TTL", "h") > 0


@pytest.mark.parametrize(
    "command",
    [
        ("SETBIT", "k", 8 * limits.VALUE_BYTES_MAX, 1),
        ("SETRANGE", "k", 1 << 62, "x"),
        ("BITFIELD", "k", "SET", "u8", 0, 1, "SET", "u8", (1 << 32) - 1, 1),
    ],
    ids=lambda command: command[0],
)
async def test_write_beyond_the_largest_value_changes_nothing(node, command):
    conn = await node.connect()
    assert error_text(await conn.call(*command)).startswith("TOOLARGE ")
    assert await conn.call("EXISTS", "k") == 0


async def test_only_returned_bytes_count_against_the_bound_on_a_reply(node):
    conn = await node.connect()
    assert await conn.call("SETRANGE", "k", 999_999, "x") == 1_000_000

    await conn.call("MULTI")
    for bit in range(20):
        for command in (("SETBIT", "k", bit, 1), ("GETRANGE", "k", -1, -1), ("STRLEN", "k"), ("APPEND", "k", "")):
            await conn.call(*command)
    assert await conn.call("EXEC") == [0, b"x", 1_000_000, 1_000_000] * 20

    assert await conn.call("BITPOS", "k", 0) == 20
    assert error_text(await conn.call("BITOP", "OR", "all", *["k"] * 20)).startswith("TOOLARGE ")
