"""Redraw a picture on a terminal until q or Ctrl-C."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import limits, output
from kvcli.parsing.seconds import Seconds

if TYPE_CHECKING:
    from rich.console import RenderableType

_QUIT_KEYS: Final = frozenset(b"qQ\x03")


def interval_option(default_s: float, help_text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """`--interval` of a command that draws, as `interval_s`."""
    return click.option(
        "--interval",
        "interval_s",
        type=Seconds(limits.TOP_INTERVAL_S_MIN, limits.TOP_INTERVAL_S_MAX),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help=help_text,
    )


async def redraw(
    next_picture: Callable[[], Awaitable[RenderableType]], interval_s: float, frames: int | None = None
) -> None:
    """Draw the result of `next_picture` every `interval_s`, at most `frames` times, or until q is pressed."""
    from rich.live import Live

    stop = asyncio.Event()
    drawn = 0
    with _listening_for_quit(stop), Live(console=output.console(80), screen=True, auto_refresh=False) as live:
        while not stop.is_set() and drawn != frames:
            live.update(await next_picture(), refresh=True)
            drawn += 1
            try:
                async with asyncio.timeout(interval_s):
                    await stop.wait()
            except TimeoutError:
                continue


@contextmanager
def _listening_for_quit(stop: asyncio.Event) -> Iterator[None]:
    """Set `stop` when q is pressed. Restores the terminal afterwards."""
    if not sys.stdin.isatty():
        yield
        return

    import termios
    import tty

    descriptor = sys.stdin.fileno()
    loop = asyncio.get_running_loop()
    saved_mode: Any = termios.tcgetattr(descriptor)

    def read() -> None:
        data = os.read(descriptor, 64)
        if not data or _QUIT_KEYS & set(data):
            stop.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, saved_mode)
