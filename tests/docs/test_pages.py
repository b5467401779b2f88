"""Commands and Python examples print exactly what their pages show.

A `console` block holds commands after `$ `, each with its standard output and error. A non-zero exit code follows the
language. The `python` blocks with `>>>` of a page form one doctest.
"""

import doctest
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.commands import environment
from tests.support.pages import ROOT, blocks

PAGES = ["docs/concepts/availability.md", "docs/internals/harness.md"]


class Example(NamedTuple):
    """A command with the output and exit code that its page shows for it."""

    command: str
    output: str
    exit_code: int


def commands(page: str) -> Iterator[Example]:
    for block in blocks(page):
        if block.language == "console":
            for part in re.split(r"(?m)^\$ ", block.text)[1:]:
                command, _, output = part.partition("\n")
                yield Example(command, output, int(block.rest or 0))


def run(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    program, *arguments = command.split()
    assert program == "kv"
    return subprocess.run(
        [sys.executable, "-m", "kvcli.main", *arguments],
        env=environment(),
        cwd=directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    "example", [pytest.param(each, id=f"{page}: {each.command}") for page in PAGES for each in commands(page)]
)
def test_a_command_prints_what_its_page_shows(example: Example, tmp_path: Path) -> None:
    (tmp_path / "jepsen-like").symlink_to(ROOT / "jepsen-like")
    done = run(example.command, tmp_path)
    assert (done.stdout.strip(), done.returncode) == (example.output.strip(), example.exit_code)


@pytest.mark.parametrize("page", PAGES[:1])
def test_python_examples_print_what_their_page_shows(page: str) -> None:
    examples = "\n".join(block.text for block in blocks(page) if block.language == "python" and ">>>" in block.text)
    test = doctest.DocTestParser().get_doctest(examples, {}, page, page, 0)
    assert test.examples

    problems: list[str] = []
    doctest.DocTestRunner(verbose=False).run(test, out=problems.append)
    assert problems == []
