"""Commands on the bits of a string. Bit 0 is the most significant bit of the first byte.

Like APPEND, a write reads the string and puts it back whole. Arguments are checked in the same order as in Redis 7.0,
so a command with several faults gets the same error.
"""

import operator
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.model.commands import NO_LEASE
from kvstore.redis.command import integer, options, upper, value_of
from kvstore.redis.commands.rows import ADDS, OTHER_REPLY, at_least, one_of, rows_of
from kvstore.redis.commands.strings import clamped_range, padded
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large
from kvstore.redis.wire.replies import Reply
from kvstore.state.effects import work

_OFFSET_END: Final = 1 << 32
_CONVERTED_BYTES_PER_UNIT: Final = 4  # turning so many bytes into an integer, and computing with it, is a unit of work
_BAD_OFFSET: Final = "bit offset is not an integer or out of range"
_OPERATORS: Final[dict[str, Callable[[int, int], int]]] = {
    "AND": operator.and_,
    "OR": operator.or_,
    "XOR": operator.xor,
}
_INVERTED: Final = bytes(range(255, -1, -1))  # the table with which `bytes.translate` flips every bit
_FIELD_TYPES: Final = {
    **{b"i%d" % width: (width, -(1 << (width - 1))) for width in range(1, 65)},
    **{b"u%d" % width: (width, 0) for width in range(1, 64)},
}
"""The width and the lowest value of each type of BITFIELD."""


def _bytes_of(bits: range) -> slice:
    return slice(bits.start // 8, (bits.stop + 7) // 8)


def _read(value: bytes | bytearray, bits: range) -> int:
    """`bits` of `value` as an unsigned number. Those beyond its end are 0."""
    span = _bytes_of(bits)
    whole = int.from_bytes(value[span].ljust(span.stop - span.start, b"\0"))
    trailing_bits = -bits.stop % 8  # those that follow `bits` in their last byte
    return (whole >> trailing_bits) & ((1 << len(bits)) - 1)


def _write(value: bytearray, bits: range, number: int) -> None:
    """Store `number` in `bits`, which `value` must have; a negative one in two's complement."""
    span = _bytes_of(bits)
    unsigned = number % (1 << len(bits))
    flipped = _read(value, bits) ^ unsigned  # has a 1 for each bit that must change
    trailing_bits = -bits.stop % 8
    whole = int.from_bytes(value[span]) ^ (flipped << trailing_bits)
    value[span] = whole.to_bytes(span.stop - span.start)


def _bits_at(written: bytes, width: int = 1, unit: int = 1) -> range:
    """`width` bits from an offset that counts units of `unit` bits. Raises CommandError."""
    offset = at_least(written, 0, _BAD_OFFSET) * unit
    if offset >= _OFFSET_END:
        raise CommandError(_BAD_OFFSET)
    return range(offset, offset + width)


def getbit(view: View, arguments: list[bytes]) -> Reply:
    """GETBIT key offset"""
    bits = _bits_at(arguments[2])
    return _read(view.string(arguments[1]) or b"", bits)


def setbit(view: View, arguments: list[bytes]) -> Reply:
    """SETBIT key offset 0|1"""
    _, key, offset, bit = arguments
    bits = _bits_at(offset)
    if bit not in (b"0", b"1"):
        raise CommandError("bit is not an integer or out of range")
    (old_bit,) = _apply_fields(view, key, [_Field("SET", bits, lowest=0, operand=int(bit), overflow="WRAP")])
    return old_bit


def _searched_bits(view: View, value: bytes, start: int, end: int, unit: int) -> range:
    """The bits of `value` from `start` to `end`, which count units of `unit` bits. Charges for reading them."""
    units = clamped_range(start, end, len(value) * 8 // unit)
    bits = range(units.start * unit, units.stop * unit)
    view.charge(len(bits) // 8 // _CONVERTED_BYTES_PER_UNIT, work.COMPARE_COST)
    return bits


def _unit(option: Sequence[bytes]) -> int:
    """The number of bits that `[BYTE | BIT]` stands for."""
    if not option:
        return 8
    counts_bits = one_of(option[0], "BIT", "BYTE")
    return 1 if counts_bits else 8


def bitcount(view: View, arguments: list[bytes]) -> Reply:
    """BITCOUNT key [start end [BYTE | BIT]]"""
    value = view.string(arguments[1])
    range_arguments = arguments[2:] or [b"0", b"-1"]
    if value is None:
        return 0

    if len(range_arguments) not in (2, 3):
        raise syntax_error()
    start, end = map(integer, range_arguments[:2])
    if end < start < 0:  # clamping could turn this empty range into the first unit
        return 0
    bits = _searched_bits(view, value, start, end, _unit(range_arguments[2:]))
    return _read(value, bits).bit_count()


def bitpos(view: View, arguments: list[bytes]) -> Reply:
    """BITPOS key 0|1 [start [end [BYTE | BIT]]]"""
    bit = integer(arguments[2])
    range_arguments = arguments[3:] or [b"0"]
    if bit not in (0, 1):
        raise CommandError("The bit argument must be 1 or 0.")

    value = view.string(arguments[1])
    has_end = len(range_arguments) > 1
    if value is None:  # an absent key counts as all zeros
        return -1 if bit else 0
    if len(range_arguments) > 3:
        raise syntax_error()

    start = integer(range_arguments[0])
    unit = _unit(range_arguments[2:])
    end = integer(range_arguments[1]) if has_end else -1
    bits = _searched_bits(view, value, start, end, unit)

    matches = _read(value, bits)
    if bit == 0:  # invert the bits, and find a 1
        matches ^= (1 << len(bits)) - 1
    if matches:
        return bits.stop - matches.bit_length()  # the first match is the most significant 1
    if bit == 0 and bits and not has_end:
        return bits.stop  # without an end, zeros follow the string
    return -1


def bitop(view: View, arguments: list[bytes]) -> Reply:
    """BITOP AND|OR|XOR|NOT destination key..."""
    name = upper(arguments[1])
    target = arguments[2]
    keys = arguments[3:]
    if name != "NOT" and name not in _OPERATORS:
        raise syntax_error()
    if name == "NOT" and len(keys) != 1:
        raise CommandError("BITOP NOT must be called with a single source key.")

    # Shortest first and little-endian, so that each operand costs its own length and needs no padding.
    values = sorted(_operands(view, keys), key=len)
    if name == "NOT":
        result = values[0].translate(_INVERTED)
    else:
        numbers = (int.from_bytes(value, "little") for value in values)
        result = reduce(_OPERATORS[name], numbers).to_bytes(len(values[-1]), "little")

    if result and target in keys:
        # The result is computed from the target's own value, so it is an edit. But BITOP removes the time to live.
        view.edit(target, result)
        if view.has_ttl(target):
            view.set_ttl(target, ttl_ms=0)
    elif result:
        view.put(target, result, NO_LEASE)
    elif view.has(target):
        view.delete(target)
    return len(result)


def _operands(view: View, keys: Sequence[bytes]) -> Iterator[bytes]:
    total = 0
    for key in keys:
        value = view.string(key) or b""
        total += len(value)
        if total > limits.REDIS_REPLY_BYTES_MAX:
            raise too_large(f"BITOP may read at most {limits.REDIS_REPLY_BYTES_MAX:,} bytes")
        view.charge(len(value) // _CONVERTED_BYTES_PER_UNIT, work.COMPARE_COST)
        yield value


class _Field(NamedTuple):
    """A GET, SET or INCRBY of BITFIELD. `lowest` is the lowest value of its type: 0 if that is unsigned."""

    action: str
    bits: range
    lowest: int
    operand: int
    overflow: str

    def wrap(self, number: int) -> int:
        """`number` wrapped around into the range of the field's type: 128 becomes -128 for i8."""
        return (number - self.lowest) % (1 << len(self.bits)) + self.lowest

    def apply(self, value: bytearray) -> int | None:
        """Run the action on `value`, and return its reply; None if it overflows with OVERFLOW FAIL."""
        old = self.wrap(_read(value, self.bits))
        if self.action == "GET":
            return old

        if self.action == "INCRBY":
            exact = old + self.operand
        elif self.lowest < 0:  # a signed type
            exact = self.operand
        else:  # for an unsigned type, Redis takes a negative operand as a large positive one
            exact = self.operand % (1 << 64)

        new = self.wrap(exact)
        if new != exact and self.overflow == "FAIL":
            return None
        if new != exact and self.overflow == "SAT":
            highest = self.lowest + (1 << len(self.bits)) - 1
            new = self.lowest if exact < self.lowest else highest

        _write(value, self.bits, new)
        return new if self.action == "INCRBY" else old


def _parse_fields(arguments: list[bytes]) -> list[_Field]:
    fields = []
    overflow = "WRAP"
    for action, rest in options(arguments, 2):
        if action == "OVERFLOW":
            overflow = upper(value_of(rest))
            if overflow not in ("WRAP", "SAT", "FAIL"):
                raise CommandError("Invalid OVERFLOW type specified")
            continue
        if action not in ("GET", "SET", "INCRBY"):
            raise syntax_error()

        kind = value_of(rest)
        offset = value_of(rest)
        operand = b"0" if action == "GET" else value_of(rest)
        if kind not in _FIELD_TYPES:
            raise CommandError(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
            )
        width, lowest = _FIELD_TYPES[kind]
        unit = width if offset.startswith(b"#") else 1  # #2 is the third field of this width
        bits = _bits_at(offset.removeprefix(b"#"), width, unit)
        fields.append(_Field(action, bits, lowest, integer(operand), overflow))
    return fields


def _apply_fields(view: View, key: bytes, fields: Sequence[_Field]) -> list[int | None]:
    """The string grows to hold every field that is written, even if that write then fails."""
    old = view.string(key) or b""
    written_ends = [_bytes_of(field.bits).stop for field in fields if field.action != "GET"]
    value = padded(old, max(written_ends, default=0))
    view.charge(len(fields), work.CHANGE_COST)
    replies = [field.apply(value) for field in fields]
    if value != old:
        view.edit(key, bytes(value))
    return replies


def bitfield(view: View, arguments: list[bytes]) -> Reply:
    """BITFIELD key [GET type offset | SET type offset value | INCRBY type offset amount | OVERFLOW WRAP|SAT|FAIL]..."""
    return _apply_fields(view, arguments[1], _parse_fields(arguments))


def _bitfield_needs(arguments: Sequence[bytes]) -> str:
    return "read" if {b"SET", b"INCRBY"}.isdisjoint(map(bytes.upper, arguments[2:])) else "read write"


def bitfield_ro(view: View, arguments: list[bytes]) -> Reply:
    """BITFIELD_RO key [GET type offset]..."""
    fields = _parse_fields(arguments)
    if any(field.action != "GET" for field in fields):
        raise CommandError("BITFIELD_RO only supports the GET subcommand")
    return _apply_fields(view, arguments[1], fields)


_row: Final = rows_of("bitmap")
_WHOLE: Final = "See Parts of strings."

COMMANDS: Final = (
    _row("GETBIT", 3, getbit, "read", "One bit of a string.", since="2.2.0"),
    _row(
        "SETBIT",
        4,
        setbit,
        "read write",
        "Sets one bit.",
        differs=_WHOLE,
        since="2.2.0",
        blind=False,
        repetition=OTHER_REPLY,
    ),
    _row("BITCOUNT", -2, bitcount, "read", "The number of bits that are set.", since="2.6.0"),
    _row("BITPOS", -3, bitpos, "read", "The position of the first 0 or 1.", since="2.8.7"),
    _row(
        "BITOP",
        -4,
        bitop,
        "read write delete",
        "Stores the AND, OR, XOR or NOT of strings.",
        differs=_WHOLE,
        keys=(2, -1, 1),
        since="2.6.0",
        blind=False,
    ),
    _row(
        "BITFIELD",
        -2,
        bitfield,
        "read write",
        "Reads, sets and increments integers within a string.",
        differs=_WHOLE,
        needs_for=_bitfield_needs,
        since="3.2.0",
        blind=False,
        repetition=ADDS,
    ),
    _row("BITFIELD_RO", -2, bitfield_ro, "read", "Reads integers within a string.", since="6.0.0"),
)
