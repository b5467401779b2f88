"""How SIGTERM and SIGINT end a command, and a node that is still starting."""

import os
import signal
import sys
from types import FrameType

_RETRY_S = 0.01


def exit_at_once() -> None:
    """Make both signals end the process with exit code 0, until the server installs its own handlers.

    A node that has not started has nothing to hand over, and its files survive an end at any moment. An exception
    instead could be swallowed by an import, or wait for a blocked thread.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))


def interrupt_on_sigterm() -> None:
    """Make SIGTERM act like Ctrl-C, so that a command stops its child processes. Neither is lost in a finalizer."""
    signal.signal(signal.SIGTERM, _interrupt)
    sys.unraisablehook = _on_unraisable


def _on_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:  # noqa: UP037  # only type checkers know it
    """Python ignores an exception in a finalizer or in the callback of a weak reference."""
    if unraisable.exc_type is KeyboardInterrupt:
        _interrupt_soon()
    else:
        sys.__unraisablehook__(unraisable)


def _interrupt_soon() -> None:
    signal.signal(signal.SIGALRM, lambda *_: signal.raise_signal(signal.SIGTERM))
    signal.setitimer(signal.ITIMER_REAL, _RETRY_S)


def _interrupt(_number: int, frame: FrameType | None) -> None:
    if _is_importing(frame):
        # An import may swallow KeyboardInterrupt, or replace it with another exception.
        _interrupt_soon()
        return

    # asyncio installs its own SIGINT handler, which cancels running tasks in order.
    handler = signal.getsignal(signal.SIGINT)
    (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)


def _is_importing(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code.co_filename != "<frozen importlib._bootstrap>":
        frame = frame.f_back
    return frame is not None
