"""Files of variables, as containers, shells and libraries take them: NAME=VALUE, one a line.

    # a comment
    export HOST=db1.internal        # another
    GREETING="two\nlines, with \"quotes\""
    PASSWORD='as it stands: $1 \n #'

Programs disagree about $NAME and `command`. They are refused wherever another program would expand them; single quotes
keep them literally.
"""

import re
from collections.abc import AsyncIterator
from typing import Final

from kvcli import limits
from kvcli.transfer.scanner import TYPOGRAPHIC_QUOTES, Broken, Scanner

NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")

_NAME_PART: Final = re.compile(r"(?:export[ \t]+)?([\w./:@%+~-]+)[ \t]*=[ \t]*")
_REST: Final = re.compile(r"[ \t]*(?:[ \t]#.*)?$")
_COMMENT: Final = re.compile(r"[ \t]#.*")
_REPLACED: Final = re.compile(r"\$[A-Za-z_{(]|`")
_INSIDE: Final = {"'": re.compile(r"[^']*"), '"': re.compile(r'(?:[^"\\]|\\.)*')}
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_MEANT: Final = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\", '"': '"', "$": "$", "`": "`", "\n": ""}
_PLAIN: Final = re.compile(r"[A-Za-z0-9_./:@%+,=-]*")


async def variables(scanner: Scanner) -> AsyncIterator[tuple[int, str, str]]:
    """Yield (line, name, value) for each variable. Raises Broken after consuming the invalid line."""
    while await scanner.peek():
        number, line = scanner.line, await scanner.text_line()
        if line.startswith("#"):
            continue
        found = _NAME_PART.match(line)
        if found is None:
            raise Broken(number, "neither JSON, nor NAME=VALUE, nor a comment that begins with #")
        yield number, found[1], await _value(line[found.end() :], scanner, number)


def written(name: str, value: str) -> str:
    """A line that both shells and `variables` can read. Raises ValueError if there is none."""
    if NAME.fullmatch(name) is None:
        raise ValueError("a variable name may contain only letters, digits and _, and must not begin with a digit")
    if "\0" in value:
        raise ValueError("a variable cannot have a zero byte")
    if _PLAIN.fullmatch(value):
        return f"{name}={value}\n"
    if "'" not in value and "\r" not in value:
        return f"{name}='{value}'\n"
    escaped = re.sub(r'([\\"$`])', r"\\\1", value).replace("\r", "\\r")
    return f'{name}="{escaped}"\n'


async def _value(text: str, scanner: Scanner, line: int) -> str:
    if text[:1] in ("'", '"'):
        quoted, rest = await _quoted(text[0], text[1:], scanner, line)
        if _REST.fullmatch(rest) is None:
            raise Broken(line, "unexpected text after the closing quote")
        if text[0] == "'":
            return quoted
        _refuse_replaced(_ESCAPE.sub("", quoted), line)
        return _ESCAPE.sub(lambda escape: _MEANT.get(escape[1], escape[0]), quoted)
    if text[:1] in TYPOGRAPHIC_QUOTES:
        raise Broken(line, "the value is in typographic quotes; write \" or '")
    value = _COMMENT.split(text, maxsplit=1)[0].strip()
    _refuse_replaced(value, line)
    return value


async def _quoted(quote: str, text: str, scanner: Scanner, line: int) -> tuple[str, str]:
    """The quoted text, which may span lines, and the rest of its last line."""
    found: list[str] = []
    size = 0
    while True:
        part = _INSIDE[quote].match(text)
        assert part is not None
        if text.startswith(quote, part.end()):
            return "".join([*found, part[0]]), text[part.end() + 1 :]
        found.append(text + "\n")
        size += len(text)
        if scanner.ended or size > limits.IMPORT_LINE_BYTES_MAX:
            raise Broken(line, "the quote is not closed")
        text = await scanner.text_line()


def _refuse_replaced(text: str, line: int) -> None:
    if _REPLACED.search(text):
        raise Broken(line, "other programs would expand $ or ` here; use single quotes to keep it literally")
