"""Files of variables (`.env`), as honcho, foreman and python-dotenv read them; nothing in them is expanded."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequest
from kvstore.util.text_files import NotText, text_of

_BLANK: Final = re.compile(r"(?:\s+|#[^\n]*)*+")
_ENTRY: Final = re.compile(
    r"""(?:export[ \t]+)?(?P<name>[A-Za-z_][A-Za-z0-9_]*)[ \t]*=
    (?: [ \t]*'(?P<single>[^']*)' [ \t]*(?:\#[^\n]*)?
      | [ \t]*"(?P<double>(?:[^"\\]|\\.)*+)" [ \t]*(?:\#[^\n]*)?
      | (?![ \t]*["'])(?P<bare>[^\n]*)
    )(?:\n|\Z)""",
    re.VERBOSE | re.DOTALL,
)
_PLAIN: Final = re.compile(r"[\w@%+=:,./-]*", re.ASCII)
_COMMENT: Final = re.compile(r"[ \t]#")
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$", "`": "`"}


def parse(text: str, origin: str) -> dict[str, str]:
    """The variables of a file; `origin` names it in errors, which never quote a line. Raises BadRequest."""
    text, variables, at = text.replace("\r\n", "\n"), {}, 0
    while (blank := _BLANK.match(text, at)) is not None and (at := blank.end()) < len(text):
        if (entry := _ENTRY.match(text, at)) is None:
            line = text.count("\n", 0, at) + 1
            raise BadRequest(f"{origin}, line {line}: expected NAME=VALUE, with any quotes closed")
        if entry["double"] is not None:
            value = re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), entry["double"])
        else:
            value = _COMMENT.split(entry["bare"])[0].strip() if entry["single"] is None else entry["single"]
        variables[entry["name"]], at = value, entry.end()
    return variables


def render(variables: Mapping[str, str]) -> list[str]:
    """The lines of a file that `parse` reads as `variables`."""
    escapes = str.maketrans({character: f"\\{name}" for name, character in _ESCAPES.items()})
    return [
        f"{name}={value}" if _PLAIN.fullmatch(value) else f'{name}="{value.translate(escapes)}"'
        for name, value in variables.items()
    ]


def read(path: Path) -> dict[str, str]:
    """The variables of a file. Raises BadRequest, OSError."""
    try:
        return parse(text_of(path.read_bytes()), str(path))
    except NotText as wrong:
        raise BadRequest(f"{path}: {wrong}") from None
