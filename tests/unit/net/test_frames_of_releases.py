"""Wire and log compatibility with earlier releases, in both directions."""

import json
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgpack
import msgspec
import pytest

from kvstore.model import commands, operations
from kvstore.model.idempotency import op_digest
from kvstore.transport import framing
from kvstore.transport.messages import BadMessage
from tests.golden.releases.frames import envelope_fields, main, message_fields, payload
from tests.support.store import wire

RELEASES = sorted((Path(__file__).parents[2] / "golden" / "releases").glob("*/frames.json"))

RecordedFrame = tuple[str, dict[str, Any], bytes]


@pytest.fixture(params=RELEASES, ids=lambda path: path.parent.name)
def recorded_release(request: pytest.FixtureRequest) -> dict[str, Any]:
    return json.loads(request.param.read_bytes())


def recorded_frames(recorded_release: dict[str, Any], name: str) -> list[RecordedFrame]:
    found = [(kind, fields, bytes.fromhex(data)) for kind, fields, data in recorded_release[name]]
    assert found
    return found


def without_array_header(data: bytes) -> bytes:
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    unpacker.read_array_header()
    return data[unpacker.tell() :]


def test_old_greetings_decode_and_are_a_prefix_of_the_current_encoding(recorded_release: dict[str, Any]) -> None:
    for kind, fields, data in recorded_frames(recorded_release, "greetings"):
        greeting = framing.decode_greeting(data)
        assert type(greeting).__name__ == kind
        assert message_fields(greeting).items() >= fields.items()
        current = payload(framing.encode_greeting(greeting))  # later versions may append fields
        assert without_array_header(current).startswith(without_array_header(data))


def test_old_messages_decode_and_encode_identically(recorded_release: dict[str, Any]) -> None:
    for kind, fields, data in recorded_frames(recorded_release, "messages"):
        if kind == "Pause":  # its tag stays reserved
            with pytest.raises(BadMessage):
                framing.decode_message(data)
            continue

        message = framing.decode_message(data)
        assert (type(message).__name__, message_fields(message)) == (kind, fields)
        assert payload(framing.encode_message(message)) == data


def test_old_frames_are_split_and_decompressed(recorded_release: dict[str, Any]) -> None:
    messages = recorded_frames(recorded_release, "messages")
    flags = set()
    for number, frame in recorded_release["frames"]:
        data = bytes.fromhex(frame)
        assert payload(data) == messages[number][2]
        flags.add(data[8])
    assert flags == {0, 1}


def test_old_log_entries_decode_and_encode_identically(recorded_release: dict[str, Any]) -> None:
    for _, fields, data in recorded_frames(recorded_release, "envelopes"):
        assert envelope_fields(data) == fields
        command = commands.decode(data)
        operations.check_command(command)
        if command.kind == commands.KIND_CLOCK:
            assert commands.encode_clock_step(command.stamp) == data
        elif command.origin is None:
            assert commands.encode(list(command.ops), command.stamp, command.clock) == data
        else:
            assert commands.encode_hints(command.hints, command.stamp, command.origin, command.clock) == data


def test_old_operations_keep_the_digests_that_recognize_their_retries(recorded_release: dict[str, Any]) -> None:
    for _, _, data in recorded_frames(recorded_release, "envelopes"):
        for op, stored in zip(commands.decode(data).ops, msgpack.unpackb(data)[2], strict=False):
            if isinstance(op, commands.GrantTo):  # it may be the retry of a grant from before feature level 9
                assert op_digest(op) == op_digest(commands.Grant(op.ttl_ms))
            elif isinstance(op, commands.ChangeAuth) and op.token is None:
                continue  # no digest of it was ever stored
            elif not isinstance(op, commands.Put | commands.Delete | commands.Checked):
                body = msgpack.packb(stored if op.token is None else stored[:-1])
                assert op_digest(op) == int.from_bytes(blake2b(body, digest_size=8).digest(), "little")


def test_samples_of_the_next_release_cover_every_kind(capsys: pytest.CaptureFixture[str]) -> None:
    main()
    samples = json.loads(capsys.readouterr().out)
    test_old_messages_decode_and_encode_identically(samples)
    test_old_log_entries_decode_and_encode_identically(samples)


def mutations(part: Any) -> Iterator[Any]:
    """`part` with one value replaced, dropped or appended, at any depth."""
    yield from (None, True, 0, 1, -1, 1.0, 2**64 - 1, "YQ==", b"", [])
    if isinstance(part, list):
        yield [*part, None]
        for at, each in enumerate(part):
            yield part[:at] + part[at + 1 :]
            yield from ([*part[:at], other, *part[at + 1 :]] for other in mutations(each))


def test_the_decoder_converts_nothing_that_it_accepts() -> None:
    """Otherwise this version would apply an entry at which an earlier one stops, or compute another digest."""
    accepted = 0
    refused = 0
    newest = max(RELEASES, key=lambda path: [*map(int, path.parent.name.split("."))])

    for _, _, data in recorded_frames(json.loads(newest.read_bytes()), "envelopes"):
        _, kind, ops, *_ = msgpack.unpackb(data)
        for op in mutations(ops[0]) if kind == commands.KIND_OPS and len(ops) == 1 else ():
            try:
                decoded = wire.typed(op)
            except commands.UnknownCommand:
                refused += 1
            else:
                accepted += 1
                assert msgspec.msgpack.encode(commands.to_wire(decoded)) == msgpack.packb(op)

    assert min(accepted, refused) > 500
