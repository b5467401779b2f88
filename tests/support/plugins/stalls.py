"""`pytest --stalls` delays things at random, as a busy machine does, which exposes races in tests.

- loop: an event loop stalls, so timers fire between any two steps of an exchange.
- thread: a thread, or a job of an executor, runs late. Or the code that started it continues late.
- sync: a sync of a file is slow.
- child: a child process starts late. Or its parent continues late.
- socket: the data of one socket arrives after that of others.
- poll: `eventually` looks so rarely that it misses a passing state, or so often that it sees every one.

Delays cost no CPU. They depend on a seed and the test's id, and the report of a failure names the seed. Threads and
sockets are real, so `--stalls-seed` repeats a failure often, but not always.
"""

import _thread
import asyncio
import os
import random
import signal
import socket
import subprocess
import threading
from asyncio.selector_events import _SelectorSocketTransport
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from os import kill
from time import sleep  # tests replace attributes of `os` and `time`

import pytest

from tests.support import steady
from tests.support.fork_server import ForkServer
from tests.support.plugins.stall_proof_loop import StallProofUvloop

DELAY_S_MAX = 0.1
LONG_STALL_S = 0.6  # longer than a short timeout
BUDGET_S = 0.5  # for each test and kind
HELD_BYTES = 16_384


class Delays:
    """The delays of one kind in one test.

    Frequent delays use up the budget early in a test; rare ones are spread over all of it.
    """

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.total_s = 0.0
        self._chance = self.random.choice((0.0, 0.03, 0.15, 0.5))

    def draw_s(self) -> float:
        """The next delay, which is often 0."""
        if self.total_s >= BUDGET_S or self.random.random() >= self._chance:
            return 0.0

        seconds = DELAY_S_MAX * self.random.random() ** 3  # half are below an eighth of the longest
        self.total_s += seconds
        return seconds

    def pause(self) -> None:
        if seconds := self.draw_s():
            sleep(seconds)


def wrap(patch: pytest.MonkeyPatch, owner: object, name: str, wrapper) -> None:
    """Replace a function or method by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


def delay_loops(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    def step(original, loop):
        if seconds := delays.draw_s():
            sleep(LONG_STALL_S if delays.random.random() < 0.02 else seconds)
        original(loop)

    wrap(patch, asyncio.SelectorEventLoop, "_run_once", step)
    wrap(patch, StallProofUvloop, "tick", step)


def delay_threads(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    def run_late(work, /, *arguments, **options):
        delays.pause()
        try:
            return work(*arguments, **options)
        finally:
            delays.pause()

    def submit(original, executor, /, *arguments, **options):
        return original(executor, run_late, *arguments, **options)

    wrap(patch, threading.Thread, "start", run_late)
    wrap(patch, threading.Thread, "run", run_late)
    wrap(patch, ThreadPoolExecutor, "submit", submit)


def delay_syncs(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    def sync(original, descriptor):
        delays.pause()
        original(descriptor)

    for name in ("fsync", "fdatasync"):
        if hasattr(os, name):
            wrap(patch, os, name, sync)


def stop_child(pid: int, seconds: float) -> None:
    def resume():
        sleep(seconds)
        with suppress(OSError):
            kill(pid, signal.SIGCONT)

    with suppress(OSError):
        kill(pid, signal.SIGSTOP)
        _thread.start_new_thread(resume, ())  # tests that count threads do not see this one


def delay_children(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    def hold(pid):
        if seconds := delays.draw_s():
            stop_child(pid, seconds)
        else:
            delays.pause()

    def execute(original, process, *arguments):
        original(process, *arguments)
        hold(process.pid)

    def fork(original, *arguments):
        process = original(*arguments)
        hold(process.pid)
        return process

    wrap(patch, subprocess.Popen, "_execute_child", execute)
    wrap(patch, ForkServer, "start", fork)


@pytest.fixture
def no_child_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep `--stalls` from pausing this test's child processes. Use it if the test checks whether one is paused."""
    monkeypatch.setitem(globals(), "stop_child", lambda *_: None)


def delay_asyncio_sockets(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    def resume(transport):
        if transport.is_reading():
            transport._add_reader(transport._sock_fd, transport._read_ready)

    def read(original, transport):
        was_held = vars(transport).pop("_was_held", False)
        if not was_held and (seconds := delays.draw_s()):
            transport._was_held = True
            transport._loop._remove_reader(transport._sock_fd)
            transport._loop.call_later(seconds, resume, transport)
        else:
            original(transport)

    wrap(patch, _SelectorSocketTransport, "_read_ready", read)


def delay_uvloop_sockets(patch: pytest.MonkeyPatch, delays: Delays) -> None:
    """uvloop's transports cannot be patched. But the kernel does not report fewer than SO_RCVLOWAT bytes."""

    def set_low_water(transport, size):
        if not transport.is_closing():
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)

    async def connect(original, loop, *arguments, **options):
        transport, protocol = await original(loop, *arguments, **options)
        if not options.get("ssl") and (seconds := delays.draw_s()):
            set_low_water(transport, HELD_BYTES)
            loop.call_later(seconds, set_low_water, transport, 1)
        return transport, protocol

    wrap(patch, StallProofUvloop, "create_connection", connect)
    wrap(patch, StallProofUvloop, "connect_accepted_socket", connect)


KINDS = {
    "loop": delay_loops,
    "thread": delay_threads,
    "sync": delay_syncs,
    "child": delay_children,
    "asyncio socket": delay_asyncio_sockets,
    "uvloop socket": delay_uvloop_sockets,
}


class Stalls:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._delays: dict[str, Delays] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item):
        seed = f"{self._seed} {item.nodeid}"
        self._delays = {kind: Delays(f"{seed} {kind}") for kind in KINDS}
        first_poll_s = random.Random(seed).choice((1e-6, steady._FIRST_POLL_S, 2 * DELAY_S_MAX))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(steady, "_FIRST_POLL_S", first_poll_s)
            patch.setattr(steady, "_POLL_S", max(first_poll_s, steady._POLL_S))
            for kind, install in KINDS.items():
                install(patch, self._delays[kind])
            return (yield)

    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo) -> None:
        if call.excinfo:
            totals = [f"{kind} {delays.total_s:.3f} s" for kind, delays in self._delays.items() if delays.total_s]
            details = ", ".join([f"poll {steady._FIRST_POLL_S} s", *totals])
            item.add_report_section(call.when, "stalls", f"--stalls-seed={self._seed}: {details}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", action="store_true", help="add random delays, to expose races in tests")
    parser.addoption("--stalls-seed", type=int, metavar="SEED", help="the same, with the delays of this seed")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.stalls_seed is not None:
        config.pluginmanager.register(Stalls(config.option.stalls_seed))
    elif config.option.stalls:
        config.pluginmanager.register(Stalls(random.SystemRandom().randrange(1_000_000)))
