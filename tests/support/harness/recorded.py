"""Parses the history that a recorder wrote to memory."""

import io

import msgspec

from kvjepsen.records import History, Line, Pairing


def parse_history(sink: io.BytesIO) -> History:
    """Return the history recorded in `sink`."""
    pairing = Pairing()
    for line in sink.getvalue().splitlines():
        pairing.add(msgspec.json.decode(line, type=Line))
    return pairing.history
