"""The JSON records of exports and imports.

A string without a time to live is `{"key"|"key_base64", "value"|"value_base64"}`. Other keys are the parts of
`kvstore.model.dumps`, with `expires_at_ms` in place of `ttl_ms`. The records of other programs are read, too:

    {"key": base64, "value": base64, "create_revision", "mod_revision", ...}    etcdctl get --prefix '' -w json
    {"key": text, "value": base64, "flags"}                                     consul kv export
    {"Key": text, "Value": base64, "Flags", "LockIndex", ...}                   Consul's HTTP API
    {"db", "key", "ttl", "type", "value", "size"}                               redis-dump
    {"key", "value", "base64", "expiration", "expiration_ttl", "metadata"}      a bulk file of Cloudflare's Workers KV

A record with any other member is refused: it may say that the key expires, was deleted, or belongs elsewhere.
"""

import base64
import json
import math
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvcli import limits
from kvcli.transfer.scanner import Number
from kvstore import limits as store_limits
from kvstore.client.results import bytes_field, key_json, value_field
from kvstore.model.dumps import KeyPart, part_from_json, whole_number

ETCD: Final = "etcd"
CONSUL: Final = "consul"
OURS: Final = "ndjson"
FORMATS_HINT: Final = (
    "--format takes only ndjson, json (flat), env, etcd and consul, and --flatten reads nested JSON: "
    "convert other files to one of these"
)

_SURE_CHARS: Final = 8  # shorter text without padding may be valid base64 by chance
_NAMES_SHOWN_MAX: Final = 5
_KINDS: Final = {list: "a list", dict: "an object", bool: "true or false", type(None): "null"}
_TTL_MEMBERS: Final = ("ttl_ms", "ttl", "ttl_seconds", "expiration_ttl")
_COMMON_MEMBERS: Final = frozenset(
    {"key", "key_base64", "value", "value_base64", "db", "lease", "expires_at_ms", "expiration", *_TTL_MEMBERS}
)
_UNIX_SECONDS_BOUNDS: Final = (10**9, 10**11)  # other numbers are more likely a duration, or milliseconds
_UNSET: Final = re.compile(r"|[Ff]alse|(0|-1)(\.0+)?")
# What a store assigns to each write. It is not data, and starts again in the copy.
_REVISION_MEMBERS: Final = frozenset({"create_revision", "mod_revision", "version", "stamp"})
_CONSUL_MEMBERS: Final = frozenset({"Key", "Value", "Session", "CreateIndex", "ModifyIndex", "LockIndex"})
# The replies of Redis's TTL for a key without a time to live, and for an absent key.
_PERSISTENT: Final = -1
_ABSENT: Final = -2


class Record(NamedTuple):
    """A parsed record. `leased`: it had a lease in the source. `database` is None if it names none.

    `unknown_member` names a member that the store has no place for, if there is one.
    """

    part: KeyPart
    expires_at_ms: int | None = None
    leased: bool = False
    database: int | None = None
    unknown_member: str | None = None


def now_ms() -> int:
    """The wall clock, against which files state deadlines."""
    return time.time_ns() // 1_000_000


def parse_record(item: Any, form: str | None = None) -> Record:
    """A record in format `form`, or in the detected format. Raises ValueError."""
    # Most records are only a key and a value, both text. They need none of the checks below.
    if form in (None, OURS) and isinstance(item, dict) and len(item) == 2:
        key = item.get("key")
        value = item.get("value")
        if type(key) is str and type(value) is str:
            try:
                return Record(KeyPart(key.encode(), "string", [value.encode()]))
            except UnicodeEncodeError:
                pass  # `decode_item` names the member

    typed = isinstance(item, dict) and "type" in item and isinstance(item.get("value"), (list, dict))
    if typed and form in (None, OURS):
        value = item["value"]
        if item["type"] == "hash" and isinstance(value, dict):
            value = [list(pair) for pair in value.items()]
        part = part_from_json(item | {"value": value, "ttl_ms": None})  # a time to live becomes a deadline below
    else:
        key, value = decode_item(item, form)
        part = KeyPart(key, "string", [value])

    lease = item.get("lease") or item.get("Session")  # the latter is Consul's
    return Record(
        part,
        _deadline_ms(item),
        leased=bool(lease) and str(lease) != "0",
        database=None if item.get("db") is None else whole_number("db", item["db"]),
        unknown_member=min(_unknown_members(item, form, typed), default=None),
    )


def _deadline_ms(item: dict[str, Any]) -> int | None:
    """The deadline that any member gives. `expires_at_ms` comes first, and `expiration` last, as at Cloudflare."""
    if item.get("expires_at_ms") is not None:
        return whole_number("expires_at_ms", item["expires_at_ms"])
    return _deadline_of_ttl_ms(item) or _expiration_ms(item)


def _expiration_ms(item: dict[str, Any]) -> int | None:
    expiration = item.get("expiration")
    if expiration is None or _UNSET.fullmatch(str(expiration)):
        return None
    return whole_number("expiration", expiration, *_UNIX_SECONDS_BOUNDS) * 1_000


def _deadline_of_ttl_ms(item: dict[str, Any]) -> int | None:
    ttl_members = [name for name in _TTL_MEMBERS if item.get(name) not in (None, "") and item[name] is not False]
    if len(ttl_members) > 1 and ttl_members[1] != "expiration_ttl":  # earlier releases ignored that one
        raise ValueError(f'give "{ttl_members[0]}" or "{ttl_members[1]}", but not both')

    for name in ttl_members:
        is_in_ms = name == "ttl_ms"
        ttl = whole_number(name, item[name], _ABSENT) if is_in_ms else _seconds(name, item[name])
        # In redis-dump, 0 is less than a second. Elsewhere it commonly means no time to live.
        if ttl != _PERSISTENT and (ttl != 0 or _is_from_redis_dump(item)):
            # _ABSENT gives a deadline in the past, so the key is skipped as expired.
            return now_ms() + round(ttl if is_in_ms else ttl * 1_000)
    return None


def _seconds(name: str, value: Any) -> float:
    # What is not a number becomes NaN, which fails the check below.
    try:
        seconds = math.nan if isinstance(value, bool) else float(value)
    except TypeError, ValueError:
        seconds = math.nan
    if not (0 <= seconds <= store_limits.REVISION_MAX or seconds in (_PERSISTENT, _ABSENT)):
        raise ValueError(f'"{name}" must be a number of seconds, or -1 for no time to live')
    return seconds


def _is_from_redis_dump(item: dict[str, Any]) -> bool:
    return {"db", "ttl", "type"} <= item.keys()


def _unknown_members(item: dict[str, Any], form: str | None, typed: bool) -> set[str]:
    """The names of the members whose data an import would lose."""
    names = {name for name in item.keys() - _COMMON_MEMBERS if item[name] is not None}
    if typed:
        names -= {"type", "part", "more"}
    elif item.get("type") == "string":
        names.remove("type")
    if not typed and isinstance(item.get("base64"), bool):
        names.remove("base64")
    if "mod_revision" in item:
        names -= _REVISION_MEMBERS
    if _is_from_redis_dump(item):
        names.discard("size")
        if item["type"] == "none" and str(item["ttl"]) == str(_ABSENT):  # it expired while it was dumped
            names.discard("type")
    if CONSUL in (form, format_of(item)):
        unset_flags = {name for name in ("flags", "Flags") if str(item.get(name)) in ("0", "0.0")}
        names -= _CONSUL_MEMBERS | unset_flags
    return names


def is_folder_entry(part: KeyPart) -> bool:
    """Whether `part` only stands for a folder, as Consul's web page makes them: `app/`, without a value.

    Releases up to 0.20 exported it with an empty name if `app/` was stripped.
    """
    return part.key[-1:] in (b"/", b"") and part.type == "string" and part.elements == [b""]


def encode_line(key: bytes, value: bytes, expires_at_ms: int | None = None) -> bytes:
    """Encode one line. Text stays text, unless its escapes would make the line too long to be imported."""
    item: dict[str, Any] = {**key_json(key)}
    if expires_at_ms is not None:
        item["expires_at_ms"] = expires_at_ms

    with suppress(UnicodeDecodeError):
        text = value.decode()
        text_item = item | {"value": text}
        if _is_encoded_text(text) or _is_encoded_text(item.get("key")):
            text_item["base64"] = False  # or an import would take it for a record of etcd or Consul
        line = _json_line(text_item)
        if len(line) <= limits.IMPORT_LINE_BYTES_MAX:
            return line
    return _json_line(item | {"value_base64": base64.b64encode(value).decode()})


def _json_line(item: dict[str, Any]) -> bytes:
    """One line of JSON, spaced as `json.dumps` spaces it. msgspec takes a third of the time."""
    import msgspec  # a slow import, which `kv get` of one key does not need

    return msgspec.json.format(msgspec.json.encode(item), indent=0) + b"\n"  # it adds the spaces after : and ,


def decode_item(item: Any, form: str | None = None) -> tuple[bytes, bytes]:
    """Key and value of an item in format `form`, or in the detected format. Raises ValueError."""
    if not isinstance(item, dict):
        kind = _KINDS.get(type(item), "text")
        raise ValueError(f"{kind} where an object with key and value is expected. {FORMATS_HINT}")

    detected = format_of(item)
    form = form or detected
    if form == ETCD:
        # etcd omits empty values.
        return _decoded(item, "key", form), _decoded(item, "value", form)
    if CONSUL in (form, detected):
        lowercased = {name.lower(): member for name, member in item.items()}
        key = bytes_field({"key": lowercased.get("key")}, "key")
        if form == CONSUL:
            return key, _decoded(lowercased, "value", form)
        # Consul's records with values that were decoded, as by jq. It writes null for an empty value.
        item = item | {"key": key.decode(), "value": "" if lowercased.get("value") is None else lowercased["value"]}

    if item.keys().isdisjoint({"key", "key_base64", "value", "value_base64"}):
        names = ", ".join(list(item)[:_NAMES_SHOWN_MAX])
        raise ValueError(f'expected "key" and "value", found {names or "nothing"}. {FORMATS_HINT}')
    value = item.get("value")
    if item.get("base64") is True and item.get("value_base64") is None:
        decoded = _decode(value)
        if decoded is None:
            raise ValueError('"base64" is true, but "value" is not base64')
        return _text_field(item, "key"), decoded
    if isinstance(value, bool):
        item = item | {"value": json.dumps(value)}
    return _text_field(item, "key"), value_field(item)


def key_of(item: Any, form: str | None) -> bytes:
    """The key of an item whose other members may be invalid; empty if it has no valid key."""
    if not isinstance(item, dict):
        return b""

    key_members = {name: item[name] for name in ("key", "Key", "key_base64") if name in item}
    try:
        key, _ = decode_item(key_members | {"value": ""}, form or format_of(item))
    except ValueError:
        return b""
    return key


def format_of(item: dict[str, Any]) -> str:
    """The export format that has such items."""
    if "key_base64" in item or "value_base64" in item:
        return OURS
    if "create_revision" in item and "mod_revision" in item:
        return OURS if "stamp" in item else ETCD
    if ("flags" in item and "key" in item) or ("Flags" in item and "Key" in item):
        return CONSUL
    return OURS


def is_etcd_key_without_value(item: Any) -> bool:
    """Whether this is a record of etcd whose value is either empty or left out, which look alike."""
    return isinstance(item, dict) and not item.get("value") and format_of(item) == ETCD


def looks_encoded(item: Any) -> bool:
    """Whether an item may come from another program's export: it has only a key, and a value that is valid base64."""
    if not isinstance(item, dict) or item.keys() != {"key", "value"}:
        return False
    return not isinstance(item["value"], Number) and _decode(item["value"]) is not None


def likely_format(items: Sequence[dict[str, Any]]) -> str | None:
    """The likely format of `items`, which all look encoded; None if that may be a coincidence."""
    keys = [item["key"] for item in items]
    encoded_keys = sum(map(_is_encoded_text, keys))
    if encoded_keys and all(map(_may_be_encoded_text, keys)):
        return ETCD
    if encoded_keys > 1 and all(_decode(key) is not None for key in keys):  # some keys are binary
        return ETCD
    encoded_values = sum(_is_encoded_text(item["value"]) for item in items)
    return CONSUL if encoded_values > 1 else None  # Consul encodes only the values


def _may_be_encoded_text(text: Any) -> bool:
    """Whether `text` is base64 of printable text, if only by coincidence, as "1500", "list" and "findings" are."""
    decoded = _decode(text)
    try:
        return decoded is not None and decoded.decode().replace("\n", "").isprintable()
    except UnicodeDecodeError:
        return False


def _is_encoded_text(text: Any) -> bool:
    """Whether `text` is base64 of text beyond coincidence: it is padded, or long and in mixed case."""
    if not isinstance(text, str) or len(text) % 4 or not _may_be_encoded_text(text):  # the length is cheap to test
        return False
    if text.endswith("="):
        return True
    return len(text) >= _SURE_CHARS and text not in (text.lower(), text.upper(), text.title())


def _decode(text: Any) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError, TypeError:
        return None


def plain_value(value: Any) -> bytes:
    """The value of a member of a plain object. Raises ValueError."""
    if isinstance(value, bool):
        return json.dumps(value).encode()
    if value is None:
        raise ValueError('its value is null: write "" for an empty value, or remove the member')
    if not isinstance(value, str):
        raise ValueError(
            f"its value is {_KINDS[type(value)]}. --flatten joins nested names with /, and keeps lists as text; "
            "'kv put KEY - < FILE' stores the whole file as one value"
        )
    return value.encode()


def _text_field(item: dict[str, Any], name: str) -> bytes:
    if isinstance(item.get(name), Number):
        raise ValueError(f'"{name}" must be a string')
    return bytes_field(item, name)


def _decoded(item: dict[str, Any], name: str, form: str) -> bytes:
    decoded = _decode(item.get(name) or "")
    if decoded is None:
        raise ValueError(f'"{name}" is not base64, as {form} exports require. If it is text, use --format ndjson')
    return decoded
