"""Applies the log of a stopped member for a recovery, if need be without the entries that cannot be applied."""

from collections.abc import Callable, Container
from contextlib import suppress

from kvstore.errors import LocalError, UnknownFeatureLevel
from kvstore.model import commands
from kvstore.node.base.directory import DataDirectory
from kvstore.storage.entry import REGULAR_ENTRY


class BadEntry(LocalError):
    """The log entry at `index` cannot be applied. `description` names it and the reason, and holds no secret."""

    exit_code = 7

    def __init__(self, index: int, description: str) -> None:
        super().__init__(f"cannot apply {description}. To recover the data without its writes, add --skip-bad-entries")
        self.index = index
        self.description = description


def apply_whole_log(reopen: Callable[[], DataDirectory], *, skip: bool) -> tuple[DataDirectory, tuple[str, ...]]:
    """Open a directory and apply its log, including entries that are not known to be committed.

    Returns the open directory, and a description of each entry that was skipped. Without `skip`, raises BadEntry.
    """
    skipped: dict[int, str] = {}
    while True:
        opened = reopen()
        try:
            _apply(opened, skipped)
        except Exception as error:
            close_directory(opened)
            if not (skip and isinstance(error, BadEntry)):
                raise
            # Start over, because the entry may have changed a part of the state before it failed.
            skipped[error.index] = error.description
        else:
            return opened, tuple(skipped.values())


def close_directory(opened: DataDirectory) -> None:
    """Close the files of a directory."""
    opened.hints.close()
    opened.journal.close()


def _apply(opened: DataDirectory, skipped: Container[int]) -> None:
    machine = opened.machine
    for entry, index, term in opened.journal.log.entries_after(machine.applied_index):
        kind, data = entry[:1], entry[1:]
        if kind != REGULAR_ENTRY:
            machine.skip(index, term)
        elif index in skipped:
            machine.skip(index, term)
            with suppress(commands.UnknownCommand):
                if (command := commands.decode(data)).origin is not None:
                    machine.discard_hints(command.origin, len(command.hints))
        else:
            try:
                machine.apply(index, term, commands.decode(data))
            except (UnknownFeatureLevel, MemoryError):
                raise  # the entry is good: it needs a newer version, or a larger machine
            except Exception as error:
                shown = commands.redact_command(data)
                raise BadEntry(index, f"log entry {index} of term {term}: {error!r}; it holds {shown}") from error
