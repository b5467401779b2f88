"""Reads history files: our own JSONL and two foreign formats. Invalid input raises BadHistory with the line number.

    jsonl         docs/reference/history-format.md
    jepsen        history.edn, history.txt or jepsen.log of a register test (`foreign_formats`)
    porcupine-kv  one EDN map a line with :process :type :f :key :value; get, put and append; absent is ""

Compressed files (gzip, lz4) are recognized by their first bytes. Files are read once, line by line, so a pipe
will do. The length of a line is limited.
"""

import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, ClassVar, Final, cast

import lz4.frame
import msgspec

from kvjepsen import limits
from kvjepsen.foreign_formats import NumberedLines, parse_jepsen, parse_porcupine
from kvjepsen.records import History, Line, Pairing
from kvstore.errors import LocalError
from kvstore.util.text_files import NotText, without_mark

_GZIP_MAGIC: Final = b"\x1f\x8b"
_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
_JSON_OBJECT_START: Final = re.compile(rb'\s*\{\s*"')
_LEVELS: Final = (None, "", "one", "quorum", "all")


class BadHistory(LocalError):
    """A history file cannot be read. The message gives the file, the line and the reason."""

    exit_code: ClassVar[int] = 7


def read_history(path: Path | str, format: str = "jsonl") -> History:
    """Read a history file. Raises BadHistory if it is invalid, unreadable or has no operations."""
    parse, timed = _FORMATS[format]
    last_number = 0  # of the line that the parser has read last

    def lines() -> NumberedLines:
        nonlocal last_number
        for number, raw in _read_lines(Path(path)):
            last_number = number
            yield number, raw

    pairing = Pairing()
    try:
        for line in parse(lines()):
            pairing.add(line, timed=timed)
    except ValueError as error:
        raise BadHistory(f"{path}:{last_number}: {error}") from error
    if not pairing.history.operations:
        raise BadHistory(f"{path}: there is no operation in it, so nothing can be checked")
    return pairing.history


def _read_lines(path: Path) -> NumberedLines:
    number = 0
    max_bytes = limits.HISTORY_LINE_BYTES_MAX
    try:
        with path.open("rb") as file, _decompress(file) as source:
            while raw := source.readline(max_bytes + 1):
                number += 1
                if len(raw) > max_bytes:
                    raise BadHistory(f"{path}:{number}: a line of more than {max_bytes:,} bytes")
                if number == 1:
                    raw = without_mark(raw)
                    if b"\r" in raw.strip():  # all further operations could be taken for the error of the first
                        raise BadHistory(f"{path}:1: its lines end in a carriage return: convert them to line feeds")
                if raw.strip():
                    yield number, raw
    except (EOFError, zlib.error, RuntimeError) as error:
        raise BadHistory(f"{path}:{number + 1}: the compressed file is damaged or ends early: {error}") from error
    except NotText as error:
        raise BadHistory(f"{path} {error}") from None
    except OSError as error:
        # gzip also raises OSError for a damaged file.
        raise BadHistory(f"{path}: {error.strerror or error}") from error


def _decompress(file: io.BufferedReader) -> BinaryIO:
    head = file.peek(len(_LZ4_MAGIC))
    if head.startswith(_GZIP_MAGIC):
        return cast(BinaryIO, gzip.GzipFile(fileobj=file))
    if head.startswith(_LZ4_MAGIC):
        return lz4.frame.open(file, "rb")
    return file


_decode_line: Final = msgspec.json.Decoder(Line).decode


def _parse_jsonl(lines: NumberedLines) -> Iterator[Line]:
    for position, (_, raw) in enumerate(lines):
        if position == 0 and not _JSON_OBJECT_START.match(raw):
            raise ValueError("each line must be one JSON object. For EDN or a log of Jepsen, add --format jepsen")

        line = _decode_line(raw)
        if (line.level and line.level.lower()) not in _LEVELS:
            raise ValueError(f"the level {line.level!r} is not one, quorum or all")
        if line.key is not None and line.key_base64 is not None:
            raise ValueError("give key or key_base64, not both")
        yield line


# For each format: its parser, and whether its lines have times.
_FORMATS: Final[dict[str, tuple[Callable[[NumberedLines], Iterator[Line]], bool]]] = {
    "jsonl": (_parse_jsonl, True),
    "jepsen": (parse_jepsen, False),
    "porcupine-kv": (parse_porcupine, False),
}
FORMATS: Final = tuple(_FORMATS)
