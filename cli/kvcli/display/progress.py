"""A progress bar for long work, on standard error if that is a terminal."""

import time
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvcli import output

if TYPE_CHECKING:
    from rich.progress import Progress as Bar


class Progress:
    """Counts units (keys by default) and bytes. `total` is None if unknown."""

    def __init__(self, verb: str, total: int | None = None, *, unit: str = "keys") -> None:
        self._unit = unit
        self.keys = 0
        self.bytes = 0
        self._verb = verb
        self._total = total
        self._started = time.monotonic()
        self._bar: Bar | None = None

    def __enter__(self) -> Self:
        if output.shows_progress():
            self._bar = _bar()
            self._task = self._bar.add_task(self._verb, total=self._total, unit=self._unit, size="")
            self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    @property
    def seconds(self) -> float:
        """The elapsed time."""
        return time.monotonic() - self._started

    def message(self, text: str) -> None:
        """Print a message without disturbing the progress bar."""
        if self._bar is not None:
            self._bar.console.print(f"kv: {text}", markup=False, highlight=False)
        else:
            output.message(text)

    def advance(self, size: int = 0, units: int = 1) -> None:
        """Count more units and bytes."""
        self.keys += units
        self.bytes += size
        if self._bar is not None:
            self._bar.update(self._task, advance=units, size=human_bytes(self.bytes) if self.bytes else "")


def human_bytes(size: int) -> str:
    """A size for people, in powers of 1,024."""
    if size < 1 << 10:
        return f"{size} B"
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if size >= 1 << shift:
            return f"{size / (1 << shift):.1f} {unit}"
    raise AssertionError(size)


def _bar() -> Bar:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Bar

    return Bar(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[unit]}"),
        TextColumn("{task.fields[size]}"),
        TimeElapsedColumn(),
        console=Console(stderr=True),
    )
