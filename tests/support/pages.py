"""The Markdown pages: their fenced blocks, and a shell that runs commands from top to bottom."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from tests.support.commands import ROOT, environment_with_kv, reserved_ports

# A block that no test runs gives the reason after its language: ```sh norun: needs a printer
_NOT_RUN: Final = "norun: "

_BLOCK: Final = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)

_PRELUDE: Final = """set -euo pipefail -m
trap 'for group in $(jobs -p); do kill -9 -- "-$group" 2>/dev/null || true; done' EXIT
"""


class Block(NamedTuple):
    """A fenced block. `line` is the line of its opening fence, and `rest` is the text after the language."""

    page: str
    line: int
    language: str
    rest: str
    text: str

    @property
    def reason(self) -> str | None:
        return self.rest.removeprefix(_NOT_RUN) if self.rest.startswith(_NOT_RUN) else None


def names() -> list[str]:
    """The paths of all pages, relative to the repository."""
    patterns = "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs/**/*.md", "jepsen-like/*.md", "tests/README.md"
    return sorted(str(path.relative_to(ROOT)) for pattern in patterns for path in ROOT.glob(pattern))


def read(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str) -> list[Block]:
    """All fenced blocks of a page, in order; a fence that is not closed is an error."""
    found: list[Block] = []
    opened: tuple[int, str] | None = None
    lines: list[str] = []
    for number, line in enumerate(read(page).splitlines(), 1):
        if not line.startswith("```"):
            lines.append(line)
        elif opened is None:
            opened = (number, line[3:].strip())
            lines = []
        else:
            first_line, info = opened
            language, _, rest = info.partition(" ")
            found.append(Block(page, first_line, language, rest, "".join(each + "\n" for each in lines)))
            opened = None

    assert opened is None, f"{page}: the block of line {opened} is not closed"
    return found


def prose(page: str) -> str:
    """The text of a page without its fenced blocks."""
    return _BLOCK.sub("", read(page))


def run_commands(
    texts: list[str], directory: Path, patience_s: float = 300.0, *, variables: Mapping[str, str] = MappingProxyType({})
) -> list[str]:
    """Run blocks of commands in one shell in `directory`, with `kv` from this source tree; return what each printed.

    The first command that fails ends it with an error. Ports that the blocks name are replaced by free ones, and
    /etc/kv by a folder in `directory`. Nodes that run in the background are ended with the shell. `variables` are
    added to its environment.
    """
    script = "\necho +\n".join(texts)
    named_ports = sorted(set(re.findall(r"127\.0\.0\.1:(\d+)", script)))
    ports = dict(zip(named_ports, reserved_ports(len(named_ports), directory) if named_ports else [], strict=True))
    script = re.sub(r"127\.0\.0\.1:(\d+)", lambda found: f"127.0.0.1:{ports[found[1]]}", script)
    (directory / "etc").mkdir(exist_ok=True)
    script = script.replace("/etc/kv/", f"{directory}/etc/")

    with (directory / "output").open("w") as log:
        shell = subprocess.Popen(
            ["bash", "-c", _PRELUDE + script],
            cwd=directory,
            env=environment_with_kv(directory) | variables,
            stdout=log,
            stderr=subprocess.STDOUT,
        )
        try:
            shell.wait(timeout=patience_s)
        finally:
            shell.terminate()  # its trap ends the nodes
            shell.wait()

    printed = (directory / "output").read_text()
    parts = printed.split("+\n")
    assert (shell.returncode, len(parts)) == (0, len(texts)), printed
    return parts
