"""Parses the histories of Jepsen and Porcupine. Invalid input raises ValueError.

Jepsen stores the operations of a test in three files:

    history.edn   {:process 0, :type :ok, :f :cas, :value [1 2]}
    history.txt   0 :ok :cas [1 2], and an error if there is one
    jepsen.log    the same after the logger's name, among other messages

The order of the lines is the order of events. Tests add members of their own to a map, so unknown ones are ignored, but
those that a verdict needs must be there.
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
_MEMBERS: Final = (":process", ":type", ":f", ":value", ":error", ":key", ":index", ":time")
_OUT_OF_ORDER: Final = "the lines must be in the order of events, so logs cannot be joined one after the other"

_DECIMAL: Final = re.compile(r"[0-9]+\.[0-9]*(?:[eE][-+]?[0-9]+)?")
_EDN_START: Final = re.compile(r"\s*(;|[\[(]?\s*(\{|#[a-z]|$))")
_TYPE: Final = "(?:invoke|ok|fail|info)"
_NAMED_PROCESS: Final = rf":[a-z]\S*(?=\s+:{_TYPE}\s)"  # such as :nemesis
_COLUMNS: Final = rf"(?P<process>[0-9]+|{_NAMED_PROCESS})\s+(?P<type>:\S+)\s+(?P<f>\S+)\s*(?P<rest>.*)"
_TXT_LINE: Final = re.compile(rf"^\s*{_COLUMNS}")
_LOGGER: Final = r"jepsen\.(?:util|print)(?::| -)?\s+"
_LOG_LINE: Final = re.compile(_LOGGER + _COLUMNS)
_LOG_TIME: Final = re.compile(r"(\d{4})-(\d\d)-(\d\d)[ T](\d\d):(\d\d):(\d\d)[,.](\d{3})")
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
    position: Any = None  # its :index
    time: Any = None

    @property
    def is_fault(self) -> bool:
        """Whether a nemesis wrote it. Clients too may have names, and a test may have several nemeses."""
        is_register_operation = self.f in _REGISTER_FUNCTIONS
        if self.process in (":nemesis", NEMESIS):
            return self.type == ":info" or not is_register_operation
        return isinstance(self.process, str) and self.type == ":info" and not is_register_operation


def parse_jepsen(lines: NumberedLines) -> Iterator[Line]:
    """The events of a test of one register, or of independent ones. The first line shows the kind of file."""
    texts = ((number, raw.decode(errors="backslashreplace")) for number, raw in lines)
    first = next(texts, None)
    if first is None:
        return
    _, first_text = first
    read_events = _edn_events if _EDN_START.match(first_text) else _text_events

    has_keys = None
    for event in _in_order(read_events(chain([first], texts))):
        line = _jepsen_line(event)
        if line.type in ("invoke", "ok"):
            if has_keys not in (None, line.key is not None):
                raise ValueError("this is not a test of registers: only some values are [key value]")
            has_keys = line.key is not None
        yield line


def parse_porcupine(lines: NumberedLines) -> Iterator[Line]:
    """The events of a key-value history. In these stores "" and absent are the same."""
    for event in _in_order(_edn_events((number, raw.decode()) for number, raw in lines)):
        if event.key is None:
            raise ValueError("there is no :key")
        f = _PORCUPINE_FUNCTIONS.get(edn.as_text(event.f))
        if f is None:
            raise ValueError(f"cannot use :f {edn.as_text(event.f)}")

        value = event.value
        if value in ("", None):
            value = "" if f == "append" else None
        yield Line(event.number, 0, event.process, _type_of(event), f, key=edn.as_text(event.key), value=value)


def _in_order(events: Iterator[_Event]) -> Iterator[_Event]:
    """Pass `events` on, unless their indices or times contradict the order of their lines.

    In Jepsen's own files time goes back a little, because a thread reads the clock before it appends its event. But an
    operation that follows another in the file cannot have ended before that one began.
    """
    last_position = None
    latest: _Event | None = None  # of the invocations that have been completed, the one with the latest time
    running: dict[str, tuple[_Event, _Event | None]] = {}  # by process: its invocation, and `latest` at that line

    for event in events:
        if isinstance(event.position, int) and event.position >= 0:  # Jepsen writes -1 for none
            if last_position is not None and event.position <= last_position:
                raise ValueError(f":index is {event.position} after {last_position}: {_OUT_OF_ORDER}")
            last_position = event.position

        if isinstance(event.time, str) and _DECIMAL.fullmatch(event.time):  # the EDN reader leaves it as text
            event = event._replace(time=float(event.time))
        if isinstance(event.time, int | float) and event.time >= 0 and not event.is_fault:
            process = edn.as_text(event.process)
            if event.type == ":invoke":
                running[process] = (event, latest)
            elif process in running:
                invocation, earlier = running.pop(process)
                if earlier is not None and event.time < earlier.time:
                    raise ValueError(f"by its time, it ended before line {earlier.number} began: {_OUT_OF_ORDER}")
                if latest is None or invocation.time > latest.time:
                    latest = invocation
        yield event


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
        event = _Event(event_number, *map(fields.get, _MEMBERS))
        if not event.is_fault:
            _check_members(event, fields)
        yield event


def _check_members(event: _Event, fields: dict[str, Any]) -> None:
    """Refuse a map whose value or key would be taken for nil, because it has another name."""
    for name in fields.keys() - _MEMBERS:
        if (meant := f":{name.lower().removeprefix(':')}") in _MEMBERS and meant not in fields:
            raise ValueError(f"it has {name} in place of {meant}")

    is_result = event.type == ":ok" and event.f in (":read", ":get")
    is_argument = event.type == ":invoke" and event.f in (":write", ":cas", ":put", ":append")
    if (is_result or is_argument) and ":value" not in fields:
        raise ValueError(f"there is no :value, only {', '.join(fields)}")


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

        process, event_type, f, rest = match.groups()
        if _JOINED_OPERATION.search(rest):
            raise ValueError("not a line of Jepsen's: it has two operations")

        stamp = _LOG_TIME.search(text, endpos=match.start())
        time = int("".join(stamp.groups())) if stamp else None  # it is only compared
        event = _Event(number, int(process) if process.isdecimal() else process, event_type, f, rest.strip(), time=time)
        if event.is_fault:  # its value need not be EDN
            yield event
        else:
            value, error = edn.read_first(event.value or "nil")
            yield event._replace(value=value, error=error.strip() or None)


def _layout_of(text: str) -> re.Pattern[str] | None:
    """The pattern of a file whose first operation is in the line `text`; None if that has none."""
    if _LOG_LINE.search(text):
        return _LOG_LINE
    # The description of a test, at the start of its log, has lines of keywords too.
    match = _TXT_LINE.search(text)
    return _TXT_LINE if match and match["type"] in _EVENTS else None


def _jepsen_line(event: _Event) -> Line:
    f = edn.as_text(event.f).removeprefix(":")
    if event.is_fault:
        return Line(event.number, 0, NEMESIS, "info", f, value=event.value)

    line = Line(event.number, 0, event.process, _type_of(event), f)
    if event.f not in _REGISTER_FUNCTIONS:
        advice = ". For Porcupine's histories, use --format porcupine-kv" if f":{f}" in _PORCUPINE_FUNCTIONS else ""
        raise ValueError(f"this is not a test of registers (:read, :write, :cas): it has the operation :{f}{advice}")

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
    if event.type not in _EVENTS or type(event.process) not in (int, str):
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
