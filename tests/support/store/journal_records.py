"""Locating the records of a journal segment."""

import struct
from collections.abc import Iterator

RECORDS_AT = 8192


def record_starts(data: bytes) -> Iterator[tuple[int, int]]:
    """Offset and kind of each record of a segment, by the lengths alone; the last is where they end."""
    position = RECORDS_AT
    while position + 9 <= len(data):
        length, kind = struct.unpack_from("<IB", data, position + 4)
        if not length:
            break
        yield position, kind
        position += 8 + length
    yield position, 0
