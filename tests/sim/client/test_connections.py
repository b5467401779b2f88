"""The client's connections, on virtual time: reuse, flow control, timeouts, probes and closing."""

import asyncio
import errno
import ssl
import weakref
from socket import gaierror

import pytest

from kvstore import limits
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Broken, NotSent, Request, TimedOut
from tests.support.client.scripted_network import ScriptedNetwork, response
from tests.support.virtual_time import now, on_virtual_time, settle, started

GET = Request("GET", "/a", "", {}, None, write=False)
STREAM_HEAD = b"HTTP/1.1 200 OK\r\n\r\n"
PROBE_S = limits.CLIENT_PROBE_S_MIN


class Pool(ScriptedNetwork):
    """A transport on a scripted network. `send` and `open` return the task of a request."""

    async def __aenter__(self):
        self.transport = HttpTransport()
        return self

    async def __aexit__(self, *_):
        await self.transport.close()

    async def send(self, endpoint="http://a", total_s=60, idle_s=60, **fields):
        return await started(self.transport.send(endpoint, GET._replace(**fields), total_s=total_s, idle_s=idle_s))

    async def open(self, **fields):
        return await started(self.transport.open("http://a", GET._replace(**fields), begin_s=5, idle_s=7))

    async def exchange(self, *headers, **options):
        """Complete a request on the newest connection."""
        request = await self.send(**options)
        await self.sockets[-1].deliver(response(b"ok", *headers))
        return request.result()

    async def stream(self, head=STREAM_HEAD):
        opening = await self.open()
        await self.sockets[-1].deliver(head)
        return opening.result()


async def assert_fails(request, error_class, message, *, after_s=0):
    expected = now() + after_s
    with pytest.raises(error_class, match=message):
        await request
    assert now() == pytest.approx(expected, abs=0.001)


@pytest.mark.parametrize(("method", "size"), [("POST", 0), ("PUT", 1), ("PUT", limits.CLIENT_JOINED_BYTES_MAX + 1)])
@on_virtual_time
async def test_body_is_sent_with_its_length(method, size):
    async with Pool() as pool:
        body = b"x" * size
        await pool.exchange(method=method, body=body or None)
        assert pool.sockets[0].sent.endswith(b"Content-Length: %d\r\n\r\n%s" % (size, body))


@on_virtual_time
async def test_endpoint_is_a_host_with_an_optional_port():
    async with Pool() as pool:
        await pool.exchange(endpoint="http://a")
        await pool.exchange(endpoint="http://[::1]:7")
        assert [socket.address for socket in pool.sockets] == [("a", 80), ("::1", 7)]
        await assert_fails(await pool.send("ftp://a"), NotSent, "not an address")


@on_virtual_time
async def test_repeated_headers_are_joined_and_those_of_other_responses_are_ignored():
    async with Pool() as pool:
        await pool.exchange("Earlier: 1")
        request = await pool.send()

        await pool.sockets[0].deliver(response(b"ok", "Via: a", "via: b") + response(b"no", "Later: 1", status=500))

        assert await request == (200, {"content-length": "2", "via": "a, b"}, b"ok")
        assert pool.sockets[0].closed


@pytest.mark.parametrize("data", [b"\r\n", response(status=408)], ids=["blank line", "response"])
@on_virtual_time
async def test_idle_connection_that_receives_data_is_closed(data):
    async with Pool() as pool:
        await pool.exchange()
        await pool.sockets[0].deliver(data)
        assert pool.sockets[0].closed
        assert (await pool.exchange()).status == 200


@pytest.mark.parametrize(("prefer", "taken"), [("n1", 0), ("n2", 1), ("n3", 1), ("", 1)])
@on_virtual_time
async def test_request_takes_the_idle_connection_to_its_preferred_node_or_else_the_newest(prefer, taken):
    async with Pool() as pool:
        requests = [await pool.send(), await pool.send()]
        for socket, node in zip(pool.sockets, ("n1", "n2"), strict=True):
            await socket.deliver(response(b"ok", f"KV-Node: {node};process=a"))
        await asyncio.gather(*requests)

        request = await pool.send(prefer=prefer)
        await pool.sockets[taken].deliver(response(b"ok"))

        assert (await request).body == b"ok"


@on_virtual_time
async def test_connection_is_reused_until_it_has_been_idle_for_too_long():
    async with Pool() as pool:
        for margin_s, closed in [(0, [False]), (-1, [False]), (-1, [False]), (1, [True, False])]:
            await asyncio.sleep(limits.CLIENT_KEEP_ALIVE_S_MAX + margin_s)
            await pool.exchange()
            assert [socket.closed for socket in pool.sockets] == closed


@on_virtual_time
async def test_size_limit_applies_to_each_response_separately(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_ANSWER_BYTES_MAX", len(b"ok"))
    async with Pool() as pool:
        assert [(await pool.exchange()).body for _ in range(2)] == [b"ok", b"ok"]


@on_virtual_time
async def test_stream_stops_reading_while_its_buffer_is_full(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_STREAM_BYTES_MAX", 4)
    async with Pool() as pool:
        stream = await pool.stream()
        (socket,) = pool.sockets

        for _ in range(2):
            await socket.deliver(b"abc")
            assert not socket.paused
            await socket.deliver(b"d")
            assert socket.paused
            assert (await stream.read(), socket.paused) == (b"abcd", False)

        await assert_fails(stream.read(), TimedOut, "no response", after_s=7)


@pytest.mark.parametrize(
    ("head", "error", "message"),
    [
        (STREAM_HEAD, OSError(errno.ECONNRESET, "-"), "connection reset"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", None, "in the middle of the response"),
    ],
    ids=["reset", "no last chunk"],
)
@on_virtual_time
async def test_stream_that_was_cut_between_two_reads_is_not_taken_for_complete(head, error, message):
    async with Pool() as pool:
        stream = await pool.stream(head)
        await pool.sockets[0].disconnect(error)
        await assert_fails(stream.read(), Broken, message)


def tls_error(reason):
    error = ssl.SSLError(1, reason)
    error.reason = reason
    return error


@pytest.mark.parametrize(
    ("error", "message"),
    [
        pytest.param(OSError(errno.ECONNREFUSED, "-"), "^connection refused$", id="refused"),
        pytest.param(gaierror(-2, "Name not known"), "^name not known$", id="unknown name"),
        pytest.param(OSError("several failures"), "^several failures$", id="no errno"),
        pytest.param(ConnectionResetError(), "^ConnectionResetError$", id="no message"),
        pytest.param(tls_error("WRONG_VERSION_NUMBER"), "is this a port for http://", id="not TLS"),
    ],
)
@on_virtual_time
async def test_failure_to_connect_is_explained(error, message):
    async with Pool() as pool:
        pool.error = error
        await assert_fails(await pool.send(), NotSent, message)


@pytest.mark.parametrize(
    ("alert", "error_class", "message"),
    [
        ("TLSV1_ALERT_UNKNOWN_CA", NotSent, "--cert and --key"),
        ("SSLV3_ALERT_CERTIFICATE_EXPIRED", NotSent, "renew it"),
        ("RECORD_OVERFLOW", Broken, None),
    ],
)
@on_virtual_time
async def test_only_a_rejected_certificate_proves_that_the_request_was_not_read(alert, error_class, message):
    async with Pool() as pool:
        request = await pool.send()
        await pool.sockets[0].disconnect(tls_error(alert))
        await assert_fails(request, error_class, message)


@pytest.mark.parametrize("urgent", [False, True])
@pytest.mark.parametrize(("total_s", "expected_s"), [(0.5, 0.5), (60, limits.CONNECT_S_MAX)])
@on_virtual_time
async def test_connecting_ends_at_its_own_limit_or_the_deadline(urgent, total_s, expected_s):
    async with Pool() as pool:
        await asyncio.sleep(100)
        pool.connect_s = 100
        request = await pool.send(total_s=total_s, urgent=urgent)
        await assert_fails(request, NotSent, "no connection in time", after_s=expected_s)


@pytest.mark.parametrize("earlier_timeout_s", [1, 60])
@pytest.mark.parametrize(("total_s", "left_s"), [(60, 3), (4, 2)])
@on_virtual_time
async def test_data_extends_the_idle_timeout_but_not_the_deadline(earlier_timeout_s, total_s, left_s):
    async with Pool() as pool:
        await pool.exchange(total_s=earlier_timeout_s)
        request = await pool.send(total_s=total_s, idle_s=3)

        await asyncio.sleep(2)
        await pool.sockets[0].deliver(STREAM_HEAD)

        await assert_fails(request, TimedOut, "no response in time", after_s=left_s)
        assert pool.sockets[0].closed


@on_virtual_time
async def test_requests_wait_for_a_free_connection_but_polls_and_keepalives_have_their_own(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_CONNECTIONS_MAX", 1)
    async with Pool() as pool:
        await pool.send()
        await assert_fails(await pool.send(total_s=2), NotSent, "no connection was free", after_s=2)

        await pool.exchange(urgent=True)
        await pool.exchange(waits_s=10)

        waiting = await pool.send()
        await pool.sockets[0].deliver(response(b"first"))
        await pool.sockets[0].deliver(response(b"second"))
        assert (await waiting).body == b"second"


@on_virtual_time
async def test_stream_frees_its_connection_once_when_it_fails_or_is_closed(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_STREAMS_MAX", 1)
    async with Pool() as pool:
        await assert_fails(await pool.open(), TimedOut, "no response", after_s=5)

        stream = await pool.stream()
        stream.close()
        stream.close()

        await pool.stream()
        assert [socket.closed for socket in pool.sockets] == [True, True, False]
        await assert_fails(await pool.open(), NotSent, "no connection was free", after_s=5)


@pytest.mark.parametrize("start", [Pool.send, Pool.open])
@on_virtual_time
async def test_frozen_node_is_probed_once_and_loses_only_its_movable_requests(start):
    async with Pool() as pool:
        movable = [await start(pool, movable=True) for _ in range(2)]
        unmovable = await start(pool)
        await asyncio.sleep(PROBE_S / 2)
        elsewhere = await pool.send("http://b", movable=True)

        await assert_fails(movable[0], TimedOut, "not even to a probe", after_s=1.5 * PROBE_S)
        await assert_fails(movable[1], TimedOut, "not even to a probe")
        assert (unmovable.done(), elsewhere.done()) == (False, False)
        assert [socket.address[0] for socket in pool.sockets if b"/livez" in socket.sent] == ["a", "b"]


@pytest.mark.parametrize("sign_of_life", ["responds to the probe", "refuses the probe", "sends data"])
@on_virtual_time
async def test_slow_node_keeps_its_requests(sign_of_life):
    async with Pool() as pool:
        request = await pool.send(movable=True)
        pool.error = ConnectionRefusedError() if sign_of_life == "refuses the probe" else None
        await asyncio.sleep(1.8 * PROBE_S)

        if sign_of_life == "responds to the probe":
            await pool.sockets[1].deliver(response())
        elif sign_of_life == "sends data":
            await pool.sockets[0].deliver(STREAM_HEAD)

        await asyncio.sleep(PROBE_S)
        assert not request.done()


@pytest.mark.parametrize(("waits_s", "latency_s"), [(0, 3), (10, 0.5)])
@on_virtual_time
async def test_distant_node_gets_more_time_but_a_long_poll_does_not_count_as_latency(waits_s, latency_s):
    async with Pool() as pool:
        await asyncio.sleep(100)
        pool.connect_s = 0.5
        await pool.send(waits_s=waits_s)
        await asyncio.sleep(3.5)
        await pool.sockets[0].deliver(response())

        await assert_fails(await pool.send(movable=True), TimedOut, "probe", after_s=2 * (PROBE_S + 2 * latency_s))


@pytest.mark.parametrize("start", [Pool.send, Pool.open])
@on_virtual_time
async def test_request_that_needs_a_probe_is_not_sent_to_a_silent_node(start):
    async with Pool() as pool:
        await asyncio.sleep(100)
        await pool.exchange()
        await pool.exchange(probe_s=2)  # the node has just responded

        await asyncio.sleep(1)
        await assert_fails(await start(pool, probe_s=2, path="/write"), NotSent, "no response", after_s=2)
        assert b"/write" not in pool.sockets[0].sent


@pytest.mark.parametrize("responds", [True, False])
@on_virtual_time
async def test_only_endpoint_is_redialed_until_a_node_responds_or_half_of_the_time_is_over(responds):
    async with Pool() as pool:
        opening = await pool.open(probe_s=1, only_endpoint=True)
        await asyncio.sleep(1.5 * PROBE_S)
        if responds:
            await pool.sockets[1].deliver(response())
        else:
            await asyncio.sleep(2.5)

        *silent, last = pool.sockets
        await last.deliver(STREAM_HEAD)
        assert opening.result().status == 200
        assert {(socket.closed, b"GET /a" in socket.sent) for socket in silent} == {(True, False)}


@on_virtual_time
async def test_restore_ends_older_streams_and_each_new_connection_is_checked_once():
    async with Pool() as pool:
        older = await pool.stream()
        await pool.stream(b"HTTP/1.1 200 OK\r\nKV-Restored: 5\r\n\r\n")
        await assert_fails(older.read(), Broken, "older cluster")

        refused = await pool.send()
        await pool.sockets[2].deliver(response(b"", "KV-Began: 4"))
        await assert_fails(refused, NotSent, "older cluster")

        await pool.send()
        await pool.sockets[3].deliver(response(b"", "KV-Began: 5", "Connection: close"))
        await pool.sockets[4].deliver(response(b"", "KV-Restored: 5"))
        await pool.exchange("KV-Restored: 5", "X-Request-Id: 1")
        assert [socket.closed for socket in pool.sockets] == [True, False, True, True, False]

        await assert_fails(pool.exchange("X-Request-Id: 2"), Broken, "older cluster")
        await pool.send()
        assert pool.sockets[4].sent.count(b"/livez") == 1


@on_virtual_time
async def test_close_ends_requests_and_probes_and_the_transport_can_be_used_again():
    async with Pool() as pool:
        request = await pool.send(movable=True)
        await pool.exchange(endpoint="http://b")
        pool.connect_s = PROBE_S / 2
        await asyncio.sleep(1.1 * PROBE_S)  # the probe is connecting

        await pool.transport.close()
        await assert_fails(request, Broken, "closed on this side")
        await asyncio.sleep(10)
        assert [socket.closed for socket in pool.sockets] == [True, True]

        pool.connect_s = 0
        await pool.exchange()
    assert pool.sockets[2].closed


@pytest.mark.parametrize("closed", [False, True])
@on_virtual_time
async def test_dropped_transport_leaves_no_connection_and_warns_unless_it_was_closed(closed, caplog):
    pool = await Pool().__aenter__()
    await pool.exchange()
    if closed:
        await pool.transport.close()
    transport = weakref.ref(pool.transport)
    caplog.clear()

    del pool.transport
    assert (transport(), "was not closed" in caplog.text) == (None, not closed)

    await settle()
    assert pool.sockets[0].closed
