"""Virtual time: asyncio without a clock, a socket or a thread.

`VirtualTime` is the scheduler. Each party (a node's process, the test itself) has its own `SimLoop`, which implements
the futures, tasks and timers of an asyncio event loop. When nothing is ready, time jumps to the next timer. So a minute
passes in milliseconds, and the order of callbacks is deterministic.

A SimLoop can be paused (a stopped process: nothing of it runs until it is resumed) and killed (nothing of it ever runs
again: tasks, timers and callbacks vanish as with a killed process). Each has its own clocks, which may run fast or
slow.
"""

import asyncio
import contextvars
import heapq
import inspect
import random
import weakref
from asyncio import events
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, cast

import msgspec

from kvstore.testing.disk_queue import DiskQueue
from kvstore.util.asyncio_state import AsyncioState

RUNNING: Final = 0
PAUSED: Final = 1
DEAD: Final = 2

# 2024-01-01 in milliseconds: where virtual wall clocks start.
EPOCH_MS: Final = 1_704_067_200_000

# The types of the objects with which an asynchronous generator is awaited. Closing one does not reach the generator.
_GENERATOR_STEPS: Final = ("async_generator_asend", "async_generator_athrow", "anext_awaitable")
_CLOSE_ATTEMPTS_MAX: Final = 20


class NothingLeft(RuntimeError):
    """Deadlock: no callback is ready and no timer is set, but the awaited condition is still false."""


class OutOfTime(RuntimeError):
    """The virtual time limit was reached before the awaited condition became true."""


class SimHandle(msgspec.Struct, eq=False):
    """A scheduled callback, with the part of asyncio.TimerHandle that futures, tasks and timeouts need."""

    loop: SimLoop
    callback: Callable[..., object] | None  # None once it is cancelled or has run
    args: tuple[Any, ...]
    context: contextvars.Context | None
    at: float  # when it is due, in virtual time

    def cancel(self) -> None:
        """Cancel the callback."""
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        """Whether the callback was cancelled or has already run."""
        return self.callback is None

    def when(self) -> float:
        """Return the time at which the callback is due, on its loop's clock."""
        return self.loop.local(self.at)


class VirtualTime:
    """The scheduler shared by all loops of a simulation. `now` is in seconds since its start."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self._ready: deque[SimHandle] = deque()
        self._timers: list[tuple[float, int, SimHandle]] = []  # a heap of (due time, number, handle)
        self._count = 0  # numbers the timers, so that simultaneous ones run in the order of their creation

    def soon(self, handle: SimHandle) -> None:
        """Run `handle` after everything that is ready now."""
        self._ready.append(handle)

    def at(self, when: float, handle: SimHandle) -> None:
        """Run `handle` at the virtual time `when`."""
        self._count += 1
        heapq.heappush(self._timers, (when, self._count, handle))

    def run(self, done: Callable[[], bool], until: float) -> None:
        """Run callbacks until `done()`. Raises NothingLeft, or OutOfTime at the virtual time `until`."""
        ready = self._ready

        callers_state = AsyncioState().swap()  # the caller may be a task of a real event loop
        current: SimLoop | None = None

        try:
            while not done():
                if not ready:
                    self._advance(until)

                left_in_turn = len(ready)  # callbacks that these schedule belong to the next turn
                while left_in_turn and ready:  # a callback may empty `ready`, by calling `stop`
                    left_in_turn -= 1
                    handle = ready.popleft()
                    callback = handle.callback
                    loop = handle.loop
                    if callback is None:
                        continue
                    if loop.state:  # paused or dead
                        loop.put_off(handle)
                        continue
                    if loop.blocked_until > self.now:
                        self.at(loop.blocked_until, handle)
                        continue

                    if loop is not current:
                        events._set_running_loop(loop)
                        current = loop
                    self.steps += 1
                    handle.callback = None
                    loop.execute(callback, handle.args, handle.context)
        finally:
            callers_state.swap()

    def stop(self) -> None:
        """Discard all pending callbacks and timers."""
        self._ready.clear()
        self._timers.clear()

    def _advance(self, until: float) -> None:
        """Advance to the next live timer, and move all due timers to the ready queue."""
        ready = self._ready
        timers = self._timers
        while timers:
            when, _, handle = timers[0]
            if handle.callback is None or handle.loop.state == DEAD:
                heapq.heappop(timers)
                continue
            if when > until:
                self.now = until
                raise OutOfTime(f"it is {until:.3f} s")

            if when > self.now:
                self.now = when
            while timers and timers[0][0] <= when:
                _, _, due_handle = heapq.heappop(timers)
                ready.append(due_handle)
            return
        raise NothingLeft("nothing is ready and no timer is set")


class SimLoop(asyncio.AbstractEventLoop):
    """The asyncio event loop of one simulated process. It has no thread: `VirtualTime.run` runs all loops.

    Its monotonic clock reads `offset_s + rate * virtual time`. If set, `after` is called after each callback, and
    `on_error` for each unhandled exception. Without `on_error`, such an exception ends the simulation.
    """

    def __init__(self, time: VirtualTime, *, name: str = "", offset_s: float = 0.0, rate: float = 1.0) -> None:
        self.name = name
        self.state = RUNNING
        self.blocked_until = 0.0  # in virtual time
        self.in_thread = False  # whether the running code stands for another thread
        self.after: Callable[[], None] | None = None
        self.on_error: Callable[[BaseException], None] | None = None
        self.network: Any = None  # the `SimNetwork` behind create_connection and create_server
        self._time = time
        self._offset_s = offset_s
        self._rate = rate
        self._deferred: list[SimHandle] = []  # the callbacks that came due during a pause
        # Kept in creation order, so that killing a process is deterministic.
        self._tasks: weakref.WeakKeyDictionary[asyncio.Task[Any], None] = weakref.WeakKeyDictionary()

    def execute(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> None:
        """Run one callback. Only VirtualTime calls this method."""
        try:
            if context is None:
                callback(*args)
            else:
                context.run(callback, *args)
        except BaseException as error:
            if self.on_error is None:
                raise
            self.on_error(error)
        if self.after is not None:
            self.after()

    # -- process control

    def pause(self) -> None:
        """Pause this loop, as SIGSTOP pauses a process. Does nothing if the loop was killed."""
        if self.state == RUNNING:
            self.state = PAUSED

    def resume(self) -> None:
        """Resume as by SIGCONT: callbacks that came due during the pause run now, in order."""
        if self.state == PAUSED:
            self.state = RUNNING
            for handle in self._deferred:
                self._time.soon(handle)
            self._deferred.clear()

    def block(self, seconds: float) -> None:
        """Simulate a blocking system call in the running callback.

        This loop's clock advances by `seconds`, later sends are delayed accordingly, and its other callbacks wait.
        """
        self.blocked_until = self.now + seconds

    @contextmanager
    def thread(self) -> Iterator[None]:
        """Mark work that a real process does in another thread."""
        self.in_thread = True
        try:
            yield
        finally:
            self.in_thread = False

    def kill(self) -> None:
        """Stop this loop permanently. Only the `finally` clauses of its tasks still run."""
        self.state = DEAD
        outer_loop = events._get_running_loop()
        events._set_running_loop(self)  # so that a task which a `finally` clause creates never starts
        try:
            for task in self._tasks_in_order():
                coroutine = task.get_coro()
                is_calling_kill = getattr(coroutine, "cr_running", False)  # a running coroutine cannot be closed
                if not task.done() and not is_calling_kill:
                    with suppress(Exception):
                        task.get_context().run(_close_coroutine, coroutine)
        finally:
            events._set_running_loop(outer_loop)
            self._deferred.clear()  # last: a deferred callback may hold the only reference to a task

    def _tasks_in_order(self) -> list[asyncio.Task[Any]]:
        """This loop's tasks, in an order that is the same in every run."""
        # aiohttp starts tasks without `create_task`. asyncio numbers those as they are created: Task-9, Task-10.
        others = asyncio.all_tasks(self).difference(self._tasks)
        return [*self._tasks, *sorted(others, key=lambda task: (len(task.get_name()), task.get_name()))]

    def put_off(self, handle: SimHandle) -> None:
        """Defer a callback that came due during a pause. Only VirtualTime calls this method."""
        if self.state == PAUSED:
            self._deferred.append(handle)

    # -- clocks

    @property
    def now(self) -> float:
        """The current virtual time for this loop, including the time that the running callback has spent in `block`."""
        now = self._time.now
        return now if now > self.blocked_until else self.blocked_until

    def time(self) -> float:
        """Return the time of this loop's monotonic clock, in seconds."""
        now = self._time.now  # `self.now` is inlined, because no method is called more often
        return self._offset_s + self._rate * (now if now > self.blocked_until else self.blocked_until)

    def local(self, now: float) -> float:
        """Convert the virtual time `now` to this loop's clock."""
        return self._offset_s + self._rate * now

    # -- asyncio

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        """Schedule `callback` after all callbacks that are ready now."""
        handle = SimHandle(self, callback, args, context, self._time.now)
        self._time._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        """Schedule `callback` in `delay` seconds of this loop's clock."""
        now = self._time.now
        due = now if now > self.blocked_until else self.blocked_until
        if delay > 0.0:
            due += delay / self._rate
        handle = SimHandle(self, callback, args, context, due)
        self._time.at(due, handle)
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        """Schedule `callback` at the time `when` of this loop's clock."""
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future that is attached to this loop."""
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: contextvars.Context | None = None
    ) -> asyncio.Task[T]:
        """Create a task on this loop. If the loop was killed, which can happen during a callback, the task never
        starts.
        """
        task = asyncio.Task(coro, loop=self, name=name or "sim", context=context)
        # The tasks of a killed loop stay pending, which asyncio would log.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._tasks[task] = None
        if self.state == DEAD:
            coro.close()
        return task

    def as_future[T](self, work: Awaitable[T]) -> asyncio.Future[T]:
        """Schedule `work` for a caller outside the simulation, which runs it to its end."""
        return asyncio.ensure_future(work, loop=self)

    def run_until_complete[T](self, future: Awaitable[T], *, timeout_s: float = 3600.0) -> T:
        """Let all loops run until `future` is done. Raises OutOfTime after `timeout_s` seconds of virtual time."""
        task = self.as_future(future)
        self._time.run(task.done, self._time.now + timeout_s)
        return task.result()

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Open a connection on the simulated network."""
        return await self.network.dial(self, protocol_factory, host, port)  # type: ignore[no-any-return]

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int, *, backlog: int = 100
    ) -> Any:
        """Listen on the simulated network. `backlog` is ignored."""
        return self.network.listen(self, protocol_factory, host, port)

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], sock: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Serve a `kvstore.testing.sockets.SimSocket`, which is its own transport."""
        protocol = protocol_factory()
        sock.attach(protocol)
        return sock, protocol

    async def getaddrinfo(self, host: str, port: int, **_wanted: Any) -> Any:  # type: ignore[override]
        """Return `host` unresolved, because host names serve as addresses on the simulated network."""
        return [(0, 0, 0, "", (host, port))]  # family, type, protocol, canonical name, address

    def run_in_executor[T](  # type: ignore[override]
        self, _executor: object, work: Callable[..., T], *arguments: Any
    ) -> asyncio.Future[T]:
        """Run `work` inline: there are no threads."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Pass an unhandled exception to `on_error`."""
        error = context.get("exception")
        if self.state == DEAD or error is None:
            return
        if "future" in context and not isinstance(context["future"], asyncio.Task):
            return  # an unretrieved exception is a failure in a task, but not in a plain future
        if self.on_error is not None:
            self.on_error(error)

    get_debug = staticmethod(bool)  # `bool()` is False, and faster than a Python function; every new future calls it

    def is_running(self) -> bool:
        """Whether a callback of this loop runs right now."""
        return events._get_running_loop() is self

    def is_closed(self) -> bool:
        """Whether this loop was killed."""
        return self.state == DEAD


def _close_coroutine(coroutine: object) -> None:
    """Close a coroutine, innermost first, even if it awaits during its cleanup.

    Each such await makes `close()` raise RuntimeError and leaves the coroutine suspended, so the call is repeated.
    """
    for _ in range(_CLOSE_ATTEMPTS_MAX):
        if type(coroutine).__name__ in _GENERATOR_STEPS:
            try:
                cast(Any, coroutine).throw(asyncio.CancelledError())
            except asyncio.CancelledError, Exception:
                return  # the generator has ended
            continue  # it has awaited during its cleanup

        if not inspect.iscoroutine(coroutine):
            return
        _close_coroutine(coroutine.cr_await)
        with suppress(RuntimeError):
            coroutine.close()
            return


class SimClock:
    """The clocks of one node (kvstore.util.clock.Clock). The wall clock may jump: change `jump_ms`."""

    def __init__(self, loop: SimLoop, *, wall_offset_ms: int = 0) -> None:
        self.jump_ms = 0
        self._loop = loop
        self._wall_ms = EPOCH_MS + wall_offset_ms
        self._began = loop.time()

    def monotonic(self) -> float:
        return self._loop.time()

    def wall_ms(self) -> int:
        return self._wall_ms + self.jump_ms + int((self._loop.time() - self._began) * 1000)

    def wall_us(self) -> int:
        return self.wall_ms() * 1000


# The longest random delay of background disk work.
DISK_THREAD_DELAY_S_MAX: Final = 0.005


def _error_of(loop: SimLoop, work: Callable[[], None]) -> OSError | None:
    """Run `work` as if in another thread, and return the OSError that it raises, if any."""
    loop.in_thread = True  # `loop.thread()` is inlined, because it costs as much as a simulated sync
    try:
        work()
    except OSError as error:
        return error
    finally:
        loop.in_thread = False
    return None


class SimDiskExecutor:
    """Simulated background disk executor (`kvstore.storage.disk.DiskExecutor`). Pending work dies with `loop`.

    `sync_s` returns the current duration of a sync. The thread adds a random delay of up to `delay_s_max`, and the
    time that its work spends in `queue`.
    """

    def __init__(
        self,
        loop: SimLoop,
        rng: random.Random,
        sync_s: Callable[[], float] = float,
        delay_s_max: float = DISK_THREAD_DELAY_S_MAX,
        queue: DiskQueue | None = None,
    ) -> None:
        self._queue = queue or DiskQueue()
        self._delay_s_max = delay_s_max
        self._sync_s = sync_s
        self._loop = loop
        self._rng = rng

        # One job at a time, in two phases. First `_work` waits until `_timer` calls `_run`. If its bytes then need
        # time, `_work` is None until a second timer calls `_complete`. `_done` is set during both phases.
        self._work: Callable[[], None] | None = None
        self._done: Callable[[OSError | None], None] | None = None
        self._failed: OSError | None = None  # the result of work that has run, while its bytes are being written
        self._timer: SimHandle | None = None

    def start(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        assert self._done is None
        self._work = work
        self._done = done
        self._timer = self._loop.call_later(self._rng.uniform(0.0, self._delay_s_max) + self._sync_s(), self._run)

    def start_and_wait(self, work: Callable[[], None], done: Callable[[OSError | None], None], wait_s: float) -> None:
        if self._sync_s() > wait_s:
            self.start(work, done)
            self._loop.block(wait_s)
            return

        deadline = self._loop.now + wait_s
        error, transfer_s = self._measure(work)
        overdue_s = self._loop.now - deadline
        if transfer_s and overdue_s > 0.0:
            self._loop.blocked_until = deadline  # the loop stops waiting, and the transfer goes on
            self._complete_later(overdue_s, done, error)
        else:
            done(error)

    def finish(self) -> None:
        if self._work is not None:
            self._run(blocking=True)
        elif self._timer is not None:
            self._loop.blocked_until = max(self._loop.blocked_until, self._timer.at)
            self._complete()

    def _run(self, *, blocking: bool = False) -> None:
        """Do the pending work: when its timer fires, or earlier if `finish` is `blocking` the loop for it."""
        work = self._work
        done = self._done
        timer = self._timer
        assert work is not None
        assert done is not None
        assert timer is not None
        self._work = None
        self._done = None
        self._timer = None
        timer.cancel()

        blocked_until = self._loop.blocked_until
        is_early = timer.at > self._loop.now
        error, transfer_s = self._measure(work)
        # The work ran in parallel, so undo its blocking of the loop, except for the rest of a sync that is waited for.
        if is_early and self._sync_s():
            self._loop.blocked_until = timer.at
        else:
            self._loop.blocked_until = blocked_until

        if not transfer_s:
            done(error)
        elif blocking:
            self._loop.block(transfer_s)
            done(error)
        else:
            self._complete_later(transfer_s, done, error)

    def _measure(self, work: Callable[[], None]) -> tuple[OSError | None, float]:
        """Run `work`. Returns its error, and the time that its bytes need, which is not known beforehand."""
        before_s = self._queue.waited_s
        error = _error_of(self._loop, work)
        return error, self._queue.waited_s - before_s

    def _complete_later(self, delay_s: float, done: Callable[[OSError | None], None], error: OSError | None) -> None:
        self._done = done
        self._failed = error
        self._timer = self._loop.call_later(delay_s, self._complete)

    def _complete(self) -> None:
        done = self._done
        timer = self._timer
        assert done is not None
        assert timer is not None
        self._done = None
        self._timer = None
        timer.cancel()
        done(self._failed)
