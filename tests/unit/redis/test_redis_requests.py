"""Parsing Redis commands: the result does not depend on how the bytes are chunked."""

import itertools
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore import limits
from kvstore.redis.wire import requests
from kvstore.redis.wire.replies import error
from kvstore.redis.wire.requests import ProtocolError, Refused, Requests
from tests.support.examples import examples


def always_has_room(size: int) -> bool:
    return True


def encode_command(command: list[bytes]) -> bytes:
    return b"*%d\r\n" % len(command) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in command)


def split_at(data: bytes, offsets: list[int]) -> list[bytes]:
    at = sorted({offset % (len(data) + 1) for offset in offsets} | {0, len(data)})
    return [data[low:high] for low, high in itertools.pairwise(at)]


COMMANDS = st.lists(
    st.lists(
        st.one_of(
            st.binary(max_size=30), st.sampled_from([b"*99999\r\n", b"\r\n", b">123456\r\n", b"$-1\r\n", b"GET"])
        ),
        max_size=4,
    ),
    min_size=1,
    max_size=6,
)


@settings(max_examples=examples(300), deadline=None)
@given(COMMANDS, st.lists(st.integers(0, 400), max_size=6))
def test_commands_parse_the_same_in_any_chunks(commands: list[list[bytes]], offsets: list[int]) -> None:
    reader = Requests(always_has_room)
    found = [item for part in split_at(b"".join(map(encode_command, commands)), offsets) for item in reader.take(part)]
    assert found == [each for each in commands if each]
    assert reader.waiting == 0


def replies_of(items: list[requests.Item]) -> list[object]:
    return [item if isinstance(item, list) else item.reply for item in items]


@settings(max_examples=examples(1_000), deadline=None)
@given(
    st.lists(st.one_of(st.binary(max_size=12), st.sampled_from([b"", b"\r\n", b"$1\r\n"])), min_size=1, max_size=4),
    st.integers(0, 60),
    st.integers(0, 3),
    st.sampled_from([b"", b"\r\n", b"0", b"$0\r\n", b"*2", b"+", b" "]),
)
def test_damaged_command_parses_the_same_whole_and_bytewise(
    command: list[bytes], offset: int, removed: int, inserted: bytes
) -> None:
    data = encode_command(command)
    offset %= len(data)
    data = data[:offset] + inserted + data[offset + removed :]

    pieces = Requests(always_has_room)
    found: list[requests.Item] = []
    for byte in data:
        found += pieces.take(bytes((byte,)))
        if found and isinstance(found[-1], ProtocolError):
            break

    assert replies_of(Requests(always_has_room).take(data) if data else []) == replies_of(found)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b'foo"bar"', [b"foobar"]),
        (b"a 'b c' d", [b"a", b"b c", b"d"]),
        (b"a'b c'\td", [b"ab c", b"d"]),
        (rb'"\x41\n\"" ' + rb"'it\'s' '\n'", [b'A\n"', b"it's", rb"\n"]),
        (rb"'\\'", None),  # only the quote can be escaped
        (b'"" x', [b"", b"x"]),
        (b" a\x0bb  c ", [b"a\x0bb", b"c"]),
        (b'"a"b', None),
        (b"a'b c'd", None),
        (b"'a\\'", None),
        (b'a"', None),
    ],
    ids=repr,
)
def test_inline_arguments_and_quotes_are_parsed_as_in_redis(line: bytes, words: list[bytes] | None) -> None:
    (found,) = Requests(always_has_room).take(line + b"\r\n")
    assert (None if isinstance(found, ProtocolError) else found) == words


def test_empty_command_before_a_partial_one_is_skipped() -> None:
    reader = Requests(always_has_room)
    assert reader.take(b"*0\r\n*2\r\n$3\r\nGET\r\n$40\r\nabc\r\n") == []
    assert reader.take(b"x" * 35 + b"\r\n") == [[b"GET", b"abc\r\n" + b"x" * 35]]
    assert reader.take(encode_command([b"PING"])) == [[b"PING"]]


@settings(max_examples=examples(300), deadline=None)
@given(st.binary(min_size=1, max_size=80), st.lists(st.integers(0, 80), max_size=4))
def test_any_bytes_are_read_or_refused(data: bytes, offsets: list[int]) -> None:
    reader = Requests(always_has_room)
    for part in split_at(data, offsets):
        items = reader.take(part)
        for item in items:
            assert isinstance(item, ProtocolError | Refused) or all(type(each) is bytes for each in item)
        if items and isinstance(items[-1], ProtocolError):
            break
        assert reader.waiting <= len(data)


def random_element(rng: random.Random, depth: int) -> bytes:
    """A random RESP3 element, valid or not."""
    mark = rng.choice("*~>%|$=!:+-_#,(")
    if mark in "*~>%|" and depth < 11:
        count = rng.randrange(3)
        inner = [random_element(rng, depth + 1) for _ in range(count * (2 if mark in "%|" else 1))]
        return b"%b%d\r\n%b" % (mark.encode(), count, b"".join(inner))
    if mark in "$=!":
        return mark.encode() + b"5\r\ntxt:a\r\n"
    return mark.encode() + rng.choice([b"", b"1", b"t", b"inf", b"x", b"1" * 30]) + b"\r\n"


def test_resp_reply_types_sent_as_commands_are_refused() -> None:
    rng = random.Random(5)
    for _ in range(5_000):
        reader = Requests(always_has_room)
        data = b"*%d\r\n" % rng.randrange(1, 4) + b"".join(random_element(rng, 1) for _ in range(rng.randrange(1, 4)))
        for item in reader.take(data):
            assert isinstance(item, ProtocolError | Refused) or all(type(each) is bytes for each in item)


def test_complete_input_is_parsed_by_hiredis(monkeypatch: pytest.MonkeyPatch) -> None:
    reader = Requests(always_has_room)
    monkeypatch.setattr(requests._IncrementalParser, "take", lambda self, data: pytest.fail("read slowly"))
    many = [[b"SET", b"k%d" % number, b"x" * 100] for number in range(500)]
    assert reader.take(b"".join(map(encode_command, many))) == many
    assert reader.take(encode_command([b"GET", b"k"])) == [[b"GET", b"k"]]


@pytest.mark.parametrize(
    "data",
    [
        b"*1\r\n$4\r\nPING\r\n*300000000\r\n",
        b"*1\r\n$4\r\nPING>300000000\r\n",
        b"*2\r\n$4\r\nECHO\r\n~300000000\r\n",
        b"*2\r\n$4\r\nECHO\r\n*300000000\r\n",
    ],
)
def test_announced_huge_array_never_reaches_hiredis(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    reader = Requests(always_has_room)

    class ForbiddenReader:
        def feed(self, data: bytes) -> None:
            pytest.fail("hiredis was given it")

    monkeypatch.setattr(reader, "_reader", ForbiddenReader())
    reader.take(data)


def test_empty_commands_are_ignored() -> None:
    reader = Requests(always_has_room)
    assert reader.take(b"*0\r\n*-1\r\n\r\n*1\r\n$4\r\nPING\r\n") == [[b"PING"]]
    assert reader.take(b"*0\r\n" + encode_command([b"PING"])) == [[b"PING"]]


def test_inline_commands_are_parsed() -> None:
    reader = Requests(always_has_room)
    data = b'PING\r\nset  k "a \\"b\\x00\\n" \'c d\'\nGET k\r\n'
    assert reader.take(data) == [[b"PING"], [b"set", b"k", b'a "b\x00\n', b"c d"], [b"GET", b"k"]]
    assert reader.take(encode_command([b"GET", b"k"])) == [[b"GET", b"k"]]
    (broken,) = reader.take(b"SET k 'unfinished\n")
    assert isinstance(broken, ProtocolError)


def test_oversized_command_is_refused_and_skipped() -> None:
    reader = Requests(always_has_room)
    large = b"x" * (limits.VALUE_BYTES_MAX + 1)
    found = []
    data = encode_command([b"SET", b"k", large, b"rest"]) + encode_command([b"PING"])

    for start in range(0, len(data), 100_000):
        found += reader.take(data[start : start + 100_000])
        assert reader.waiting <= 200_000

    assert isinstance(found[0], Refused)
    assert found[1:] == [[b"PING"]]


def test_command_is_refused_when_buffer_budget_is_exhausted() -> None:
    reader = Requests(lambda size: error("OVERLOADED", "no room"))
    data = encode_command([b"SET", b"k", b"x" * 300_000]) + encode_command([b"PING"])
    found = [item for start in range(0, len(data), 50_000) for item in reader.take(data[start : start + 50_000])]
    assert isinstance(found[0], Refused)
    assert found[0].reply.startswith(b"OVERLOADED ")
    assert found[1:] == [[b"PING"]]


def test_argument_too_large_to_skip_is_a_protocol_error() -> None:
    reader = Requests(always_has_room)
    (broken,) = reader.take(b"*2\r\n$3\r\nSET\r\n$%d\r\n" % (limits.REDIS_SKIPPED_BYTES_MAX + 1))
    assert isinstance(broken, ProtocolError)


def test_many_commands_in_random_chunks_are_all_parsed() -> None:
    reader = Requests(always_has_room)
    commands = [[b"SET", b"key", b"x" * 1_000] for _ in range(200)]
    data = b"".join(map(encode_command, commands))

    rng = random.Random(7)
    found = []
    at = 0
    while at < len(data):
        step = rng.randrange(1, 3_000)
        found += reader.take(data[at : at + step])
        at += step

    assert found == commands
