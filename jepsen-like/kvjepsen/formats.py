"""Reads history files: our own JSONL and two foreign formats. Invalid input raises BadHistory with the line number.

    jsonl         docs/reference/history-format.md
    jepsen        the log lines of Jepsen's register tests: INFO jepsen.util - PROCESS :TYPE :F VALUE
    porcupine-kv  one EDN map a line with :process :type :f :key :value; get, put and append; absent is ""

Compressed files (gzip, lz4) are recognized by their first bytes. Files are read line by line, with a limit on the
length of a line.
"""

import gzip
import re
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, ClassVar, Final, cast

import lz4.frame
import msgspec

from kvjepsen import limits
from kvjepsen.records import UNMET, Event, History, Line, Pairing
from kvstore.errors import LocalError
from kvstore.util.text_files import NotText, without_mark

_GZIP_MAGIC: Final = b"\x1f\x8b"
_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"

# PROCESS :TYPE :F VALUE, with tabs or spaces between.
_JEPSEN_LINE: Final = re.compile(r"jepsen\.util - (:?[\w-]+)\s+:(invoke|ok|fail|info)\s+:([\w-]+)\s*(.*)")
_LOG_LINE: Final = re.compile(r"(?:\S+ )*(?:TRACE|DEBUG|INFO|WARN|ERROR)\b")
_PAIR_PATTERN: Final = re.compile(r"\[(\S+) (\S+)\]")

_EDN_FIELD: Final = re.compile(r':([a-z]+)\s+(?:(-?\d+)|:([\w-]+)|(nil)|"((?:[^"\\]|\\.)*)")\s*,?\s*')
_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}


class BadHistory(LocalError):
    """A history file cannot be read. The message gives the file, the line and the reason."""

    exit_code: ClassVar[int] = 7


def read_history(path: Path | str, format: str = "jsonl") -> History:
    """Read a history file. Raises BadHistory if it is invalid, unreadable or has no operations."""
    decode, timed = _FORMATS[format]
    pairing = Pairing()
    for number, raw in _read_lines(Path(path)):
        try:
            line = decode(raw, number)
            if line is not None:
                pairing.add(line, timed=timed)
        except ValueError as error:
            raise BadHistory(f"{path}:{number}: {error}") from error
    if not pairing.history.operations:
        raise BadHistory(f"{path}: there is no operation in it, so nothing can be checked")
    return pairing.history


def _read_lines(path: Path) -> Iterator[tuple[int, bytes]]:
    number = 0
    max_bytes = limits.HISTORY_LINE_BYTES_MAX
    try:
        with path.open("rb") as file, _decompress(file) as source:
            while raw := source.readline(max_bytes + 1):
                number += 1
                if len(raw) > max_bytes:
                    raise BadHistory(f"{path}:{number}: a line of more than {max_bytes:,} bytes")
                if raw.strip():
                    yield number, raw
    except (EOFError, zlib.error, RuntimeError) as error:
        raise BadHistory(f"{path}:{number + 1}: the compressed file is damaged or ends early: {error}") from error
    except NotText as error:
        raise BadHistory(f"{path} {error}") from None
    except OSError as error:
        # gzip also raises OSError for a damaged file.
        raise BadHistory(f"{path}: {error.strerror or error}") from error


def _decompress(file: BinaryIO) -> BinaryIO:
    magic = file.read(4)
    file.seek(len(magic) - len(without_mark(magic)))  # rewind, but skip a byte order mark
    if magic[:2] == _GZIP_MAGIC:
        return cast(BinaryIO, gzip.GzipFile(fileobj=file))
    if magic == _LZ4_MAGIC:
        return lz4.frame.open(file, "rb")
    return file


_decode_line: Final = msgspec.json.Decoder(Line).decode


def _parse_jsonl(raw: bytes, _: int) -> Line:
    line = _decode_line(raw)
    if line.key is not None and line.key_base64 is not None:
        raise ValueError("give key or key_base64, not both")
    return line


def _parse_jepsen(raw: bytes, number: int) -> Line | None:
    text = raw.decode()
    match = _JEPSEN_LINE.search(text)
    if match is None:
        if _LOG_LINE.match(text) and "jepsen.util" not in text:
            return None  # other lines of the same log
        raise ValueError("not a line of Jepsen's: INFO jepsen.util - PROCESS :TYPE :F VALUE")

    process, event, f, rest = match.groups()
    if process.startswith(":"):  # such as :nemesis
        return Line(number, 0, process[1:], "info", f, value=rest)
    value, error = _parse_clojure_value(rest.strip())
    if event == "fail" and f == "cas" and error is None:
        error = UNMET
    return Line(number, 0, int(process), cast(Event, event), f, value=value, error=error)


def _parse_clojure_value(text: str) -> tuple[Any, str | None]:
    """Parse a value in a Jepsen log, and return (value, error). A Clojure keyword such as `:timed-out` is the error."""
    if text.startswith(":"):
        return None, text[1:]
    pair = _PAIR_PATTERN.fullmatch(text)
    if pair is not None:
        return [_parse_clojure_value(part)[0] for part in pair.groups()], None
    if text in ("nil", ""):
        return None, None
    try:
        return int(text), None
    except ValueError:
        raise ValueError(f"cannot read the value {text!r}") from None


def _parse_porcupine(raw: bytes, number: int) -> Line:
    fields = _parse_edn_map(raw.decode().strip())
    try:
        event = fields["type"]
        process = fields["process"]
        f = fields["f"]
        key = fields["key"]
    except KeyError as missing:
        raise ValueError(f"there is no :{missing.args[0]}") from None

    value = fields.get("value") or None  # in these stores "" and absent are the same
    if event not in ("invoke", "ok", "fail", "info") or not isinstance(process, int):
        raise ValueError(f"cannot use :type {event!r} with :process {process!r}")
    names = {"get": "read", "put": "write", "append": "append"}
    if f not in names:
        raise ValueError(f"cannot use :f {f!r}")
    if f == "append" and value is None:
        value = ""
    return Line(number, 0, process, cast(Event, event), names[f], key=str(key), value=value)


def _parse_edn_map(text: str) -> dict[str, Any]:
    if not (text.startswith("{") and text.endswith("}")):
        raise ValueError("not an EDN map on one line")

    fields: dict[str, Any] = {}
    position = 1
    while position < len(text) - 1:
        match = _EDN_FIELD.match(text, position)
        if match is None:
            raise ValueError(f"cannot read the map from {text[position : position + 20]!r}")
        name, number, keyword, nil, string = match.groups()
        if number is not None:
            fields[name] = int(number)
        elif string is not None:
            fields[name] = re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[1]), string)
        else:
            fields[name] = None if nil else keyword
        position = match.end()
    return fields


# For each format: the parser of a line, and whether its lines have times.
_FORMATS: Final[dict[str, tuple[Callable[[bytes, int], Line | None], bool]]] = {
    "jsonl": (_parse_jsonl, True),
    "jepsen": (_parse_jepsen, False),
    "porcupine-kv": (_parse_porcupine, False),
}
FORMATS: Final = tuple(_FORMATS)
