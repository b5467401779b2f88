"""Programs with a blocking client that are signalled, exit or fork, as real processes."""

import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from kvstore.client import Client
from tests.support.servers.http_server import ThreadedHttpServer

LONG_S = 120
IMPORTS = "import atexit, os, signal, sys, threading, time\nfrom kvstore.client import Client\n"
CLIENT = f"kv = Client(sys.argv[1], timeout_s={LONG_S})\n"


@pytest.fixture
def kv():
    node = ThreadedHttpServer()
    with Client(node.endpoint, timeout_s=LONG_S) as client:
        yield client
    node.thread.close(node.server.close())


@contextmanager
def running(kv, program):
    endpoint = kv.endpoints[0].replace("127.0.0.1", "localhost")  # so that it has a name to resolve
    command = [sys.executable, "-uc", IMPORTS + program, endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(kv, program):
    with running(kv, program) as process:
        return process.communicate(timeout=LONG_S)[0]


STANDBY = """
candidate = kv.elect("job", ttl=3600)
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: (candidate.resign(), kv.close()))
with kv:
    candidate.campaign()
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_signalled_standby_leaves_the_queue(kv, number):
    with (
        kv.elect("job", ttl=3600) as leader,
        kv.watch(prefix="job/") as queue,
        running(kv, CLIENT + STANDBY) as standby,
    ):
        next(queue)
        standby.send_signal(number)
        assert "was not closed" not in standby.communicate(timeout=LONG_S)[0]
        assert [key for key, _ in kv.scan("job/")] == [leader.key]


LEADER = """
with kv, kv.elect("job", ttl=3600) as leader:
    signal.signal(signal.SIGTERM, lambda *_: (leader.resign(), kv.close()))
    while leader.held:
        print("leading")
        signal.raise_signal(signal.SIGTERM)
print("lost:", leader.lost)
leader.check()
"""


def test_leader_that_has_resigned_stops_working(kv):
    lines = output_of(kv, CLIENT + LEADER).splitlines()
    assert lines[:2] == ["leading", "lost: False"]
    assert lines[-1].endswith("LeaseLost: leadership 'job' is not held")


GENERATOR = """
def rows():
    with Client(sys.argv[1]) as kv, kv.lock("export"):
        yield 1

unfinished = rows()
for row in unfinished:
    raise ValueError("bad row")
"""


def test_script_that_fails_with_a_lock_in_a_generator_exits(kv):
    output = output_of(kv, GENERATOR)
    assert "ValueError: bad row" in output
    assert "Exception ignored" not in output


@pytest.mark.parametrize(
    "later",
    ["atexit.register(work)", "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()"],
    ids=["atexit", "thread"],
)
def test_calls_work_after_the_main_thread_has_ended(kv, later):
    assert output_of(kv, f"work = lambda: (kv.put('last', 'word'), kv.close())\n{later}\n{CLIENT}") == ""
    assert kv.get_text("last") == "word"


FORK = """
changed = threading.Event()
kv.mirror("config/").on_change(lambda names: (print(os.getpid() != parent and names or "", end=""), changed.set()))
parent = os.getpid()
if os.fork() == 0:
    kv.put("config/color", "blue")
    changed.wait(60)
    os._exit(0)
os.wait()
kv.close()
"""


def test_callbacks_of_a_mirror_run_in_a_forked_child_that_never_reads_it(kv):
    assert "{'color'}" in output_of(kv, CLIENT + FORK)
