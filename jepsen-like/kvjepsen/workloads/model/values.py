"""Keys and values as a history has them: short text that sorts like the bytes that it stands for.

A key has one character for each byte. A value such as "17*3000:" stands for that text and 3,000 bytes that follow from
it, and any other for itself.
"""

import random
import re
import zlib
from functools import lru_cache
from typing import Final

_PADDED: Final = re.compile(r"[\w.]+\*(\d{1,5}):")
_LABEL_BYTES_MAX: Final = 40


def padded(label: str, size: int) -> str:
    """The value that consists of `label` and `size` further bytes."""
    return f"{label}*{size}:" if size else label


def key_bytes(key: str) -> bytes:
    """The bytes that `key` stands for."""
    return key.encode("latin-1")


def key_text(key: bytes) -> str:
    """The inverse of `key_bytes`."""
    return key.decode("latin-1")


@lru_cache(maxsize=256)
def value_bytes(value: str) -> bytes:
    """The bytes that `value` stands for."""
    match = _PADDED.fullmatch(value)
    padding = random.Random(value).randbytes(int(match[1])) if match else b""
    return value.encode("latin-1") + padding


def value_text(data: bytes) -> str:
    """The inverse of `value_bytes`. Bytes that no value stands for get a description."""
    head = data[:_LABEL_BYTES_MAX].decode("latin-1")
    match = _PADDED.match(head)
    value = match[0] if match else head
    return value if value_bytes(value) == data else f"{head}... ({len(data)} bytes, CRC {zlib.crc32(data):08x})"
