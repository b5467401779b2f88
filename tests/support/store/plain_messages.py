"""A reference codec for peer messages in plain msgpack. It is slower than the wire codec and independent of it."""

from typing import Any

import msgspec

from kvstore.transport.messages import BadMessage, Message


def to_array(message: Message) -> tuple[Any, ...]:
    """The message as a plain tuple, tag first, ready for msgpack."""
    return (message.__struct_config__.tag, *msgspec.structs.astuple(message))


def from_array(array: Any) -> Message:
    """The reverse of `to_array`, every field checked. Raises BadMessage."""
    try:
        message: Message = msgspec.convert(array, Message, strict=True)
    except msgspec.ValidationError as error:
        raise BadMessage(str(error)) from error
    return message
