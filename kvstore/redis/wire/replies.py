"""Encoding of replies in RESP2 and RESP3 (https://redis.io/docs/latest/develop/reference/protocol-spec/). Pure.

A reply is made of plain values: bytes and str (bulk strings), int, float, None, list, dict; and of these types:

    Simple      a status, such as OK
    Error       an error; its first word says which (kvstore.redis.wire.error_replies)
    Text        text for people to read
    Push        a message to a subscriber; in RESP2 it is an array
    Members     a set; in RESP2 it is an array
    Pairs       pairs, such as members with scores; in RESP2 one flat array
    NIL_ARRAY   a null array, which RESP2 encodes differently from None

Paged and Stepwise stand for large replies that are built while they are encoded (kvstore.redis.wire.large_replies).
"""

import sys
from collections.abc import Callable, Generator
from itertools import chain
from typing import Any, Final, NamedTuple

from kvstore import limits

Reply = Any
"""Any of the above, nested."""

RESP2: Final = 2
RESP3: Final = 3


class Simple(bytes):
    """A status: one line without CR or LF."""

    __slots__ = ()


class Error(bytes):
    """An error: one line, whose first word is its prefix."""

    cause: type[Exception] | None = None
    """Why the node refused a command that had no effect. The text cannot show that: a script may return any error."""


class Text(str):
    """Lines for people: in RESP3 a verbatim string, which clients show as it is."""

    __slots__ = ()


class Push(list[Reply]):
    """A message that is not the reply to a command."""

    __slots__ = ()


class Members(list[bytes]):
    """The members of a set."""

    __slots__ = ()


class Pairs(list[tuple[Reply, Reply]]):
    """An array of pairs, which RESP2 flattens."""

    __slots__ = ()


class Paged:
    """An array, set or map of `length` elements, which is built page by page.

    `part` builds the elements of a slice, from a private copy of the data. Each element costs `weight` items of work
    (`kvstore.util.slices`).

    `size` estimates the reply's memory. If it is given, the memory budget bounds the reply in place of
    REDIS_REPLY_BYTES_MAX.
    """

    __slots__ = ("_length", "part", "size", "weight")

    def __init__(self, length: int, part: Callable[[slice], Reply], weight: int = 1, size: int | None = None) -> None:
        self._length = length
        self.part = part
        self.weight = weight
        self.size = size

    def __len__(self) -> int:
        return self._length


class Stepwise(NamedTuple):
    """A reply that the generator `steps` computes and returns. It yields after each slice of work.

    `elements` is the number of elements that were copied for it.
    """

    steps: Generator[None, None, Reply]
    elements: int


class _NilArray:
    """The type of NIL_ARRAY."""


class _NoReply:
    """The type of NO_REPLY."""


NIL_ARRAY: Final = _NilArray()
NO_REPLY: Final = _NoReply()
"""The replies were pushed already."""
OK: Final = Simple(b"OK")
QUEUED: Final = Simple(b"QUEUED")

OK_BYTES: Final = b"+OK\r\n"
NIL_BYTES: Final = {RESP2: b"$-1\r\n", RESP3: b"_\r\n"}

_ARRAY_MARKS: Final[dict[type, bytes]] = {list: b"*", tuple: b"*", Pairs: b"*", Members: b"~", Push: b">", dict: b"%"}
AGGREGATES: Final = frozenset(_ARRAY_MARKS)
_LINE_ENDS: Final = bytes.maketrans(b"\r\n", b"  ")


def error(prefix: str, text: str, cause: type[Exception] | None = None) -> Error:
    """The error whose first word is `prefix`; line ends in it become blanks."""
    reply = Error(one_line(f"{prefix} {text}".encode(errors="backslashreplace")))
    if cause is not None:
        reply.cause = cause
    return reply


def one_line(text: bytes) -> bytes:
    """`text` with spaces in place of line ends."""
    return text.translate(_LINE_ENDS)


def bulk(value: bytes) -> bytes:
    """`value` as a bulk string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def double(value: float) -> bytes:
    """A score as Redis 7.0 writes it."""
    return b"%.17g" % value


def encode(reply: Reply, protocol: int) -> bytes:
    """`reply` in RESP2 or RESP3."""
    parts: list[bytes] = []
    _encode(reply, protocol, parts, sys.maxsize)
    return b"".join(parts)


def encode_small(reply: Reply, protocol: int) -> bytes | None:
    """`encode`, or None for a reply that takes more than one slice."""
    if type(reply) is bytes:
        return bulk(reply) if len(reply) <= limits.BUFFER_SMALL_BYTES else None
    parts: list[bytes] = []
    try:
        _encode(reply, protocol, parts, limits.SLICE_ITEMS_MAX)
    except _NotSmall:
        return None
    return b"".join(parts) if sum(map(len, parts)) <= limits.BUFFER_SMALL_BYTES else None


class _NotSmall(Exception):
    """The reply has too many elements, or is not built yet."""


def header(kind: type, length: int, protocol: int) -> bytes:
    """What precedes the elements of one of AGGREGATES."""
    if protocol == RESP3:
        return b"%b%d\r\n" % (_ARRAY_MARKS[kind], length)
    return b"*%d\r\n" % (2 * length if kind is dict or kind is Pairs else length)


def _encode(reply: Reply, protocol: int, parts: list[bytes], parts_max: int) -> None:
    kind = type(reply)
    if kind is bytes:
        parts.append(bulk(reply))
    elif kind is int:
        parts.append(b":%d\r\n" % reply)
    elif kind is Simple:
        parts.append(b"+%b\r\n" % reply)
    elif kind is Error:
        parts.append(b"-%b\r\n" % reply)
    elif reply is None:
        parts.append(NIL_BYTES[protocol])
    elif reply is NIL_ARRAY:
        parts.append(b"*-1\r\n" if protocol == RESP2 else b"_\r\n")
    elif kind is str:
        parts.append(bulk(reply.encode()))
    elif kind is Text:
        written = reply.encode()
        # The length of a verbatim string includes the four bytes `txt:`.
        parts.append(bulk(written) if protocol == RESP2 else b"=%d\r\ntxt:%b\r\n" % (len(written) + 4, written))
    elif kind is float:
        parts.append(bulk(double(reply)) if protocol == RESP2 else b",%b\r\n" % double(reply))
    elif kind in AGGREGATES:
        if len(parts) + len(reply) > parts_max:
            raise _NotSmall
        parts.append(header(kind, len(reply), protocol))
        if kind is dict or (kind is Pairs and protocol == RESP2):  # these are sent as key, value, key, value...
            reply = chain.from_iterable(reply.items() if kind is dict else reply)
        for element in reply:
            if type(element) is bytes:  # `bulk`, without the calls
                parts.append(b"$%d\r\n%b\r\n" % (len(element), element))
            else:
                _encode(element, protocol, parts, parts_max)
    elif kind is Paged or kind is Stepwise:
        raise _NotSmall
    else:
        raise TypeError(f"{kind.__name__} is no reply")
