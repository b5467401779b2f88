"""The base classes and field types of everything that the log carries.

Each is a struct that msgpack holds as an array of its fields, in their order. So the order and the types of the fields
are part of the log's format. The decoder checks types and ranges; a constructor checks nothing.
"""

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta, Struct

# The state machine increments the numbers that it is given, and everything that it stores must fit into 64 bits.
INT64_MAX: Final = (1 << 63) - 1

Flag = Annotated[int, Meta(ge=0, le=1)]
"""0 or 1. It must not be a bool, which msgpack encodes differently."""
Unsigned = Annotated[int, Meta(ge=0)]
Int64 = Annotated[int, Meta(ge=-INT64_MAX - 1, le=INT64_MAX)]
Count = Annotated[int, Meta(ge=0, le=INT64_MAX)]
Positive = Annotated[int, Meta(ge=1, le=INT64_MAX)]
CountOrMinusOne = Annotated[int, Meta(ge=-1, le=INT64_MAX)]

IdempotencyToken = bytes | tuple[Unsigned, Unsigned, Unsigned]
"""A write's name, which identifies its retries: an opaque idempotency key, or (session, sequence, floor)."""

if TYPE_CHECKING:
    TrailingToken = IdempotencyToken | None
else:
    # An absent token is left out of the array. The decoder refuses a nil in its place, as earlier releases do.
    TrailingToken = IdempotencyToken


class Fields(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Encoded as the array of its fields."""


class Tagged(Fields, frozen=True):
    """Encoded as an array of its `tag`, the number of its kind, and its fields."""
