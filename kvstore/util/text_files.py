"""Decodes text files as editors save them: UTF-8 with or without a byte order mark, UTF-16, UTF-32, and Windows line
ends. Every file that a setting or a command takes is read with this.

Anything else is refused, because the bytes of a file do not reveal its code page. No message quotes the content, which
may be a secret.
"""

import codecs
import io
import os
import re
import stat
from typing import Final

_EVERYBODY_READS: Final = 0o004
UTF_8: Final = "UTF-8"
_MARKS: Final = (
    # Longest first: the mark of UTF-16 is how that of UTF-32 begins.
    (codecs.BOM_UTF32_LE, "UTF-32-LE"),
    (codecs.BOM_UTF32_BE, "UTF-32-BE"),
    (codecs.BOM_UTF8, UTF_8),
    (codecs.BOM_UTF16_LE, "UTF-16-LE"),
    (codecs.BOM_UTF16_BE, "UTF-16-BE"),
)
# As word processors write them: low and high, double and single, and angled ones.
TYPOGRAPHIC_QUOTES: Final = tuple("\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb")
_HEAD_BYTES: Final = 4
_WHOLE_FILE_BYTES_MAX: Final = 16 << 20
LINE_END: Final = re.compile(r"(\r\n?|\n)")


class NotText(ValueError):
    """The bytes are not readable text. The message is meant to follow a file's name; `line` says where."""

    def __init__(self, problem: str, line: int = 1) -> None:
        super().__init__(problem)
        self.line = line


def read_by_everybody(path: str) -> bool:
    """Whether a file is world-readable, and so unfit for a secret."""
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) and bool(mode & _EVERYBODY_READS)


def encoding_of(head: bytes) -> tuple[str, int]:
    """The encoding of text that starts with `head` (four bytes suffice), and the length of its byte order mark.

    Without a mark, the zero bytes decide, since these files start with an ASCII character.
    """
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding, len(mark)

    zeros = [byte == 0 for byte in head[:_HEAD_BYTES]]
    if len(zeros) == _HEAD_BYTES:
        for encoding, pattern in (
            ("UTF-32-LE", [False, True, True, True]),
            ("UTF-32-BE", [True, True, True, False]),
            ("UTF-16-LE", [False, True, False, True]),
            ("UTF-16-BE", [True, False, True, False]),
        ):
            if zeros == pattern:
                return encoding, 0
    return UTF_8, 0


class Decoder:
    """Decodes a file incrementally, and converts all line ends to line feeds unless `keep_line_ends` is set.

    A CR LF is never split between two results.
    """

    def __init__(self, *, keep_line_ends: bool = False) -> None:
        self._translate = not keep_line_ends
        self._head = b""  # the first bytes, collected until they reveal the encoding
        self._decoder: io.IncrementalNewlineDecoder | None = None  # None until then
        self._lines = 1
        self.encoding = UTF_8

    def decode(self, data: bytes, *, final: bool = False) -> str:
        """The text of the next piece, as far as it is complete. Raises NotText."""
        if self._decoder is None:
            self._head += data
            if len(self._head) < _HEAD_BYTES and not final:
                return ""
            self.encoding, mark_bytes = encoding_of(self._head)
            data = self._head[mark_bytes:]
            self._decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self.encoding)(), self._translate)

        try:
            text = self._decoder.decode(data, final)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(self.encoding, "replace")
            raise NotText(_advice(self.encoding), self._lines + before.count("\n")) from None
        self._lines += count_line_ends(text)
        return text


def text_of(data: bytes) -> str:
    """The whole text of a file; its lines end with a line feed. Raises NotText."""
    return Decoder().decode(data, final=True)


def read_text(path: str | os.PathLike[str], *, keep_line_ends: bool = False) -> str:
    """The whole text of a file with settings. Raises OSError; and NotText, also if it is too large to be one."""
    with open(path, "rb") as file:
        data = file.read(_WHOLE_FILE_BYTES_MAX + 1)
    if len(data) > _WHOLE_FILE_BYTES_MAX:
        raise NotText(f"is larger than {_WHOLE_FILE_BYTES_MAX >> 20} MiB, too large for a file of settings")
    return Decoder(keep_line_ends=keep_line_ends).decode(data, final=True)


def count_line_ends(text: str) -> int:
    """The number of line ends of any kind: LF, CR LF or CR."""
    if "\r" not in text:
        return text.count("\n")
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def first_line(data: bytes) -> str:
    """The first line of text that starts with `data`, without its line end. Raises NotText."""
    is_whole_file = len(data) < _HEAD_BYTES  # longer data may end within a character
    text = Decoder().decode(data, final=is_whole_file)
    return LINE_END.split(text, maxsplit=1)[0]


def without_mark(data: bytes) -> bytes:
    """`data` without the UTF-8 byte order mark, for callers that read bytes. Raises NotText for another encoding."""
    encoding, mark_bytes = encoding_of(data)
    if encoding != UTF_8:
        raise NotText(f"is saved as {encoding[:6]}; save it as UTF-8")
    return data[mark_bytes:]


def ascii_of(data: bytes) -> str:
    """Decode a file that is ASCII except in comments, such as PEM. Other characters become question marks."""
    encoding, mark_bytes = encoding_of(data)
    return data[mark_bytes:].decode(encoding, "replace").encode("ascii", "replace").decode("ascii")


def _advice(encoding: str) -> str:
    if encoding == UTF_8:
        return "is not UTF-8, and its encoding cannot be determined; save it as UTF-8"
    return f"begins like {encoding[:6]}, but is not valid in that encoding; save it as UTF-8"
