"""Replace standard streams that were closed at startup, as hooks and daemons leave them.

Otherwise the next file or socket would get that descriptor, and messages would go into it. Reading or writing data
still fails; messages are discarded.
"""

import io
import os
import sys
from typing import Any

import click


class _ClosedInput(io.RawIOBase):
    def readable(self) -> bool:
        return True

    def readinto(self, _buffer: Any) -> int:
        raise click.UsageError("This command reads standard input, which is closed.")


def open_closed() -> None:
    """Call it before anything else is opened."""
    if sys.stdin is None:
        os.open(os.devnull, os.O_RDONLY)
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_ClosedInput()), encoding="utf-8")
    if sys.stdout is None:
        # Writing to it fails, as it does where it is closed.
        sys.stdout = os.fdopen(os.open(os.devnull, os.O_RDONLY), "w", encoding="utf-8")
    if sys.stderr is None:
        sys.stderr = os.fdopen(os.open(os.devnull, os.O_WRONLY), "w", encoding="utf-8")
