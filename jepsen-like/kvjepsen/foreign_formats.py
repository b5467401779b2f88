"""Parses the histories of Jepsen and Porcupine. Invalid input raises ValueError.

Jepsen stores the operations of a test in three files:

    history.edn   {:process 0, :type :ok, :f :cas, :value [1 2]}
    history.txt   0 :ok :cas [1 2], and an error if there is one
    jepsen.log    the same after the logger's name, among other messages
"""

import re
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, NamedTuple, cast

from kvjepsen import edn
from kvjepsen.records import NEMESIS, Event, Line

NumberedLines = Iterator[tuple[int, bytes]]

_EVENTS: Final = (":invoke", ":ok", ":fail", ":info")
_REGISTER_FUNCTIONS: Final = (":read", ":write", ":cas", ":delete")
_PORCUPINE_FUNCTIONS: Final = {":get": "read", ":put": "write", ":append": "append"}

_EDN_START: Final = re.compile(r"\s*(;|[\[(]?\s*(\{|#[a-z]|$))")
_TYPE: Final = "(?:invoke|ok|fail|info)"
_NAMED_PROCESS: Final = rf":[a-z]\S*(?=\s+:{_TYPE}\s)"  # such as :nemesis
_COLUMNS: Final = rf"(?P<process>[0-9]+|{_NAMED_PROCESS})\s+(?P<type>:\S+)\s+(?P<f>\S+)\s*(?P<rest>.*)"
_TXT_LINE: Final = re.compile(rf"^\s*{_COLUMNS}")
_LOGGER: Final = r"jepsen\.(?:util|print)(?::| -)?\s+"
_LOG_LINE: Final = re.compile(_LOGGER + _COLUMNS)
_FUNCTION: Final = rf"(?:{'|'.join(_REGISTER_FUNCTIONS)})(?!\S)"
_DAMAGED_COLUMNS: Final = rf"(?:\S*\s+)?:?{_TYPE}\s+{_FUNCTION}"
# A line that begins like this is an operation, even if the rest of it is damaged. None: no layout is known yet.
_OPERATION_STARTS: Final = {
    None: re.compile(rf"(?:^|{_LOGGER}){_DAMAGED_COLUMNS}"),
    _TXT_LINE: re.compile(rf"^(?:[0-9]+ *\t|{_DAMAGED_COLUMNS})"),
    _LOG_LINE: re.compile(rf"{_LOGGER}(?:[0-9]+\s|{_DAMAGED_COLUMNS})"),
}
_JOINED_OPERATION: Final = re.compile(rf"[0-9]\s+:{_TYPE}\s+{_FUNCTION}|:nemesis\s+:info\s")


class _Event(NamedTuple):
    """An invocation or completion as the file has it. `number` is that of its line."""

    number: int
    process: Any
    type: Any
    f: Any
    value: Any
    error: Any = None
    key: Any = None


def parse_jepsen(lines: NumberedLines) -> Iterator[Line]:
    """The events of a test of one register, or of independent ones. The first line shows the kind of file."""
    texts = ((number, raw.decode(errors="backslashreplace")) for number, raw in lines)
    first = next(texts, None)
    if first is None:
        return
    _, first_text = first
    if "\r" in first_text.strip():  # all further operations would be taken for the error of the first
        raise ValueError("its lines end in a carriage return alone: convert them to line feeds")
    read_events = _edn_events if _EDN_START.match(first_text) else _text_events

    has_keys = None
    for event in read_events(chain([first], texts)):
        line = _jepsen_line(event)
        if line.type in ("invoke", "ok"):
            if has_keys not in (None, line.key is not None):
                raise ValueError("this is not a test of registers: only some values are [key value]")
            has_keys = line.key is not None
        yield line


def parse_porcupine(lines: NumberedLines) -> Iterator[Line]:
    """The events of a key-value history. In these stores "" and absent are the same."""
    for event in _edn_events((number, raw.decode()) for number, raw in lines):
        if event.key is None:
            raise ValueError("there is no :key")
        f = _PORCUPINE_FUNCTIONS.get(edn.as_text(event.f))
        if f is None:
            raise ValueError(f"cannot use :f {edn.as_text(event.f)}")

        value = event.value or ("" if f == "append" else None)
        yield Line(event.number, 0, event.process, _type_of(event), f, key=edn.as_text(event.key), value=value)


def _edn_events(lines: Iterator[tuple[int, str]]) -> Iterator[_Event]:
    line_number = 0

    def texts() -> Iterator[str]:
        nonlocal line_number
        for number, text in lines:
            line_number = number
            yield text

    event_number = 0
    for fields in edn.read_items(texts()):
        if not isinstance(fields, dict) or not fields.keys() >= {":process", ":type", ":f"}:
            raise ValueError("not an EDN map with :process, :type and :f")
        event_number = max(line_number, event_number + 1)  # it must rise, even if a line has several events
        yield _Event(event_number, *(fields.get(f":{name}") for name in _Event._fields[1:]))


def _text_events(lines: Iterator[tuple[int, str]]) -> Iterator[_Event]:
    """Other lines are skipped: a log has further messages, and an error may have several lines."""
    layout = None
    for number, text in lines:
        if layout is None:
            layout = _layout_of(text)
        match = layout and layout.search(text)
        if not match:
            if _OPERATION_STARTS[layout].search(text):
                raise ValueError("not a line of Jepsen's")  # its operation would count as unfinished
            continue

        process, event, f, rest = match.groups()
        if _JOINED_OPERATION.search(rest):
            raise ValueError("not a line of Jepsen's: it has two operations")
        if process.startswith(":"):  # such as :nemesis, whose values need not be EDN
            yield _Event(number, process, event, f, rest.strip())
        else:
            value, error = edn.read_first(rest.strip() or "nil")
            yield _Event(number, int(process), event, f, value, error.strip() or None)


def _layout_of(text: str) -> re.Pattern[str] | None:
    """The pattern of a file whose first operation is in the line `text`; None if that has none."""
    if _LOG_LINE.search(text):
        return _LOG_LINE
    # The description of a test, at the start of its log, has lines of keywords too.
    match = _TXT_LINE.search(text)
    return _TXT_LINE if match and match["type"] in _EVENTS else None


def _jepsen_line(event: _Event) -> Line:
    f = edn.as_text(event.f).removeprefix(":")
    if isinstance(event.process, str):
        return Line(event.number, 0, NEMESIS, "info", f, value=event.value)

    line = Line(event.number, 0, event.process, _type_of(event), f)
    if event.f not in _REGISTER_FUNCTIONS:
        raise ValueError(f"this is not a test of registers (:read, :write, :cas): it has the operation :{f}")

    # A failure says only that nothing happened, so its error is left out: some of ours say more.
    if line.type == "info":
        error = event.error or event.value  # early versions of Jepsen put it in place of the value
        is_keyword = isinstance(error, str) and error.startswith(":")
        line.error = error[1:] if is_keyword else None
    elif line.type != "fail":
        key, line.value = _key_and_value(event)
        line.key = None if key is None else edn.as_text(key)
    return line


def _type_of(event: _Event) -> Event:
    if event.type not in _EVENTS or type(event.process) is not int:
        raise ValueError(f"cannot use :type {edn.as_text(event.type)} with :process {edn.as_text(event.process)}")
    return cast(Event, event.type.removeprefix(":"))


def _key_and_value(event: _Event) -> tuple[Any, Any]:
    """Takes [key value] apart. A register holds no collections, so that cannot be mistaken for one value."""
    fits = _is_pair_of_scalars if event.f == ":cas" else _is_scalar
    if fits(event.value):
        return event.key, event.value
    if _is_pair(event.value) and _is_scalar(event.value[0]) and fits(event.value[1]):
        return event.value[0], event.value[1]
    raise ValueError(f"this is not a test of registers: {event.f} has the value {edn.as_text(event.value)[:80]}")


def _is_scalar(value: Any) -> bool:
    return not isinstance(value, list | dict)


def _is_pair(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2


def _is_pair_of_scalars(value: Any) -> bool:
    return _is_pair(value) and all(map(_is_scalar, value))
