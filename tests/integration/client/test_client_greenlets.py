"""The blocking client in a process that gevent or eventlet has patched."""

import subprocess
import sys

import pytest

from kvstore.testing import InProcessStore
from tests.support.commands import environment

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
PROGRAM = """
import asyncio, os, queue, sys, threading, time
from kvstore.client import Client

def loop_is_visible():  # what Django asks before each query
    return asyncio._get_running_loop() is not None

seen = set()
def observe():
    while True:
        seen.add(loop_is_visible())
        time.sleep(0.0002)
threading.Thread(target=observe, daemon=True).start()

by_name = sys.argv[1].replace("127.0.0.1", "localhost")  # its lookup switches greenlets inside a task
with Client(sys.argv[1], timeout_s=60) as first, Client(by_name, timeout_s=60) as second:
    changes = queue.Queue()
    mirror = second.mirror("config/")
    mirror.on_change(lambda names: changes.put((names, loop_is_visible(), second.get_text("config/a"))))
    first.put("config/a", "1")
    assert changes.get(timeout=60) == ({"a"}, False, "1")

    def count(client):
        with client.lock("l", ttl=600):
            client.put("n", str(int(client.get_text("n", "0")) + 1))
    workers = [threading.Thread(target=count, args=(each,)) for each in (first, second) * 3]
    [each.start() for each in workers]
    [each.join() for each in workers]

    with first.watch("forked") as watch:
        if not (child := os.fork()):
            first.put("forked", "yes")
            first.get("forked")
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print(next(watch).value, first.get_text("n"), [key for key, _ in second.scan("config/")], seen)
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_two_clients_work_under_greenlets_and_hide_their_event_loops(kv_store: InProcessStore, library: str) -> None:
    command = [sys.executable, "-W", "ignore", "-c", PATCHES[library] + PROGRAM, kv_store.endpoint]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (0, "b'yes' 6 [b'config/a'] {False}\n"), done.stderr
