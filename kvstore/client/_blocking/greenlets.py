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
from typing import Any, NamedTuple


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


class _AsyncioState(NamedTuple):
    """What asyncio records for a thread."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    hooks: tuple[Any, ...] = (None, None)

    def swap(self) -> _AsyncioState:
        """Makes this the state of the thread, and returns the former one."""
        loop = asyncio._get_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        former = _AsyncioState(loop, task, sys.get_asyncgen_hooks())
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)

        asyncio._set_running_loop(self.loop)
        sys.set_asyncgen_hooks(*self.hooks)
        if self.loop is not None and self.task is not None:
            asyncio._enter_task(self.loop, self.task)
        return former


# By greenlet of a loop: its own state while it is suspended, and that of the other greenlets while it runs.
_inactive: dict[object, _AsyncioState] = {}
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

    _inactive[current] = _AsyncioState().swap()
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
