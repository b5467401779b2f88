"""Carries the members of a stored row that a program's struct lacks over to the row that the program writes.

Decoding drops them, so three versions are compared: the stored JSON, what it decoded to, and what that was changed to.
What has not changed stays as it is stored, byte for byte.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any

from msgspec import Raw, Struct
from msgspec.json import decode, encode
from msgspec.structs import astuple


class WouldBeLost(Exception):
    """A changed part has unknown members, and there is no telling where they belong now."""


def with_unknown_members(stored: bytes, old: Any, new: Any) -> bytes:
    """The JSON of `new`, with the members that were dropped when `stored` was decoded to `old`. Raises WouldBeLost."""
    return encode(_merged(Raw(stored.strip()), old, new))


def _merged(stored: Raw, old: Any, new: Any) -> Any:
    if type(old) is not type(new):
        return new  # another type of a union, to which the members do not belong

    old_json = encode(old)
    if old_json == encode(new):
        return stored
    if bytes(stored)[:1] != old_json[:1]:
        return new  # a scalar, or what `__post_init__` made of one
    if old_json.startswith(b"{") and not isinstance(old, Raw):
        return _merged_object(decode(stored, type=dict[str, Raw]), old, new)
    if isinstance(old, (list, tuple)):
        return _merged_list(decode(stored, type=list[Raw]), old, new)

    # What is left are other scalars, sets, and structs that are stored as arrays.
    _require_known(stored, old)
    return new


def _merged_object(stored: dict[str, Raw], old: Any, new: Any) -> dict[str, Any]:
    old_members = _members(old)
    members = _members(new)
    for name in members.keys() & old_members.keys() & stored.keys():
        members[name] = _merged(stored[name], old_members[name], members[name])

    # A name that only `old` has was removed, as from a dict.
    unknown = {name: value for name, value in stored.items() if name not in old_members and name not in members}
    return members | unknown


def _members(value: Any) -> dict[str, Any]:
    """The members of a struct, dict or dataclass, by their names in JSON."""
    encoded = decode(encode(value), type=dict[str, Raw])
    if isinstance(value, dict):
        return dict(zip(encoded, value.values(), strict=True))
    if not isinstance(value, Struct):
        return {name: getattr(value, name) for name in encoded}

    # A tag is a member but no field. With `omit_defaults`, a field may be no member.
    fields = dict(zip(value.__struct_encode_fields__, astuple(value), strict=True))
    return {name: fields.get(name, member) for name, member in encoded.items()}


def _merged_list(stored: list[Raw], old: Sequence[Any], new: Sequence[Any]) -> list[Any]:
    """Items are matched by their contents, because a position says nothing once an item is added or removed."""
    unmatched: defaultdict[bytes, deque[tuple[Raw, Any]]] = defaultdict(deque)
    for stored_item, item in zip(stored, old, strict=False):
        unmatched[encode(item)].append((stored_item, item))

    items = []
    has_new_items = False
    for item in new:
        if equal_items := unmatched[encode(item)]:
            stored_item, _ = equal_items.popleft()
            items.append(stored_item)
        else:
            has_new_items = True
            items.append(item)

    if has_new_items:  # any of them may be an old item that was changed
        for equal_items in unmatched.values():
            for stored_item, item in equal_items:
                _require_known(stored_item, item)
    return items


def _require_known(stored: Raw, decoded: Any) -> None:
    if _has_more(decode(stored), decode(encode(decoded))):
        raise WouldBeLost


def _has_more(stored: Any, known: Any) -> bool:
    """Whether one JSON document has a member or an item, at any depth, that another lacks."""
    if isinstance(stored, dict):
        return any(name not in known or _has_more(value, known[name]) for name, value in stored.items())
    if isinstance(stored, list):
        return len(stored) > len(known) or any(map(_has_more, stored, known, strict=False))
    return False
