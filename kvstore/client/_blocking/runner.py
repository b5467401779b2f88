"""An event loop in a thread, and the means to make blocking methods from those of the asynchronous client.

1. Only its own thread touches the loop. Any number of callers hand it coroutines and wait.
2. An interrupted caller (Ctrl-C) returns at once; its operation is cancelled, and may have taken effect.
3. `close` cancels the operations in progress: their callers get ConnectionLost. Later calls raise RuntimeError.
4. The thread does not survive a fork. In the child its methods raise WrongLoop instead of waiting for ever.
5. Under gevent and eventlet the thread is a greenlet (greenlets.py), and a waiting caller lets the others run.
6. A signal handler may interrupt a call at any point, and make calls itself. So a caller never holds a lock that
   another call or the loop needs. That rules out concurrent.futures, threading.Event and threading.Condition.
7. The thread serves atexit handlers. After them Python stops it, and only then finalizes generators and other objects.
   To these the client is closed, because a call would wait for ever.
"""

import asyncio
import functools
import inspect
import os
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import nullcontext, suppress
from types import GenericAlias
from typing import Any, Concatenate, Final, NoReturn, get_args, get_origin

from kvstore import limits
from kvstore.client._blocking import greenlets
from kvstore.client._calls.paging import pages_of
from kvstore.client._http.binding import LoopBinding
from kvstore.errors import ConnectionLost
from kvstore.util.clock import monotonic_clock
from kvstore.util.tasks import Tasks

_CLOSED: Final = "the client was closed before the response arrived"


class Latch:
    """An event that is set once, for one waiter, which holds no lock while it waits (rule 6)."""

    def __init__(self) -> None:
        self.is_set = False
        self._unset = threading.Lock()  # locked until `set`; waiting means acquiring it
        self._unset.acquire()

    def set(self) -> None:
        """Wakes the waiter."""
        self.is_set = True
        self._unset.release()

    def wait(self, timeout_s: float = -1) -> bool:
        """Returns whether it was set in time. With -1 it waits for ever."""
        return self._unset.acquire(True, timeout_s)


class _Job[T]:
    """A coroutine for which another thread waits. The loop starts and cancels it."""

    _value: T

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work = work
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._done = Latch()

    def start(self, tasks: Tasks) -> None:
        if not self._done.is_set:
            self._task = tasks.start(self._run())

    def cancel(self) -> None:
        if self._task is None:
            self.work.close()
        else:
            # After its first step: a task that is cancelled earlier would leave `work` unawaited.
            asyncio.get_running_loop().call_soon(self._task.cancel)
        self._finish(ConnectionLost(_CLOSED))

    def result(self, timeout_s: float = -1) -> T:
        if not self._done.wait(timeout_s):
            raise TimeoutError
        if self._error is None:
            return self._value
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this object

    @property
    def done(self) -> bool:
        return self._done.is_set

    async def _run(self) -> None:
        try:
            self._value = await self.work
        except asyncio.CancelledError:
            self._finish(ConnectionLost(_CLOSED))
        except BaseException as error:
            self._finish(error)
        else:
            self._finish(None)

    def _finish(self, error: BaseException | None) -> None:
        if not self._done.is_set:
            self._error = error
            self._done.set()


class LoopThread:
    """An event loop in a thread. It runs until `close`, or until this object is garbage collected."""

    def __init__(self) -> None:
        green = greenlets.threads_are_greenlets()
        loop = greenlets.new_event_loop() if green else asyncio.new_event_loop()
        self._loop = loop
        _ignore_frozen_time(loop)
        self._binding = LoopBinding(loop)

        self._tasks = Tasks("blocking client", loop)
        self._open: set[_Job[Any]] = set()  # the jobs that callers are waiting for
        self._successors: dict[int, LoopThread] = {}  # by the process id of a forked child
        self._first_close = threading.Lock()  # taken once, and never waited for
        self._closed = False

        # A daemon, so that a program that forgets to close can exit; its calls have all returned by then.
        self._thread = threading.Thread(target=_serve, args=(loop, green), name="kvstore-client", daemon=True)
        self._thread.start()
        weakref.finalize(self, _stop, self._binding).atexit = False  # rule 7

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "A client cannot be pickled or copied. Create one in each process; for a mirror's values use snapshot()."
        )

    @property
    def closed(self) -> bool:
        """Whether `close` was called, or Python has stopped the thread (rule 7)."""
        return self._closed or sys.is_finalizing()

    @property
    def forked(self) -> bool:
        """Whether this process is a child of the one that has the thread."""
        return self._binding.forked

    def successor(self) -> LoopThread:
        """The thread that replaces this one in a forked child. Concurrent callers get the same one."""
        return self._successors.setdefault(os.getpid(), LoopThread())

    def check(self) -> None:
        """Raises WrongLoop in a forked child."""
        self._binding.check_process()

    def run[T](self, work: Coroutine[Any, Any, T], *, cleanup: bool = False) -> T:
        """The result of `work`. Raises RuntimeError after `close`, and ConnectionLost if it is closed meanwhile. A
        `cleanup` continues if its caller is interrupted.
        """
        job = _Job(work)
        try:
            self._submit(job)
            return job.result()
        except BaseException:
            if not cleanup and not job.done and not self.forked:
                with suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(job.cancel)
            raise
        finally:
            self._open.discard(job)

    def call[T](self, function: Callable[[], T]) -> T:
        """Like `run`, for a plain function."""

        async def work() -> T:
            return function()

        return self.run(work())

    def _submit(self, job: _Job[Any]) -> None:
        # The job is listed before `_closed` is read, so a concurrent `close` either finds it or prevents its start.
        self._open.add(job)
        if not self.closed and not self._binding.forked:
            try:
                self._loop.call_soon_threadsafe(job.start, self._tasks)
                return
            except RuntimeError:
                pass  # `close` has closed the loop meanwhile

        job.work.close()
        self.check()
        raise RuntimeError("the client is closed")

    def iterate[T](self, items: AsyncIterator[T], *, endless: bool) -> Iterator[T]:
        """The items, each fetched on demand. Closing ends an `endless` iteration. Any other raises then, so that a part
        is never taken for the whole.
        """
        while True:
            try:
                boxed = self.run(_next(items))
            except RuntimeError, ConnectionLost:
                if endless and self._closed:
                    return
                raise
            if boxed is None:
                return
            (item,) = boxed
            yield item

    def iterate_pages[T](self, pages: AsyncIterator[Sequence[T]], *, endless: bool) -> Iterator[T]:
        """Like `iterate`, for the items of `pages`."""
        for page in self.iterate(pages, endless=endless):
            for item in page:
                if self._closed:
                    break  # the request for the next page ends the iteration, or raises
                yield item

    def close(self, last: Coroutine[Any, Any, None]) -> None:
        """Cancels the operations in progress, runs `last`, and stops. A second call returns at once."""
        if self.forked or self.closed or not self._first_close.acquire(blocking=False):
            last.close()
            return

        self._closed = True
        try:
            for job in self._open.copy():
                self._loop.call_soon_threadsafe(job.cancel)
            closing = _Job(last)
            self._loop.call_soon_threadsafe(closing.start, self._tasks)
            closing.result(limits.CLIENT_CLOSE_S_MAX)
        finally:
            _stop(self._binding)
            self._thread.join(limits.CLIENT_CLOSE_S_MAX)


def _ignore_frozen_time(loop: asyncio.AbstractEventLoop) -> None:
    """Tests freeze `time.monotonic` in all threads, as freezegun does. No timeout or retry of the loop would fire."""
    if type(loop).time is asyncio.BaseEventLoop.time:
        loop.time = monotonic_clock()  # type: ignore[method-assign]


def _serve(loop: asyncio.AbstractEventLoop, green: bool) -> None:
    asyncio_state = greenlets.private_asyncio_state() if green else nullcontext()
    with asyncio_state:
        try:
            loop.run_forever()
        finally:
            loop.run_until_complete(_cancel(asyncio.all_tasks(loop)))
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()


async def _cancel(tasks: set[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _stop(binding: LoopBinding) -> None:
    loop = binding.loop
    if not binding.forked and not loop.is_closed():
        loop.call_soon_threadsafe(loop.stop)


async def _next[T](items: AsyncIterator[T]) -> tuple[T] | None:
    """The next item in a tuple, or None at the end: StopAsyncIteration does not pass through a future."""
    async for item in items:
        return (item,)
    return None


class Wrapper[A]:
    """The blocking form of an object of the asynchronous client."""

    def __init__(self, runner: LoopThread, wrapped: A) -> None:
        self._thread = runner
        self._wrapped = wrapped

    def _runner(self) -> LoopThread:
        return self._thread


def blocking[A, **P, T](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Wrapper[A], P], T]:
    """The blocking form of `method`, with the same arguments, types and docstring."""

    def call(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner().run(_bind(method, self, args, kwargs))  # type: ignore[no-any-return]

    _describe(call, method)
    return call


def blocking_iterator[A, **P, T](
    method: Callable[Concatenate[A, P], AsyncIterator[T]], *, endless: bool = False
) -> Callable[Concatenate[Wrapper[A], P], Iterator[T]]:
    """The blocking form of an asynchronous generator; see `LoopThread.iterate`."""

    def call(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        if (pages := pages_of(method)) is not None:
            return self._runner().iterate_pages(_bind(pages, self, args, kwargs), endless=endless)
        return self._runner().iterate(_bind(method, self, args, kwargs), endless=endless)

    _describe(call, method)
    return call


def _bind(method: Callable[..., Any], wrapper: Wrapper[Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """The coroutine or generator of a call. If the arguments do not fit, the error names the method that was called."""
    try:
        return method(wrapper._wrapped, *args, **kwargs)
    except TypeError as error:
        name = f"{type(wrapper).__name__}.{method.__name__}"
        raise TypeError(str(error).replace(method.__qualname__, name)) from None


def _describe(call: Callable[..., object], method: Callable[..., object]) -> None:
    """Gives `call` the signature of `method` for `help` and editors, without `await` and `async for`."""
    signature = inspect.signature(method)
    return_type = signature.return_annotation
    if get_origin(return_type) is AsyncIterator:
        return_type = GenericAlias(Iterator, get_args(return_type))

    functools.update_wrapper(call, method)
    call.__annotations__ = {**method.__annotations__, "return": return_type}
    attributes = vars(call)
    attributes["__signature__"] = signature.replace(return_annotation=return_type)
    del attributes["__wrapped__"]  # inspect.unwrap would find a coroutine function
