"""Decodes text files as editors save them: UTF-8 with or without a byte order mark, UTF-16, UTF-32, and Windows line
ends. Every file that a setting or a command takes is read with this.

Anything else is refused, because the bytes of a file do not reveal its code page. No message quotes the content, which
may be a secret.
"""

import codecs
import io
import json
import os
import re
import stat
from typing import Final

_EVERYBODY_READS: Final = 0o004
# As word processors write them: low and high, double and single, and angled ones.
TYPOGRAPHIC_QUOTES: Final = tuple("\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb")
_WHOLE_FILE_BYTES_MAX: Final = 16 << 20
LINE_END: Final = re.compile(r"(\r\n?|\n)")
NOT_UNICODE: Final = "is not UTF-8, nor valid UTF-16; save it as UTF-8"


class NotText(ValueError):
    """The bytes are not readable text. The message is meant to follow a file's name."""


def read_by_everybody(path: str) -> bool:
    """Whether a file is world-readable, and so unfit for a secret."""
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) and bool(mode & _EVERYBODY_READS)


def decoder_for(head: bytes, *, keep_line_ends: bool = False) -> io.IncrementalNewlineDecoder:
    """A decoder for the file whose first four or more bytes are `head`. It never splits a CR LF between two results."""
    decoder = codecs.getincrementaldecoder(json.detect_encoding(head))()
    return io.IncrementalNewlineDecoder(decoder, translate=not keep_line_ends)


def text_of(data: bytes, *, keep_line_ends: bool = False, final: bool = True) -> str:
    """The text of a file, or without `final` of its start. Its lines end with a line feed. Raises NotText."""
    try:
        return decoder_for(data, keep_line_ends=keep_line_ends).decode(data, final)
    except UnicodeDecodeError:
        raise NotText(NOT_UNICODE) from None


def read_text(path: str | os.PathLike[str], *, keep_line_ends: bool = False) -> str:
    """The whole text of a file with settings. Raises OSError; and NotText, also if it is too large to be one."""
    with open(path, "rb") as file:
        data = file.read(_WHOLE_FILE_BYTES_MAX + 1)
    if len(data) > _WHOLE_FILE_BYTES_MAX:
        raise NotText(f"is larger than {_WHOLE_FILE_BYTES_MAX >> 20} MiB, too large for a file of settings")
    return text_of(data, keep_line_ends=keep_line_ends)


def count_line_ends(text: str) -> int:
    """The number of line ends of any kind: LF, CR LF or CR."""
    if "\r" not in text:
        return text.count("\n")
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def first_line(data: bytes) -> str:
    """The first line of text that starts with `data`, without its line end. Raises NotText."""
    text = text_of(data, final=False)  # `data` may end within a character of a later line
    if "\n" not in text and not data.endswith(b"\n"):  # echo appends that one byte also to UTF-16
        text = text_of(data)
    return text.partition("\n")[0]


def without_mark(data: bytes) -> bytes:
    """`data` without the UTF-8 byte order mark, for callers that read bytes. Raises NotText for another encoding."""
    encoding = json.detect_encoding(data)
    if not encoding.startswith("utf-8"):
        raise NotText(f"is saved as {encoding[:6].upper()}; save it as UTF-8")
    return data.removeprefix(codecs.BOM_UTF8)


def ascii_of(data: bytes) -> str:
    """Decode a file that is ASCII except in comments, such as PEM. Other characters become question marks."""
    return data.decode(json.detect_encoding(data), "replace").encode("ascii", "replace").decode("ascii")
