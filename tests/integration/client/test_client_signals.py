"""The blocking client in a signal handler, which may interrupt another call at any point.

A trace function stands in for the handler: it too runs in the interrupted thread, and can be placed at every line.
"""

import itertools
import signal
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

import pytest

from kvstore.client import ConnectionLost
from tests.support.steady import PATIENCE_S


def interrupt(call, handler, at_line=None):
    """Runs `handler` before each line that `call` executes, or before one of them. Returns the number of lines."""
    lines = itertools.count()
    result = Future()

    def trace(frame, event, argument):
        if event == "line" and at_line in (next(lines), None):
            handler()
        return trace

    def run():
        sys.settrace(trace)
        try:
            call()
            sys.settrace(None)
            result.set_result(next(lines))
        except BaseException as error:
            sys.settrace(None)
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()  # so that a deadlock fails only this test
    return result.result(PATIENCE_S)


@pytest.fixture
def client(kv_store):
    return kv_store.client(timeout_s=PATIENCE_S)


def test_handler_can_write_at_every_line_of_a_call(client):
    lines = interrupt(partial(client.put, "k", "call"), partial(client.put, "k", "handler"))
    assert client.get("k").version == lines + 1 > 10


def test_handler_can_change_a_mirror_at_every_line_of_a_wait_for_its_callbacks(client):
    mirror = client.mirror("m/")
    changes = []
    mirror.on_change(changes.append)
    interrupt(mirror.wait_until_current, partial(client.put, "m/k", "v"))
    assert {"k"} in changes


def test_handler_can_close_the_client_at_every_line_of_a_call(kv_store):
    def get(client):
        with suppress(RuntimeError, ConnectionLost):
            client.get("k")

    for line in itertools.count():
        client = kv_store.client(timeout_s=PATIENCE_S)
        if interrupt(partial(get, client), client.close, line) <= line:
            break
        with pytest.raises(RuntimeError, match="the client is closed"):
            client.get("k")
    assert line > 10


def test_leader_resigns_and_exits_on_sigterm(kv_store, client):
    election = client.elect("scheduler", "me", ttl=600)

    def on_sigterm(number, frame):
        election.resign()
        client.close()
        sys.exit(0)

    former = signal.signal(signal.SIGTERM, on_sigterm)
    try:
        with pytest.raises(SystemExit), election:
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, former)

    assert kv_store.client(timeout_s=PATIENCE_S).elect("scheduler").leader() is None
