"""Keys of all types as text: counts, summaries and elements."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from kvcli.display.progress import human_bytes
from kvcli.help.sizes import duration
from kvcli.output import printable
from kvstore.model.dumps import KeyInfo, StreamEvent
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvstore.client.keyspace import KeyCounts

INFO_COLUMNS: Final = ("key", "type", "length", "memory", "ttl")
ELEMENT_COLUMNS: Final = {
    "string": ("value",),
    "list": ("element",),
    "set": ("member",),
    "hash": ("field", "value"),
    "zset": ("member", "score"),
    "stream": ("id", "fields"),
}
_PLURALS: Final = {"hash": "hashes"}
_UNITS: Final = {"string": "byte", "list": "element", "hash": "field", "stream": "event"}


def counted_types(counts: Mapping[str, int]) -> str:
    """Such as "2 lists, 1 hash and 3 streams"; types without keys are left out."""
    *most, last = [plural(count, kind, _PLURALS.get(kind)) for kind, count in counts.items() if count]
    return f"{', '.join(most)} and {last}" if most else last


def other_types(counts: KeyCounts) -> str | None:
    """The keys of a range that are not strings; None if there are none."""
    if not counts.collections and not counts.streams:
        return None
    return counted_types({"collection": counts.collections, "stream": counts.streams})


def summary(info: KeyInfo) -> str:
    """Such as "a list of 3 elements, 765 B, expires in 10min"."""
    expiry = "" if info.ttl_ms is None else f", expires in {duration(info.ttl_ms / 1000)}"
    length = plural(info.length, _UNITS.get(info.type, "member"))
    return f"a {info.type} of {length}, {human_bytes(info.memory_bytes)}{expiry}"


def info_row(info: KeyInfo, width: int | None = None) -> list[str]:
    """The cells of INFO_COLUMNS."""
    ttl = "-" if info.ttl_ms is None else duration(info.ttl_ms / 1000)
    return [printable(info.key, width), info.type, str(info.length), human_bytes(info.memory_bytes), ttl]


def element_row(element: Any) -> list[bytes] | None:
    """The cells of ELEMENT_COLUMNS; None for the state of a stream's groups."""
    if isinstance(element, StreamEvent):
        return [element.id.encode(), b" ".join(b"%b=%b" % pair for pair in element.fields)]
    if type(element) is tuple:
        member, value_or_score = element
        return [
            member,
            value_or_score if type(value_or_score) is bytes else repr(value_or_score).removesuffix(".0").encode(),
        ]
    return [element] if type(element) is bytes else None
