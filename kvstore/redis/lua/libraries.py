"""cjson, cmsgpack, bit and struct, as Redis 7 gives them to scripts. Part of the child: it imports nothing of kvstore.

Every function takes and returns Lua values, and raises ValueError with the message for the script.
"""

import json
import math
import operator
import re
import struct
from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any, Final

import msgpack

INTEGERS: Final = range(-(1 << 63), 1 << 63)

_JSON_DEPTH_MAX: Final = 200
_PACKED_DEPTH_MAX: Final = 16
# lua-cjson writes holes as null, unless an array is longer than this and has more holes than elements.
_SPARSE_SAFE: Final = 10
_WORD: Final = 0xFFFFFFFF
_STRUCT_OPTION: Final = re.compile(rb"([!iIc])([0-9]*)|(.)", re.DOTALL)
_STRUCT_SIZES: Final = {"b": 1, "h": 2, "l": 8, "t": 8, "f": 4, "d": 8, "x": 1, "s": 0, "i": 4, "c": 1}


class Serializers:
    """cjson and cmsgpack. `null` is the value of cjson.null."""

    def __init__(self, table_from: Callable[[Any], Any], type_of: Callable[[Any], str | None], null: Any) -> None:
        self._table_from = table_from
        self._type_of = type_of
        self._null = null

    def json_encode(self, *values: Any) -> bytes:
        """cjson.encode"""
        if len(values) != 1:
            raise ValueError("bad argument #1 to 'encode' (expected 1 argument)")
        return self._json(values[0], depth=0)

    def _json(self, value: Any, depth: int) -> bytes:
        if type(value) is bytes:
            # Latin-1 lets every byte pass unchanged. Unlike Python, lua-cjson also escapes the slash and DEL.
            text = json.dumps(value.decode("latin-1"), ensure_ascii=False)
            return text.replace("/", "\\/").replace("\x7f", "\\u007f").encode("latin-1")
        if type(value) in (int, float):
            if not math.isfinite(value):
                raise ValueError("Cannot serialise number: must not be NaN or Inf")
            return b"%.14g" % value
        if type(value) is bool:
            return b"true" if value else b"false"

        kind = self._type_of(value)
        if value is None or kind == "userdata":  # cjson.null is userdata
            return b"null"
        if kind != "table":
            raise ValueError(f"Cannot serialise {kind}: type not supported")
        if depth >= _JSON_DEPTH_MAX:
            raise ValueError(f"Cannot serialise, excessive nesting ({depth + 1})")
        return self._json_table(dict(value.items()), depth)

    def _json_table(self, items: dict[Any, Any], depth: int) -> bytes:
        is_array = items and all(type(key) is int and key > 0 for key in items)
        if is_array:
            length = max(items)
            if length > max(_SPARSE_SAFE, 2 * len(items)):
                raise ValueError("Cannot serialise table: excessively sparse array")
            elements = [self._json(items.get(index), depth + 1) for index in range(1, length + 1)]
            return b"[%b]" % b",".join(elements)

        members = [self._json_key(key) + b":" + self._json(element, depth + 1) for key, element in items.items()]
        return b"{%b}" % b",".join(members)

    def _json_key(self, key: Any) -> bytes:
        if type(key) not in (bytes, int, float):
            raise ValueError(
                f"Cannot serialise {self._type_of(key) or 'boolean'}: table key must be a number or string"
            )
        return self._json(_text(key), depth=0)

    def json_decode(self, text: Any) -> Any:
        """cjson.decode"""
        data = json.loads(_text(text).decode(errors="surrogateescape"), parse_int=float, strict=False)
        return self._from_data(data, self._null)

    def _from_data(self, value: Any, null: Any) -> Any:
        """The Lua value for decoded JSON or MessagePack."""
        if type(value) in (list, dict):
            items = value.items() if type(value) is dict else enumerate(value, 1)
            return self._table_from(
                {self._from_data(key, null): self._from_data(element, null) for key, element in items}
            )
        if value is None:
            return null
        if type(value) in (bool, bytes):
            return value
        if type(value) is str:
            return value.encode(errors="surrogateescape")
        return float(value)

    def _to_data(self, value: Any, depth: int) -> Any:
        """What MessagePack encodes for a Lua value. As in Redis, what is nested too deeply becomes nil."""
        if type(value) in (int, float):
            is_integer = math.isfinite(value) and value == int(value) and int(value) in INTEGERS
            return int(value) if is_integer else value
        if type(value) in (bool, bytes):
            return value
        if self._type_of(value) != "table" or depth >= _PACKED_DEPTH_MAX:
            return None

        items = {self._to_data(key, depth + 1): self._to_data(element, depth + 1) for key, element in value.items()}
        is_array = items.keys() == set(range(1, len(items) + 1))
        return [items[index + 1] for index in range(len(items))] if is_array else items

    def msgpack_pack(self, *values: Any) -> bytes:
        """cmsgpack.pack"""
        return b"".join(msgpack.packb(self._to_data(value, depth=0), use_bin_type=False) for value in values)

    def msgpack_unpack(self, packed: bytes) -> tuple[Any, ...]:
        """cmsgpack.unpack"""
        unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=max(len(packed), 1))
        unpacker.feed(packed)
        values: list[Any] = []
        while unpacker.tell() < len(packed):
            values.append(self._from_data(unpacker.unpack(), null=None))
        return tuple(values)


def _text(value: Any) -> bytes:
    if type(value) not in (bytes, int, float):
        raise ValueError("bad argument (string expected)")
    return value if type(value) is bytes else b"%.14g" % value


def _number(value: Any) -> float:
    if type(value) not in (bytes, int, float):
        raise ValueError("bad argument (number expected)")
    is_hexadecimal = type(value) is bytes and value[:2].lower() == b"0x"
    return int(value, 16) if is_hexadecimal else float(value)


# Lua BitOp (https://bitop.luajit.org/api.html): arguments are reduced to 32 bits, results are signed.
# As in Lua, a missing argument is nil, hence the defaults of None.


def _unsigned(value: Any) -> int:
    number = _number(value)
    return round(number) & _WORD if math.isfinite(number) else 0


def _signed(word: int) -> int:
    """The low 32 bits of `word`, read in two's complement."""
    return ((word & _WORD) ^ 0x80000000) - 0x80000000


def _folding(combine: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda first=None, *others: _signed(reduce(combine, map(_unsigned, others), _unsigned(first)))


def _shifting(shift: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda value=None, count=None, *_: _signed(shift(_unsigned(value), _unsigned(count) & 31))


def _to_hex(value: Any = None, digits: Any = 8) -> bytes:
    count = _signed(_unsigned(digits))
    template = b"%08X" if count < 0 else b"%08x"  # a negative count asks for upper case
    all_digits = template % _unsigned(value)
    return all_digits[8 - min(abs(count), 8) :]


BIT: Final[dict[str, Callable[..., Any]]] = {
    "tobit": lambda value=None, *_: _signed(_unsigned(value)),
    "bnot": lambda value=None, *_: _signed(~_unsigned(value)),
    "band": _folding(operator.and_),
    "bor": _folding(operator.or_),
    "bxor": _folding(operator.xor),
    "lshift": _shifting(operator.lshift),
    "rshift": _shifting(operator.rshift),
    "arshift": _shifting(lambda word, count: _signed(word) >> count),
    "rol": _shifting(lambda word, count: (word << count) | (word >> (32 - count))),
    "ror": _shifting(lambda word, count: (word >> count) | (word << (32 - count))),
    "bswap": lambda value=None, *_: int.from_bytes(_unsigned(value).to_bytes(4, "big"), "little", signed=True),
    "tohex": _to_hex,
}


# struct (https://www.inf.puc-rio.br/~roberto/struct/), for a little-endian machine with 64 bits.
# The options: b, h, l, i and T are integers, unsigned in upper case; f and d are floats; x is a byte of padding; s is a
# string that ends with a zero byte; cN is a string of N bytes. < and > set the byte order, and !N the alignment.


def _fields(layout: Any) -> Iterator[tuple[str, int, Any, int]]:
    """(option, size, byte order, alignment) of each field of a format."""
    order = "little"
    alignment = 1
    for counted, digits, plain in _STRUCT_OPTION.findall(_text(layout)):
        option = (counted or plain).decode("latin-1")
        if option in "<>":
            order = "little" if option == "<" else "big"
        elif option == "!":
            alignment = int(digits or 8)
            if alignment.bit_count() != 1:
                raise ValueError(f"alignment {alignment} is not a power of 2")
        elif option in "bBhHlLTiIfdxsc":
            size = int(digits) if digits else _STRUCT_SIZES[option.lower()]
            if option in "iI" and size > 32:
                raise ValueError(f"integral size {size} is larger than limit of 32")
            field_alignment = 1 if option == "c" else max(min(size, alignment), 1)
            yield option, size, order, field_alignment
        elif option != " ":
            raise ValueError(f"invalid format option '{option}'")


def _padding(offset: int, alignment: int) -> int:
    """The bytes to skip at `offset` before an aligned field: 3 at offset 5 for an alignment of 4."""
    return -offset & (alignment - 1)


def _float_format(option: str, order: str) -> str:
    return ("<" if order == "little" else ">") + option


def _pack(layout: Any, *values: Any) -> bytes:
    packed = bytearray()
    remaining_values = iter(values)
    for option, size, order, alignment in _fields(layout):
        packed += bytes(_padding(len(packed), alignment))
        value = None if option == "x" else next(remaining_values, None)
        if option in "cs":
            text = _text(value)
            if len(text) < size:
                raise ValueError("string too short")
            packed += text[:size] if size else text  # s and c0 take the whole string
            if option == "s":
                packed += b"\0"
        elif option in "fd":
            packed += struct.pack(_float_format(option, order), _number(value))
        else:
            whole = 0 if option == "x" else int(_number(value))
            value_bits = 8 * min(size, 8)  # a wider field is filled up with zeros
            packed += (whole % (1 << value_bits)).to_bytes(size, order)
    return bytes(packed)


def _unpack(layout: Any, data: Any, start: Any = 1) -> tuple[Any, ...]:
    packed = _text(data)
    position = int(_number(start)) - 1  # Lua counts from 1
    if position < 0:
        raise ValueError("offset must be 1 or greater")

    values: list[Any] = []
    for option, declared_size, order, alignment in _fields(layout):
        position += _padding(position, alignment)
        size = declared_size
        if option == "s":
            size = packed.find(b"\0", position) - position
            if size < 0:
                raise ValueError("unfinished string in data")
        elif option == "c" and not size:
            if not values or type(values[-1]) is not float:
                raise ValueError("format 'c0' needs a previous size")
            size = int(values.pop())
        if not 0 <= size <= len(packed) - position:
            raise ValueError("data string too short")

        part = packed[position : position + size]
        position += size
        if option == "s":
            position += 1  # skip its zero byte
        if option in "cs":
            values.append(part)
        elif option in "fd":
            values += struct.unpack(_float_format(option, order), part)
        elif option != "x":
            values.append(float(int.from_bytes(part, order, signed=option.islower())))
    return *values, position + 1


def _size(layout: Any) -> int:
    total = 0
    for option, size, _, alignment in _fields(layout):
        if option in "cs" and not size:
            raise ValueError("options 'c0' - 's' have undefined sizes")
        total += _padding(total, alignment) + size
    return total


STRUCT: Final[dict[str, Callable[..., Any]]] = {"pack": _pack, "unpack": _unpack, "size": _size}
