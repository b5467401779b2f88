"""Selects the mutants on lines that have changed since a commit."""

import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.mutation.mutants import Mutant, mutants_of

# The first line and the number of lines that a hunk has in the new file. Git leaves out a number of 1.
_HUNK_HEADER = re.compile(r"^@@ \S+ \+(\d+)(?:,(\d+))? @@", re.MULTILINE)


def _git(*arguments: str | Path) -> str:
    return subprocess.run(["git", *arguments], check=True, capture_output=True, encoding="utf-8").stdout


def _changed_lines(path: Path, commit: str) -> set[int]:
    diff = _git("diff", "--unified=0", "--no-color", "--no-ext-diff", commit, "--", path)
    return {int(first) + offset for first, count in _HUNK_HEADER.findall(diff) for offset in range(int(count or 1))}


def changed_mutants(modules: Iterable[Path], commit: str) -> Iterator[Mutant]:
    """The mutants of `modules` whose code differs between `commit` and the work tree.

    Paths are relative to the repository's root, which must be the current directory.
    """
    untracked = _git("ls-files", "--others", "--exclude-standard").splitlines()
    changed = _git("diff", "--name-only", commit, "--").splitlines()

    for path in modules:
        if str(path) in untracked:
            yield from mutants_of(path)
        elif str(path) in changed:
            lines = _changed_lines(path, commit)
            for mutant in mutants_of(path):
                if lines.intersection(range(mutant.original.lineno, mutant.original.end_lineno + 1)):
                    yield mutant
