"""Members that many bodies have: bytes as text or base64, the bounds of a range, names and the ids of events."""

import base64
from collections.abc import Iterable
from typing import Annotated, Any, ClassVar, Final

import msgspec
from msgspec import UNSET, Meta

from kvstore import limits
from kvstore.errors import BadRequest

EVENT_ID: Final = r"[0-9]{1,20}(-[0-9]{1,20})?"
TextId = Annotated[str, Meta(pattern=f"^{EVENT_ID}$")]
Name = Annotated[str, Meta(min_length=1, max_length=limits.GROUP_NAME_BYTES_MAX)]
"""Of a group or a consumer."""

# The schemas describe JSON. `plain_bytes` validates these members, because in msgpack they may be bytes.
PlainText = Annotated[Any, Meta(extra_json_schema={"type": "string"})]
Base64Text = Annotated[Any, Meta(extra_json_schema={"type": "string", "contentEncoding": "base64"})]


class Keyed(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes are text under the plain name, or base64 under the other; in msgpack they may be bytes under the plain
    one.
    """

    EITHER: ClassVar[tuple[str, ...]] = ("key",)

    key: Annotated[PlainText, Meta(extra_json_schema={"minLength": 1, "maxLength": limits.KEY_BYTES_MAX})] = UNSET
    key_base64: Base64Text = UNSET


class Bounded(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The members that select a range of keys. Each subclass says which of them may be combined."""

    prefix: PlainText = UNSET
    prefix_base64: Base64Text = UNSET
    start: PlainText = UNSET
    start_base64: Base64Text = UNSET
    end: PlainText = UNSET
    end_base64: Base64Text = UNSET

    def given_bounds(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """The prefix, the start and the end; None for those that are left out. Raises BadRequest."""
        return (
            optional_bytes("prefix", self.prefix, self.prefix_base64),
            optional_bytes("start", self.start, self.start_base64),
            optional_bytes("end", self.end, self.end_base64),
        )


def plain_bytes(name: str, plain: Any, encoded: Any) -> bytes:
    """The bytes in one of two members: text (or bytes, in msgpack), or base64. Raises BadRequest."""
    if encoded is UNSET and isinstance(plain, (str, bytes)):
        return plain.encode() if isinstance(plain, str) else plain
    if plain is UNSET and isinstance(encoded, str):
        try:
            return base64.b64decode(encoded, validate=True)
        except ValueError as error:
            raise BadRequest(f"{name}_base64 is not valid base64") from error
    raise BadRequest(f'give "{name}", which is text, or "{name}_base64"')


def optional_bytes(name: str, plain: Any, encoded: Any) -> bytes | None:
    """Like `plain_bytes`; None if both members are absent."""
    return None if plain is UNSET and encoded is UNSET else plain_bytes(name, plain, encoded)


def refuse_empty_bounds(bounds: Iterable[bytes | None]) -> None:
    """Raises BadRequest if the prefix, start or end of a delete or a grant is empty, as an unset variable leaves it."""
    if b"" in bounds:
        raise BadRequest(
            "prefix, start or end is empty. Omit a bound to leave that side open. For all keys, give "
            'start=%00 in a query, or "start": "\\u0000" in JSON'
        )
