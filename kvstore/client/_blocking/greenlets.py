"""The blocking client under gevent and eventlet, which turn the thread of its event loop into a greenlet.

asyncio records the running loop, the current task and the hooks of asynchronous generators per thread of the operating
system. All greenlets would share them: Django would refuse every query as asynchronous, and a second loop could not
start. So that state is swapped whenever control passes to or from the greenlet of a loop.
"""

import asyncio
import inspect
import os
import selectors
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module

from kvstore.util.asyncio_state import AsyncioState


def threads_are_greenlets() -> bool:
    """Whether gevent or eventlet has patched `threading`."""
    return not inspect.isbuiltin(threading.get_ident) and "greenlet" in sys.modules


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A loop that waits in the patched selector, and so lets other greenlets run; uvloop would block them all."""
    pid = os.getpid()

    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            ready = super().select(timeout)
            if os.getpid() != pid:
                # Unlike a thread, a greenlet survives a fork. It must not read the responses of the parent.
                threading.Event().wait()
            return ready

    return asyncio.SelectorEventLoop(Selector())


# By greenlet of a loop: its own state while it is suspended, and that of the other greenlets while it runs.
_inactive: dict[object, AsyncioState] = {}
_traced_threads: set[object] = set()  # their main greenlets


@contextmanager
def private_asyncio_state() -> Iterator[None]:
    """An event loop that the current greenlet runs inside the block is invisible to other greenlets."""
    greenlet = import_module("greenlet")
    current = greenlet.getcurrent()
    main = current
    while main.parent is not None:
        main = main.parent
    if main not in _traced_threads:
        _traced_threads.add(main)
        greenlet.settrace(_tracer(greenlet.gettrace()))

    _inactive[current] = AsyncioState().swap()
    try:
        yield
    finally:
        _inactive.pop(current).swap()


def _tracer(previous: Callable[[str, tuple[object, object]], None] | None) -> Callable[..., None]:
    # Bound here, because greenlets still switch after the interpreter has cleared the module's globals.
    inactive = _inactive

    def on_switch(event: str, origin_and_target: tuple[object, object]) -> None:
        for greenlet in origin_and_target:
            if greenlet in inactive:
                inactive[greenlet] = inactive[greenlet].swap()
        if previous is not None:
            previous(event, origin_and_target)

    return on_switch
