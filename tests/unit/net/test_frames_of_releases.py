"""Wire and log compatibility with earlier releases, in both directions."""

import json
from pathlib import Path
from typing import Any

import msgpack
import pytest

from kvstore.model import commands, operations
from kvstore.transport import framing
from tests.golden.releases.frames import envelope_fields, message_fields, payload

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
            assert commands.encode_hints(command.hints, command.stamp, command.origin) == data
