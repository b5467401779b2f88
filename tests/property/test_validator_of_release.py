"""This build accepts every log entry that release 0.11.0 accepted, whose validator checked types by hand.

Otherwise it would stop at an entry that this release has stored. The inputs are that release's samples of every kind
of entry, each with one value replaced, dropped or appended.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from kvstore.errors import UnknownFeatureLevel
from kvstore.model import commands, operations
from tests.support.commands import ROOT
from tests.support.releases import RELEASE_0_11, unpack_source

ACCIDENTS = 97  # inputs that only the old validator accepts, such as True or 1.0 for the tag 1
OLD_VALIDATOR = """
import sys, msgpack
from kvstore.model import commands, features, operations
assert features.LEVEL == 8

def is_accepted(data):
    try:
        operations.check_command(commands.decode(data))
    except commands.UnknownCommand:
        return False
    return True

sys.stdout.buffer.write(msgpack.packb([*map(is_accepted, msgpack.unpackb(sys.stdin.buffer.read()))]))
"""
INTEGERS = (*range(-3, 37), 255, 256, 2**31, 2**32, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))
FLOATS = (0.0, 1.0, -1.0, 1.5, float("inf"), float("nan"))
TEXTS = ("", "a", "a b", "YQ==", "a" * 64, "a" * 65, "a" * 300)
BYTES = (b"", b"a", *map(bytes, (15, 16, 17, 31, 32, 33, 128, 129, 255, 256, 257, 1_025)))
VALUES = (None, False, True, *INTEGERS, *FLOATS, *TEXTS, *BYTES, [], [0], [b"a"], [1, 2, 3], {}, {"a": 1})


def mutations(part: Any) -> Iterator[Any]:
    """`part` with one value replaced, dropped or appended, at any depth."""
    yield from VALUES
    if isinstance(part, list):
        yield from ([*part, value] for value in VALUES)
        for at, each in enumerate(part):
            yield part[:at] + part[at + 1 :]
            yield from ([*part[:at], other, *part[at + 1 :]] for other in mutations(each))


def entries() -> list[bytes]:
    samples = json.loads((ROOT / "tests/golden/releases/0.11.0/frames.json").read_bytes())["envelopes"]
    mutated = []
    for _, _, data in samples:
        envelope = msgpack.unpackb(bytes.fromhex(data))
        version, kind, ops, *rest = envelope
        if kind != commands.KIND_OPS or envelope[6:]:
            mutated += mutations(envelope)
        elif len(ops) == 1:
            mutated += ([version, kind, [op], *rest] for op in mutations(ops[0]))
    return list(dict.fromkeys(map(msgpack.packb, mutated)))


def is_accepted(data: bytes) -> bool:
    try:
        operations.check_command(commands.decode(data))
    except commands.UnknownCommand, UnknownFeatureLevel:
        return False
    return True


def with_integers(part: Any) -> Any:
    """`part` with integers in place of booleans and whole floats."""
    if isinstance(part, list):
        return [*map(with_integers, part)]
    return int(part) if isinstance(part, bool | float) and part in (-1, 0, 1) else part


def was_accepted_by_accident(data: bytes) -> bool:
    """Whether a refused entry has a form that no release writes."""
    envelope = msgpack.unpackb(data)
    if envelope[6:] == [b"a"]:  # its one byte was taken for the reading of a clock
        return True
    return is_accepted(msgpack.packb(with_integers(envelope[:6]) + envelope[6:]))


@pytest.mark.long
def test_entries_that_the_old_release_accepted_are_still_accepted(tmp_path: Path) -> None:
    inputs = entries()
    old = subprocess.run(
        [sys.executable, "-c", OLD_VALIDATOR],
        cwd=unpack_source(RELEASE_0_11, tmp_path / "old"),
        input=msgpack.packb(inputs),
        stdout=subprocess.PIPE,
        check=True,
    )

    verdicts = msgpack.unpackb(old.stdout)
    assert min(verdicts.count(False), verdicts.count(True)) > 5_000

    accepted = [data for data, verdict in zip(inputs, verdicts, strict=True) if verdict]
    refused = [data for data in accepted if not is_accepted(data)]
    assert [msgpack.unpackb(data) for data in refused if not was_accepted_by_accident(data)] == []
    assert len(refused) == ACCIDENTS
