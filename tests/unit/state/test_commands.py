"""Encoding, decoding and size bounds of the commands in the log."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.model import commands
from kvstore.model.commands import Command, UnknownCommand
from kvstore.model.idempotency import request_digest
from kvstore.model.operations import frees_room, hint_bytes, op_bytes
from kvstore.model.primitives import Stamp

STAMP = Stamp(1_700_000_000_000, 3, "n1", 0)

CONDITIONS = st.none() | st.integers(min_value=-1, max_value=2**63)
NUMBERS = st.integers(0, 2**64 - 1)
IDEMPOTENCY_TOKENS = st.none() | st.binary(min_size=1, max_size=256) | st.tuples(NUMBERS, NUMBERS, NUMBERS)
OPS = (
    st.builds(commands.put, st.binary(max_size=20), st.binary(max_size=200), CONDITIONS, IDEMPOTENCY_TOKENS)
    | st.builds(commands.delete, st.binary(max_size=20), CONDITIONS, IDEMPOTENCY_TOKENS)
    | st.builds(commands.open_session)
    | st.builds(commands.close_session, NUMBERS)
)
HINT_IDEMPOTENCY_KEYS = st.none() | st.binary(min_size=1, max_size=256)
TIMES = st.integers(0, 2**63 - 1)
HINTS = st.builds(
    commands.HintedPut, st.binary(max_size=20), st.binary(max_size=200), TIMES, TIMES, HINT_IDEMPOTENCY_KEYS
) | st.builds(commands.HintedDelete, st.binary(max_size=20), TIMES, TIMES, HINT_IDEMPOTENCY_KEYS)
ORIGIN = commands.Origin("n2", epoch=2**64 - 1, previous_epoch=0, first_sequence=1)
STAMPS = st.builds(
    Stamp, st.integers(0, 2**63), st.integers(0, 2**31), st.text(max_size=8).filter(str.isprintable), st.integers(0, 9)
)


def pack_fields(*fields: Any) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return packed


@given(ops=st.lists(OPS, max_size=20), stamp=STAMPS)
def test_command_round_trips(ops: list[commands.Op], stamp: Stamp) -> None:
    command = commands.decode(commands.encode(ops, stamp))
    assert list(command.ops) == ops
    assert command == Command(commands.KIND_OPS, command.ops, stamp, None, None)
    assert type(command.stamp) is Stamp


@given(ops=st.lists(HINTS, max_size=20), stamp=STAMPS, first=NUMBERS)
def test_hints_round_trip(ops: list[commands.HintedWrite], stamp: Stamp, first: int) -> None:
    origin = ORIGIN._replace(first_sequence=first)
    command = commands.decode(commands.encode_hints(ops, stamp, origin))
    assert command == Command(commands.KIND_HINTS, (), stamp, origin, hints=tuple(ops))
    assert type(command.origin) is commands.Origin


@pytest.mark.parametrize("origin", [7, (), ("n2", 7, 0), ("n2", 7, 0, 1, 1, 1)], ids=str)
def test_malformed_origin_is_refused(origin: Any) -> None:
    with pytest.raises(UnknownCommand):
        commands.decode(pack_fields(1, 1, [], tuple(STAMP), None, origin))


@pytest.mark.parametrize("condition", [None, 0, -1, 1])
def test_request_digest_covers_every_field(condition: int | None) -> None:
    requests = [
        (0, b"k", b"v", condition),
        (0, b"kv", b"", condition),
        (0, b"", b"kv", condition),
        (1, b"k", b"", condition),
        (1, b"k", b"v", condition),
        (0, b"k", b"v", 2),
    ]
    assert len({request_digest(*request) for request in requests}) == len(requests)
    assert request_digest(*requests[0]) == request_digest(*requests[0]) < 2**64


@pytest.mark.parametrize(
    ("op", "frees"),
    [
        pytest.param(commands.put(b"k", b""), False, id="put"),
        pytest.param(commands.delete(b"k"), True, id="delete"),
        pytest.param(commands.open_session(), False, id="open session"),
        pytest.param(commands.close_session(1), True, id="close session"),
    ],
)
def test_only_removing_operations_free_room(op: commands.Op, frees: bool) -> None:
    assert frees_room(op) is frees


def test_keys_and_values_may_be_any_bytes() -> None:
    every_byte = bytes(range(256))
    command = commands.decode(commands.encode([commands.put(every_byte, every_byte[::-1])], STAMP))
    assert command.ops[0] == commands.Put(every_byte, every_byte[::-1], None)


@pytest.mark.parametrize(("version", "kind"), [(0, 0), (2, 0), (1, 3), (1, -1), (None, 0), ("1", 0), (1, b"")])
def test_an_unknown_version_or_kind_is_refused(version: Any, kind: Any) -> None:
    with pytest.raises(UnknownCommand, match="not known to this build|not a command envelope"):
        commands.decode(pack_fields(version, kind, [], tuple(STAMP), None, None))


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\xc1", id="reserved byte"),
        pytest.param(b"garbage", id="garbage"),
        pytest.param(b"\x93\x01\x00", id="truncated array"),
        pytest.param(pack_fields(), id="no fields"),
        pytest.param(pack_fields(1, 0, [], tuple(STAMP), None), id="too few fields"),
        pytest.param(pack_fields(1, 0, [], tuple(STAMP), None, None, None), id="too many fields"),
        pytest.param(msgpack.packb(7), id="number"),
        pytest.param(msgpack.packb({"v": 1}), id="map"),
        pytest.param(commands.encode([], STAMP) + b"\x00", id="trailing byte"),
        pytest.param(commands.encode([commands.put(b"k", b"v")], STAMP)[:-1], id="truncated"),
        pytest.param(b"\x91" * 5000, id="deep nesting"),
    ],
)
def test_bytes_that_are_not_a_command_envelope_are_refused(data: bytes) -> None:
    with pytest.raises(UnknownCommand):
        commands.decode(data)


@pytest.mark.parametrize("stamp", [None, 7, (), (1, 2, "n1"), (1, 2, "n1", 0, 0)], ids=str)
def test_malformed_stamp_is_refused(stamp: Any) -> None:
    with pytest.raises(UnknownCommand):
        commands.decode(pack_fields(1, 0, [], stamp, None, None))


def test_every_truncation_of_an_envelope_is_refused() -> None:
    whole = commands.encode([commands.put(b"key", b"value", condition=5), commands.delete(b"key")], STAMP)
    for length in range(len(whole)):
        with pytest.raises(UnknownCommand):
            commands.decode(whole[:length])


@given(ops=st.lists(OPS, min_size=1, max_size=20))
def test_op_bytes_is_an_upper_bound_on_the_encoded_size_of_operations(ops: list[commands.Op]) -> None:
    envelope = len(commands.encode([], STAMP)) + 4
    assert len(commands.encode(ops, STAMP)) <= envelope + sum(op_bytes(op) for op in ops)


@given(ops=st.lists(HINTS, min_size=1, max_size=20))
def test_op_bytes_is_an_upper_bound_on_the_encoded_size_of_hints(ops: list[commands.HintedWrite]) -> None:
    envelope = len(commands.encode_hints([], STAMP, ORIGIN)) + 4
    assert len(commands.encode_hints(ops, STAMP, ORIGIN)) <= envelope + sum(hint_bytes(op) for op in ops)
