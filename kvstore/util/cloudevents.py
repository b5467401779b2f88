"""Events as CloudEvents 1.0 (https://github.com/cloudevents/spec), in both modes of its HTTP binding. Pure.

An event with a field `type`, whose other field names are valid attribute names (lower-case letters and digits), is a
CloudEvent as it is, with the field `data` as its data. For any other event, the data is a JSON object of its fields.
Missing attributes come from the event: its id, its time, and its stream as the source.
"""

import base64
import json
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

VERSION: Final = "1.0"
STRUCTURED: Final = "application/cloudevents+json"
PLAIN_TYPE: Final = "kvstore.event"
"""The type of an event that has none."""

_JSON: Final = "application/json"
_ATTRIBUTE: Final = re.compile(r"[a-z0-9]{1,64}")
_PREFIX: Final = "ce-"
_REQUIRED: Final = ("id", "source", "type")
_YEAR_10000_MS: Final = 253_402_300_800_000  # the first time that `datetime` cannot express
_DEPTH_MAX: Final = 900  # of nested JSON
_CONTAINERS: Final = frozenset({dict, list})
# Not escaped in a header: printable ASCII except space, double quote and percent.
_SAFE: Final = "".join(chr(code) for code in range(0x21, 0x7F) if chr(code) not in '"%')


class NoCloudEvent(ValueError):
    """The input is not a valid CloudEvent; the message says why."""


class CloudEvent(NamedTuple):
    """The attributes except `specversion`, as text, and the data."""

    attributes: dict[str, str]
    data: bytes

    @property
    def fields(self) -> dict[str, bytes]:
        """The fields of the stream event that stores it."""
        fields = {name: value.encode() for name, value in self.attributes.items()}
        if self.data:
            fields["data"] = self.data
        return fields


def of_event(fields: Mapping[str, bytes], event: str, stream: str) -> CloudEvent:
    """The CloudEvent for the event with the id `event` in `stream`."""
    others = {name: value for name, value in fields.items() if name != "data"}
    if "type" in fields and all(map(_is_attribute, others.items())):
        attributes = {name: value.decode() for name, value in others.items()}
        data = fields.get("data", b"")
    else:
        attributes = {"type": PLAIN_TYPE, "datacontenttype": _JSON}
        data = json.dumps(_as_text(fields)).encode()

    ms = int(event.partition("-")[0])  # an id is "<milliseconds>-<sequence>"
    defaults = {"id": event, "source": f"/streams/{quote(stream, safe='')}"}
    if ms < _YEAR_10000_MS:  # a client may choose ids that are not times
        defaults["time"] = datetime.fromtimestamp(ms / 1_000, UTC).isoformat(timespec="milliseconds")
    if data and "datacontenttype" not in attributes:
        defaults["datacontenttype"] = _guess_content_type(data)
    return CloudEvent(defaults | attributes, data)


def _is_attribute(field: tuple[str, bytes]) -> bool:
    name, value = field
    try:
        return _ATTRIBUTE.fullmatch(name) is not None and name != "specversion" and value.decode().isprintable()
    except UnicodeDecodeError:
        return False


def _as_text(fields: Mapping[str, bytes]) -> dict[str, str]:
    texts = {}
    for name, value in fields.items():
        try:
            texts[name] = value.decode()
        except UnicodeDecodeError:
            texts[f"{name}_base64"] = base64.b64encode(value).decode()
    return texts


def _guess_content_type(data: bytes) -> str:
    try:
        _parse_json(data)
    except ValueError:
        return "application/octet-stream" if _text(data) is None else "text/plain"
    return _JSON


def _parse_json(text: str | bytes) -> Any:
    """Parses strict JSON. Raises ValueError, also for NaN and infinities, and for nesting that is too deep."""
    try:
        document = json.loads(text, parse_constant=_reject_number, parse_float=_finite)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None

    # Python parses deeper documents than it can encode, and than most receivers can parse.
    if _is_too_deep(document):
        raise ValueError("it is nested too deeply")
    return document


def _is_too_deep(document: Any) -> bool:
    level = [document] if type(document) in _CONTAINERS else []
    for _ in range(_DEPTH_MAX):
        if not level:
            break
        children = chain.from_iterable(each.values() if type(each) is dict else each for each in level)
        level = [child for child in children if type(child) in _CONTAINERS]
    return bool(level)


def _reject_number(text: str) -> Any:
    raise ValueError(f"{text} is not a number")


def _finite(text: str) -> float:
    number = float(text)
    return number if math.isfinite(number) else _reject_number(text[:64])


def _encode_json(document: Any) -> bytes:
    """Encodes JSON as UTF-8. A lone surrogate can only be written as an escape."""
    try:
        return json.dumps(document, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return json.dumps(document).encode()


def _text(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def _holds_json(content_type: str) -> bool:
    media = content_type.partition(";")[0].strip().lower()
    return media == _JSON or media.endswith("+json")


def to_binary(event: CloudEvent) -> tuple[dict[str, str], bytes]:
    """Headers and body: attributes as headers, the data as it is."""
    headers = {f"{_PREFIX}specversion": VERSION}
    for name, value in event.attributes.items():
        if name == "datacontenttype":
            headers["Content-Type"] = value
        else:
            headers[_PREFIX + name] = quote(value, safe=_SAFE)
    return headers, event.data


def to_structured(event: CloudEvent) -> tuple[dict[str, str], bytes]:
    """Headers and body: everything in one JSON object."""
    body: dict[str, Any] = {"specversion": VERSION, **event.attributes}
    if event.data:
        text = _text(event.data)
        if text is None:
            body["data_base64"] = base64.b64encode(event.data).decode()
        elif _holds_json(event.attributes.get("datacontenttype", _JSON)):
            try:
                body["data"] = _parse_json(text)
            except ValueError:
                body["data_base64"] = base64.b64encode(event.data).decode()
        else:
            body["data"] = text
    return {"Content-Type": f"{STRUCTURED}; charset=utf-8"}, _encode_json(body)


def is_binary(headers: Mapping[str, str]) -> bool:
    """Whether a request with these headers holds a CloudEvent in binary mode."""
    return f"{_PREFIX}specversion" in headers


def from_binary(headers: Mapping[str, str], body: bytes) -> CloudEvent:
    """Parses binary mode. Header names are matched as `headers` matches them. Raises NoCloudEvent."""
    attributes = {
        name.lower().removeprefix(_PREFIX): unquote(value)
        for name, value in headers.items()
        if name.lower().startswith(_PREFIX)
    }
    if (content_type := headers.get("Content-Type")) is not None and body:
        attributes["datacontenttype"] = content_type
    return _checked(attributes, body)


def from_structured(body: bytes) -> CloudEvent:
    """Parses structured mode. Raises NoCloudEvent."""
    try:
        document = _parse_json(body)
    except ValueError as error:
        raise NoCloudEvent(f"no JSON: {error}") from None
    if not isinstance(document, dict):
        raise NoCloudEvent("a CloudEvent must be one JSON object")

    data = document.pop("data", None)
    encoded = document.pop("data_base64", None)
    attributes = {str(name): _canonical(name, value) for name, value in document.items() if value is not None}

    if encoded is not None:
        try:
            decoded = base64.b64decode(encoded, validate=True)
        except TypeError, ValueError:
            raise NoCloudEvent("data_base64 is not valid base64") from None
        return _checked(attributes, decoded)
    if data is None:
        return _checked(attributes, b"")
    if isinstance(data, str) and not _holds_json(attributes.get("datacontenttype", _JSON)):
        return _checked(attributes, _encoded(data))
    return _checked(attributes, _encode_json(data))


def _canonical(name: Any, value: Any) -> str:
    """The text of an attribute of any type."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int):
        return _encoded(str(value)).decode()  # the round trip rejects an unpaired surrogate
    raise NoCloudEvent(f"the attribute {str(name)[:64]} is neither text, nor a whole number, nor true or false")


def _encoded(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise NoCloudEvent("the text contains an unpaired surrogate") from None


def _checked(attributes: dict[str, str], data: bytes) -> CloudEvent:
    if (version := attributes.pop("specversion", "")) != VERSION:
        raise NoCloudEvent(f"specversion is {version[:16]!r}; only {VERSION} is supported")
    if missing := [name for name in _REQUIRED if not attributes.get(name)]:
        verb = "is" if len(missing) == 1 else "are"
        raise NoCloudEvent(f"{' and '.join(missing)} {verb} missing")
    if invalid := [name for name in attributes if not _ATTRIBUTE.fullmatch(name) or name == "data"]:
        raise NoCloudEvent(f"{invalid[0][:64]!r} is not the name of an attribute: lower-case letters and digits")
    return CloudEvent(attributes, data)
