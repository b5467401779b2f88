"""The blocking client over real sockets: parity with AsyncClient, threads, deadlines, interrupts and closing."""

import asyncio
import inspect
import os
import re
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import get_type_hints
from unittest.mock import patch

import pytest

from kvstore.client import (
    AsyncClient,
    AsyncElection,
    AsyncLease,
    AsyncLock,
    AsyncWatch,
    Client,
    Election,
    Lease,
    Lock,
    Watch,
    txn,
)
from kvstore.errors import CannotConnect, ConnectionLost, DeadlineExceeded, NotFound, PreconditionFailed
from kvstore.model.results import Record
from tests.support.servers.http_server import ThreadedHttpServer
from tests.support.steady import wait_for


@pytest.fixture
def silent_endpoint() -> Iterator[str]:
    """A server that accepts connections and never responds."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def client_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "kvstore-client"]


def signature_of(method: object) -> tuple[object, ...]:
    signature = inspect.signature(method)  # type: ignore[arg-type]
    returned = str(signature.return_annotation).replace("collections.abc.", "")
    # Each long-lived async object has a blocking counterpart: AsyncWatch and Watch, for example.
    returned = re.sub(r"kvstore\.client\.\w+\.", "", returned).replace("Async", "")
    returned = returned.replace("<class 'Follower'>", "Iterator[Event]")  # a blocking one needs no class of its own
    return tuple(map(str, signature.parameters.values())), returned


def public_members(cls: type) -> dict[str, object]:
    """The public members of a class, including inherited ones."""
    return {name: inspect.getattr_static(cls, name) for name in dir(cls) if not name.startswith("_")}


def test_client_has_every_async_client_method_with_the_same_types() -> None:
    methods = {
        name: method for name, method in public_members(AsyncClient).items() if callable(method) and name != "close"
    }
    assert len(methods) >= 24
    assert {name: signature_of(getattr(Client, name)) for name in methods} == {
        name: signature_of(method) for name, method in methods.items()
    }

    properties = {name for name, each in public_members(AsyncClient).items() if isinstance(each, property)}
    assert properties == {name for name, each in public_members(Client).items() if isinstance(each, property)}

    known = set(inspect.signature(AsyncClient.__init__).parameters)
    assert known - set(inspect.signature(Client.__init__).parameters) == {"pacing"}


def test_methods_are_documented_and_synchronous() -> None:
    for name, method in public_members(Client).items():
        if callable(method):
            assert inspect.getdoc(method), name
            assert "See Async" not in inspect.getdoc(method), name
            assert not inspect.iscoroutinefunction(inspect.unwrap(method)), name
    assert inspect.getdoc(Client.put) == inspect.getdoc(AsyncClient.put)
    assert get_type_hints(Client.scan)["return"] == Iterator[tuple[bytes, Record]]


def test_watch_lease_lock_and_election_match_their_async_versions() -> None:
    for async_type, blocking_type in (
        (AsyncWatch, Watch),
        (AsyncLease, Lease),
        (AsyncLock, Lock),
        (AsyncElection, Election),
    ):
        methods = {name: method for name, method in public_members(async_type).items() if callable(method)}
        assert {name: signature_of(getattr(blocking_type, name)) for name in methods} == {
            name: signature_of(method) for name, method in methods.items()
        }
        properties = {name for name, each in public_members(async_type).items() if isinstance(each, property)}
        assert properties <= public_members(blocking_type).keys()


def test_reads_writes_and_errors_match_the_async_client(http_server: ThreadedHttpServer, monkeypatch) -> None:
    # Closing gives up on the session after a short time, which a stall can use up.
    monkeypatch.setattr("kvstore.limits.SESSION_CLOSE_S_MAX", 60)
    monkeypatch.setattr("kvstore.limits.CLIENT_CLOSE_S_MAX", 60)

    with Client([http_server.endpoint]) as client:
        first = client.put(b"k", b"1", if_absent=True)
        with pytest.raises(PreconditionFailed) as raised:
            client.put(b"k", b"2", if_absent=True)
        assert raised.value.outcome == "not_applied"

        record = client.get(b"k")
        assert record is not None
        assert (record.value, record.mod_revision) == (b"1", first.revision)
        assert client.get_value(b"absent") is None

        assert client.delete(b"k").revision == 2
        with pytest.raises(NotFound):
            client.delete(b"k")

        assert client.cluster().leader == "n1"
        pending = client.put(b"one", b"v", level="one")

        def state_after_a_short_wait() -> str | None:
            # On a busy machine, not even the connection or the first response may come in time.
            with suppress(CannotConnect, DeadlineExceeded):
                return client.wait_receipt(pending.receipt or "", timeout_s=0.05).state
            return None

        assert wait_for(state_after_a_short_wait) == "pending"
    assert len(http_server.store.machine.sessions) == 0


@pytest.mark.parametrize("method", ["scan", "list_keys", "dump", "follow", "watch"])
def test_iteration_does_not_cross_threads_for_each_item(kv_store, method: str) -> None:
    with kv_store.client() as client:
        client.txn(then=[txn.Put(f"k{number}", "v") for number in range(20)])
        for _ in range(20):
            client.publish("stream", {"a": "b"})
        options = {"follow": {"stream": "stream", "after": "0"}, "watch": {"prefix": "k", "start": 1}}
        items = getattr(client, method)(**options.get(method, {"prefix": "k"}))

        with patch.object(client._thread, "run", wraps=client._thread.run) as crossings:
            assert len({repr(next(items)) for _ in range(20)}) == 20
        assert crossings.call_count == 1


def test_ranges_are_paginated(http_server: ThreadedHttpServer) -> None:
    with Client([http_server.endpoint]) as client:
        keys = [b"k%04d" % number for number in range(2_500)]
        for key in keys[:25]:
            client.put(key, b"v")
        assert [key for key, _ in client.scan(prefix=b"k")] == keys[:25]
        assert [len(page.records) for page in client.pages(prefix=b"k", limit=7)] == [7]

        left_early = client.scan(prefix=b"k")
        assert next(left_early)[0] == keys[0]
    with pytest.raises(RuntimeError, match="closed"):
        next(left_early)


def test_threads_share_one_client(http_server: ThreadedHttpServer) -> None:
    before = len(client_threads())
    with Client([http_server.endpoint]) as client:

        def count(key: bytes) -> None:
            revision = client.put(key, b"0", if_absent=True).revision
            for number in range(20):
                revision = client.put(key, b"%d" % number, if_revision=revision).revision

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(count, [b"counter/%d" % number for number in range(8)]))
        assert len(client_threads()) == before + 1
    assert http_server.store.revision == 8 * 21


def test_deadline_holds_when_no_node_responds(silent_endpoint: str) -> None:
    def both_calls_time_out() -> bool:
        with (
            suppress(CannotConnect),  # on a busy machine, the deadline may pass before there is a connection
            Client([silent_endpoint], timeout_s=0.3, sessions=False) as client,
        ):
            started = time.monotonic()
            with pytest.raises(DeadlineExceeded) as raised:
                client.put(b"k", b"v")
            assert raised.value.outcome == "unknown"
            with pytest.raises(DeadlineExceeded):
                client.get(b"k", timeout_s=0.2)
            assert time.monotonic() - started < 3
            return True
        return False

    wait_for(both_calls_time_out)


def test_call_fails_when_no_endpoint_listens() -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with Client([f"http://127.0.0.1:{port}"]) as client, pytest.raises(CannotConnect):
        client.get(b"k")


@pytest.mark.skipif(os.name != "posix", reason="sends itself a signal")
def test_interrupt_is_not_delayed_by_a_silent_node() -> None:
    def interrupt_the_call(listener: socket.socket) -> None:
        """Waits for the call's connection first, because an earlier signal would interrupt pytest itself."""
        poll = select.poll()
        poll.register(listener, select.POLLIN)
        if poll.poll(60_000):
            os.kill(os.getpid(), signal.SIGINT)

    before = client_threads()
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Client([f"http://127.0.0.1:{silent.getsockname()[1]}"], timeout_s=60) as client,
    ):
        threading.Thread(target=interrupt_the_call, args=(silent,)).start()
        started = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            client.get(b"k")
        assert time.monotonic() - started < 10
    assert client_threads() == before


def test_close_ends_calls_waiting_in_other_threads(silent_endpoint: str) -> None:
    client = Client([silent_endpoint], timeout_s=60, sessions=False)
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(client.put, b"k", b"v"), pool.submit(client.get, b"k")]
        while len(client._thread._open) < 2:
            time.sleep(0.01)

        client.close()
        for each in waiting:
            with pytest.raises(ConnectionLost):
                each.result(10)

    client.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.get(b"k")


def test_garbage_collected_client_stops_its_thread(http_server: ThreadedHttpServer) -> None:
    before = set(client_threads())
    client = Client([http_server.endpoint])
    (thread,) = set(client_threads()) - before
    del client
    thread.join(10)
    assert not thread.is_alive()


def test_client_does_not_need_the_callers_event_loop(http_server: ThreadedHttpServer) -> None:
    async def use_blocking_client() -> bytes | None:
        with Client([http_server.endpoint]) as client:
            client.put(b"k", b"v")
            return client.get_value(b"k")

    assert asyncio.run(use_blocking_client()) == b"v"
