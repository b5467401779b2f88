"""Requirements files, read as pip reads them: https://pip.pypa.io/en/stable/reference/requirements-file-format/"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvfleet.build.installers import CannotInstall
from kvfleet.build.project import read_text

_INCLUDE: Final = re.compile(r"(-r|--requirement|-c|--constraint)[\s=]*(\S.*)")
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_VARIABLE: Final = re.compile(r"\$\{([A-Z0-9_]+)\}")


def read(path: Path, including: tuple[Path, ...] = ()) -> list[str]:
    """The lines of a requirements file and of the files that it includes. The path of a constraints file (-c) is made
    absolute.

    Variables are left for the caller to expand, since their values may be secret. Raises CannotInstall, OSError.
    """
    if path.resolve() in including:
        raise CannotInstall(f"{path} includes itself")

    lines: list[str] = []
    for line in logical_lines(read_text(path)):
        if (include := _INCLUDE.fullmatch(expand_variables(line))) is None or "://" in include[2]:
            lines.append(line)
            continue

        option, file_name = include.groups()
        target = path.parent / file_name.strip("\"'")
        if option in ("-r", "--requirement"):
            lines += read(target, (*including, path.resolve()))
        else:
            lines.append(f"-c {target.resolve()}")
    return lines


def logical_lines(text: str) -> list[str]:
    """The lines of a requirements file, with continuations joined and without comments."""
    lines = (_COMMENT.sub("", line) for line in _join_continuations(text))
    return [" ".join(line.split()) for line in lines if line.strip()]


def expand_variables(line: str) -> str:
    """Replace each ${NAME} that has a value in the environment."""
    return _VARIABLE.sub(lambda variable: os.environ.get(variable[1]) or variable[0], line)


def _join_continuations(text: str) -> Iterator[str]:
    """Join each line that ends in a backslash with the next, unless the whole line is a comment."""
    pending = ""
    for line in text.splitlines():
        if line.lstrip().startswith("#"):
            line = ""
        if line.endswith("\\"):
            pending += line.strip("\\")
        else:
            yield pending + line
            pending = ""
    yield pending
