"""Advice that is attached to an error: lines for the user, with their commands as data.

If an error's advice has commands, running all of them in order removes the cause of the error. A command that is only
an alternative, or only shows more (`kv doctor`), belongs in the text.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.util.shell import shell_line

if TYPE_CHECKING:
    from pathlib import Path


_ATTRIBUTE: Final = "kv_advice"


class Advice(NamedTuple):
    """One line below an error message. `commands` are lines for a POSIX shell."""

    text: str
    commands: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.text}: {'; then: '.join(self.commands)}" if self.commands else self.text


def advise[E: BaseException](error: E, text: str, *commands: str) -> E:
    """Add a line of advice to `error`, and return the error."""
    setattr(error, _ATTRIBUTE, [*advice_of(error), Advice(text, commands)])
    return error


def advice_of(error: BaseException) -> list[Advice]:
    """The advice that was added to `error`."""
    lines: list[Advice] = getattr(error, _ATTRIBUTE, [])
    return lines


def cluster_command(directory: Path, *words: str) -> str:
    """The shell line `kv cluster WORDS --dir DIRECTORY`."""
    return shell_line("kv", "cluster", *words, "--dir", directory)


def connect_command(directory: Path) -> str:
    """The shell line that connects a shell to the cluster in `directory`."""
    return f'eval "$({cluster_command(directory, "env")})"'
