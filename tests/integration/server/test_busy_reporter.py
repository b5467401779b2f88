"""The busy reporter as a real child process, and the transport's handling of its connection."""

import asyncio
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from kvstore import limits
from kvstore.runtime import busy_reporter
from kvstore.runtime.busy_reporter import BusyReporter
from kvstore.runtime.busy_reporter_child import LongTurnDetector, ThreadState, read_main_thread
from kvstore.runtime.loop_lag import LoopLag
from kvstore.telemetry.metrics import Metrics
from kvstore.transport import framing
from kvstore.transport.messages import Busy, TimeoutNow
from tests.support.steady import PATIENCE_S, eventually, wait_for
from tests.support.store.peers import Node, RawPeer, pair, started

REPORT = Busy(term=7, is_leader=True)


@asynccontextmanager
async def connected_pair(**settings):
    a = Node("a")
    b = Node("b", **settings)
    async with started(a, b):
        await pair(a, b)
        yield a, b


@contextmanager
def start_reporter(node):
    reporter = BusyReporter(SimpleNamespace(own=REPORT), node.transport, None, election_s_min=0.3)
    reporter.start()
    lag = LoopLag(asyncio.get_running_loop(), Metrics(), reporter.tick_interval_s, reporter.tick)
    lag.start()
    with closing(reporter), closing(lag):
        yield reporter


async def test_report_arrives_while_the_event_loop_computes_also_from_a_second_child(monkeypatch):
    monkeypatch.setattr("kvstore.runtime.busy_reporter.BUSY_REPORTER_RESTART_S", 0.0)
    async with connected_pair() as (a, b):
        with start_reporter(a) as reporter:
            for failures in (1, 2):
                await eventually(lambda: reporter.connections() == {"b": True})
                incoming = b.transport._registry.incoming["a"]._reporter.transport.get_extra_info("socket")
                b.events.seen.clear()

                # Spin without yielding to the event loop, until the child's report is in the socket.
                poll = select.poll()
                deadline = time.monotonic() + PATIENCE_S
                poll.register(incoming, select.POLLIN)
                while not poll.poll(0):
                    assert time.monotonic() < deadline
                await b.events.until("message", "a", REPORT)

                reporter._child.kill()
                await eventually(lambda failures=failures: reporter.failures_total == failures)
                assert b.events.count("lost") == 0


@pytest.mark.usefixtures("no_child_stalls")
@pytest.mark.long
async def test_frozen_child_is_replaced():
    async with connected_pair() as (a, _):
        with start_reporter(a) as reporter:
            await eventually(lambda: reporter.connections().get("b"))
            reporter._child.send_signal(signal.SIGSTOP)
            await eventually(lambda: reporter.failures_total and reporter.connections().get("b"))


async def test_node_runs_without_a_reporter_on_a_platform_without_proc(monkeypatch):
    monkeypatch.setattr(busy_reporter, "read_main_thread", lambda _pid: None)
    async with connected_pair() as (a, _):
        with start_reporter(a) as reporter:
            assert (reporter._child, reporter.is_supported) == (None, False)


async def test_child_that_cannot_start_is_counted(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    async with connected_pair() as (a, _):
        with start_reporter(a) as reporter:
            assert (reporter.failures_total, reporter.connections()) == (1, {"b": False})


@pytest.mark.parametrize(
    "wrong",
    [
        pytest.param({"cluster_id": "other"}, id="cluster"),
        pytest.param({"name": "c"}, id="name"),
        pytest.param({"start": 1}, id="start"),
    ],
)
async def test_reporter_of_another_process_is_refused(wrong):
    async with connected_pair() as (a, b):
        raw = await RawPeer.dial(b.address)
        hello = msgspec.structs.replace(a.transport.reporter_hello, **wrong)
        raw.writer.write(framing.encode_greeting(hello) + framing.encode_message(REPORT))
        assert (await raw.read_rest(), b.events.messages()) == (b"", [])
        await raw.close()


@pytest.mark.parametrize("cause", ["its node ends", "another message"])
async def test_connection_of_a_reporter_is_closed(cause):
    async with connected_pair() as (a, b), asyncio.timeout(PATIENCE_S):
        raw = await RawPeer.dial(b.address)
        hello = a.transport.reporter_hello
        raw.writer.write(framing.encode_greeting(hello))
        assert await raw.read_greeting() == hello

        if cause == "its node ends":
            await a.transport.close()
        else:
            raw.writer.write(framing.encode_message(TimeoutNow(term=7)))

        assert (await raw.read_rest(), b.events.messages()) == (b"", [])
        await raw.close()


@pytest.mark.usefixtures("no_child_stalls")
def test_computing_process_is_busy_until_it_ticks_freezes_or_ends():
    with subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]) as process:
        try:
            detector = LongTurnDetector(lambda: read_main_thread(process.pid))
            wait_for(lambda: detector.is_busy(has_ticked=False))
            assert not detector.is_busy(has_ticked=True)

            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert not detector.is_busy(has_ticked=False)
        finally:
            process.kill()
    assert not detector.is_busy(has_ticked=False)


def test_sleeping_thread_is_busy_only_while_its_cpu_time_grows():
    detector = LongTurnDetector((ThreadState(is_runnable=False, cpu_time=cpu_time) for cpu_time in (5, 6, 6)).__next__)
    assert [detector.is_busy(has_ticked=False) for _ in range(3)] == [False, True, False]


def test_child_needs_no_library_for_tls():
    root = Path(limits.__file__).parents[1]
    subprocess.run([sys.executable, "-S", "-c", "import kvstore.tls.certificates"], cwd=root, check=True)
