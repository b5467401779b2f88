"""Keeps the secrets that `kv` writes out of git and out of releases.

A secret is listed in the .gitignore of its folder, each entry below a fixed comment. `kv deploy` looks for that
comment, so a secret also stays behind where there is no repository, or where it is committed or included.
"""

import re
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

_IGNORE_FILE: Final = ".gitignore"
_COMMENT: Final = "# A secret of kv: never commit or deploy it."
_EVERYTHING: Final = "*"


def mark_secret(path: Path) -> None:
    """Mark one file or folder as secret. Raises OSError."""
    _add_pattern(path.parent, _pattern_of(path))


def is_marked(path: Path) -> bool:
    """Whether `mark_secret` was called for this very path."""
    return _pattern_of(path) in _patterns(path.parent)


def mark_new_folder(folder: Path) -> None:
    """Mark all future contents of `folder` as secret, unless it may hold the user's own files: if it is not empty, or
    is the current directory. Raises OSError.
    """
    if not any(folder.iterdir()) and not folder.samefile("."):
        _add_pattern(folder, _EVERYTHING)


def remove_stale_marks(folder: Path) -> None:
    """Remove the .gitignore of `folder` if it has only marks, and none of them names an existing file."""
    patterns = _patterns(folder)
    has_only_marks = set(_lines(folder)) == {_COMMENT, *patterns}
    if has_only_marks and patterns.isdisjoint(map(_pattern_of, folder.iterdir())):
        (folder / _IGNORE_FILE).unlink()


def is_secret(path: Path, root: Path) -> bool:
    """Whether `path`, or one of its parents below `root`, is a secret. Links are followed."""
    path = path.resolve()
    if path.name == "password" and path.with_name("client.toml").exists():
        return True  # from `kv user admit`, which left no mark before 0.13

    below_root = (candidate for candidate in (path, *path.parents) if not root.is_relative_to(candidate))
    return any(_patterns(candidate.parent) & {_EVERYTHING, _pattern_of(candidate)} for candidate in below_root)


def _pattern_of(path: Path) -> str:
    """The .gitignore pattern that matches only `path`, within its folder."""
    return "/" + re.sub(r"[\\*?\[ ]", r"\\\g<0>", path.name)


def _add_pattern(folder: Path, pattern: str) -> None:
    if pattern not in _patterns(folder):
        with (folder / _IGNORE_FILE).open("a", encoding="utf-8", errors="surrogateescape") as file:
            separator = "\n" if file.tell() else ""  # the last line may lack its end
            file.write(f"{separator}{_COMMENT}\n{pattern}\n")


def _patterns(folder: Path) -> set[str]:
    """The patterns in the .gitignore of `folder` that mark secrets."""
    return {line for comment, line in pairwise(_lines(folder)) if comment == _COMMENT}


def _lines(folder: Path) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError):
        return [line for line in (folder / _IGNORE_FILE).read_text("utf-8", "surrogateescape").splitlines() if line]
    return []
