"""HTTP/2, frame by frame: requests and responses, flow control in both directions, and connection shutdown."""

import asyncio
import weakref

import pytest

from kvstore import limits
from kvstore.net.http2 import frames as f
from kvstore.net.http2.headers import encoded
from kvstore.net.http2.server import check_liveness
from kvstore.net.http2.stream import Stream, StreamGone
from tests.support.fakes.http2_client import REQUEST_HEADERS, FrameClient, data, run_until_idle, server

RESPONSE_HEADERS = encoded([(b":status", b"200")])
TRAILERS = encoded([(b"checked", b"yes")])


async def echo(stream: Stream) -> None:
    body = b""
    while part := await stream.read(1_000):
        body += part
    await stream.send(body, head=RESPONSE_HEADERS, trailers=TRAILERS)


async def never_respond(stream: Stream) -> None:
    await asyncio.get_running_loop().create_future()


async def test_response_is_sent_in_one_write():
    client = FrameClient(server(echo))
    assert [frame.kind for frame in client.received_frames()] == [f.SETTINGS, f.WINDOW_UPDATE, f.SETTINGS]

    client.request(1, b"hello")
    before = client.transport.writes
    await run_until_idle()
    assert client.transport.writes == before + 1

    head, body, trailers = client.received_frames()
    assert client.decode_headers(head) == {":status": "200"}
    assert body.payload == b"hello"
    assert client.decode_headers(trailers) == {"checked": "yes"}
    assert (head.flags, body.flags, trailers.flags) == (f.END_HEADERS, 0, f.END_HEADERS | f.END_STREAM)


async def test_frames_may_be_split_at_any_byte():
    client = FrameClient(server(echo))
    sent = client.headers(1) + data(1, b"in pieces", ends=True)
    for at in range(len(sent)):
        client.send(sent[at : at + 1])
    assert (await client.response(1))[1] == b"in pieces"


async def test_padding_priorities_and_unknown_frames_are_ignored():
    client = FrameClient(server(echo))
    fields = encoded([(name.encode(), value.encode()) for name, value in REQUEST_HEADERS])
    block = f.header_frames(1, fields, ends=False)[f.HEAD_BYTES :]
    padded = f.frame(f.HEADERS, f.END_HEADERS | f.PADDED | f.PRIORITY_GIVEN, 1, b"\3" + bytes(5) + block + bytes(3))

    client.send(f.frame(f.PRIORITY, 0, 9, bytes(5)), f.frame(77, 255, 1, b"?"), padded)
    client.send(f.frame(f.DATA, f.PADDED | f.END_STREAM, 1, b"\4text" + bytes(4)))
    assert (await client.response(1))[1] == b"text"


async def test_reading_a_long_body_opens_the_window():
    async def respond_with_size(stream: Stream) -> None:
        await stream.send(b"%d" % len(await stream.read(300_000)), head=RESPONSE_HEADERS, trailers=b"")

    client = FrameClient(server(respond_with_size))
    client.send(client.headers(1))

    sent = 0
    window = f.WINDOW_BYTES
    while sent < 300_000:
        await run_until_idle()
        window += sum(f.word_of(each.payload)[0] for each in client.received_frames() if each.stream == 1)
        part = min(f.FRAME_BYTES, window, 300_000 - sent)
        assert part
        client.send(data(1, bytes(part)))
        sent = sent + part
        window = window - part

    assert (await client.response(1))[1] == b"300000"


async def test_exceeding_stream_window_is_a_flow_control_error():
    client = FrameClient(server(never_respond))
    client.send(client.headers(1), *[data(1, bytes(f.FRAME_BYTES))] * 4)
    assert client.goaway() == (f.FLOW_CONTROL_ERROR, "the data exceeds the stream's flow-control window")


async def test_response_waits_for_stream_and_connection_windows():
    client = FrameClient(server(echo), {f.INITIAL_WINDOW_SIZE: 10})
    client.request(1, b"0123456789abcdefghij")
    assert (await client.response(1))[1] == b"0123456789"

    client.send(f.window_update(1, 5))
    assert (await client.response(1))[1] == b"abcde"

    client.send(f.settings({f.INITIAL_WINDOW_SIZE: 0}), f.window_update(1, 12))
    assert (await client.response(1))[1] == b"fg"

    client.send(f.settings({f.INITIAL_WINDOW_SIZE: 100}))
    assert await client.response(1) == ({"checked": "yes"}, b"hij")


async def test_streams_share_the_window_of_their_connection():
    async def long(stream: Stream) -> None:
        await stream.send(bytes(50_000), head=RESPONSE_HEADERS, trailers=b"")

    client = FrameClient(server(long), {f.INITIAL_WINDOW_SIZE: 1 << 20})
    for number in (1, 3, 5):
        client.request(number)

    received_bytes = dict.fromkeys((1, 3, 5), 0)
    window = f.WINDOW_BYTES
    while True:
        await run_until_idle()
        for frame in client.received_frames():
            if frame.kind == f.DATA:
                received_bytes[frame.stream] += len(frame.payload)
        assert sum(received_bytes.values()) == min(window, 150_000)
        if window > 150_000:
            break
        client.send(f.window_update(0, 7_000))
        window += 7_000

    assert set(received_bytes.values()) == {50_000}


async def test_responses_wait_while_the_socket_is_blocked():
    client = FrameClient(server(echo))
    client.connection.pause_writing()
    client.request(1, b"one")
    client.request(3, b"two")
    assert (await client.response(1))[1] == b""

    client.connection.resume_writing()
    await run_until_idle()
    bodies = [frame.payload for frame in client.received_frames() if frame.kind == f.DATA and frame.payload]
    assert bodies == [b"one", b"two"]


@pytest.mark.parametrize("blocked", ["window", "socket"])
async def test_stalled_reader_is_cut_off(monkeypatch, blocked):
    monkeypatch.setattr(limits, "HTTP_WRITE_S_MAX", 0.01)
    ended = asyncio.Event()

    async def send_until_gone(stream: Stream) -> None:
        try:
            await stream.send(b"x", head=RESPONSE_HEADERS)
        except StreamGone:
            ended.set()
            raise

    client = FrameClient(server(send_until_gone), {f.INITIAL_WINDOW_SIZE: 0} if blocked == "window" else {})
    if blocked == "socket":
        client.connection.pause_writing()

    client.request(1)
    await ended.wait()

    assert client.transport.closed == ("aborted" if blocked == "socket" else "")
    if blocked == "window":
        assert client.received_frames()[-1] == (f.RST_STREAM, 0, 1, f.ENHANCE_YOUR_CALM.to_bytes(4, "big"))


async def test_complete_request_can_be_answered_without_a_task():
    inline_streams = []

    def begin(stream: Stream) -> bool:
        inline_streams.append(stream)
        return bytes(stream.body) != b"later"

    client = FrameClient(server(echo, begin), {f.INITIAL_WINDOW_SIZE: 10})
    client.send(client.headers(1), data(1, b"one", ends=True), client.headers(3), data(3, b"later", ends=True))
    client.send(client.headers(5), data(5, b"half"))
    client.send(data(5, b"", ends=True))
    client.send(client.headers(7), f.rst_stream(7, f.CANCEL))
    assert [stream.id for stream in inline_streams] == [1, 3]  # 5 arrived in parts, and 7 was reset
    assert len(client.connection.running) == 3

    inline_streams[0].answer(b"1", head=RESPONSE_HEADERS, trailers=RESPONSE_HEADERS)
    fields, body = await client.response(1)
    assert (fields, body) == ({":status": "200"}, b"1")
    assert not client.connection.running

    # A response larger than the window is sent as the client opens it.
    client.request(9, b"two")
    inline_streams[-1].answer(bytes(25), head=RESPONSE_HEADERS, trailers=RESPONSE_HEADERS)
    assert len((await client.response(9))[1]) == 10
    client.send(f.window_update(9, 100))
    assert (await client.response(9)) == ({":status": "200"}, bytes(15))

    # Nothing keeps running for a reset stream or a closed connection.
    for number, disconnect in ((11, lambda: client.send(f.rst_stream(11, f.CANCEL))), (13, client.transport.close)):
        client.request(number, b"three")
        disconnect()
        await run_until_idle()
        inline_streams[-1].answer(b"3", head=RESPONSE_HEADERS, trailers=RESPONSE_HEADERS)
    assert not client.connection.running


async def test_reset_or_disconnect_cancels_streams():
    gone = []

    async def wait(stream: Stream) -> None:
        stream.on_cancel = lambda: gone.append(stream.id)
        with pytest.raises(StreamGone):
            await stream.read(1)
        with pytest.raises(StreamGone):
            await stream.send(b"too late")

    client = FrameClient(server(wait))
    client.send(client.headers(1), client.headers(3), client.headers(5))
    await run_until_idle()

    client.send(f.rst_stream(3, f.CANCEL))
    assert gone == [3]

    client.transport.close()
    await run_until_idle()
    assert gone == [3, 1, 5]
    assert not client.connection.running


async def test_malformed_request_resets_only_its_stream():
    client = FrameClient(server(echo))
    client.received_frames()

    for number, pseudo_headers in enumerate(
        (
            REQUEST_HEADERS[1:],
            REQUEST_HEADERS[:2],
            (*REQUEST_HEADERS, (":path", "/twice")),
            (*REQUEST_HEADERS, (":status", "200")),
            (*REQUEST_HEADERS, ("Upper", "case")),
            (*REQUEST_HEADERS, ("connection", "close")),
            (*REQUEST_HEADERS, ("te", "gzip")),
            (*REQUEST_HEADERS, ("line", "end\r\nx: y")),
            (("first", "x"), *REQUEST_HEADERS),
        )
    ):
        stream_id = 2 * number + 1
        client.send(client.headers(stream_id, pseudo_headers=pseudo_headers, ends=True))
        reset = (f.RST_STREAM, 0, stream_id, f.PROTOCOL_ERROR.to_bytes(4, "big"))
        assert client.received_frames() == [reset], pseudo_headers

    client.request(99, b"still here")
    assert (await client.response(99))[1] == b"still here"


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        pytest.param([f.frame(f.SETTINGS, 0, 1)], f.PROTOCOL_ERROR, id="settings on a stream"),
        pytest.param([f.frame(f.SETTINGS, 0, 0, b"12345")], f.FRAME_SIZE_ERROR, id="truncated settings"),
        pytest.param(
            [f.settings({f.INITIAL_WINDOW_SIZE: 1 << 31})], f.FLOW_CONTROL_ERROR, id="initial window too large"
        ),
        pytest.param([f.settings({f.MAX_FRAME_SIZE: 1})], f.PROTOCOL_ERROR, id="frame size too small"),
        pytest.param([f.frame(f.PING, 0, 0, b"short")], f.FRAME_SIZE_ERROR, id="short ping"),
        pytest.param([f.window_update(0, 0)], f.FLOW_CONTROL_ERROR, id="window update of 0"),
        pytest.param([f.window_update(0, f.WINDOW_BYTES_MAX)], f.FLOW_CONTROL_ERROR, id="window overflow"),
        pytest.param([f.window_update(7, 1)], f.PROTOCOL_ERROR, id="window of an idle stream"),
        pytest.param([f.rst_stream(7, 0)], f.PROTOCOL_ERROR, id="reset of an idle stream"),
        pytest.param([data(7, b"x")], f.PROTOCOL_ERROR, id="data on an idle stream"),
        pytest.param([data(0, b"x")], f.PROTOCOL_ERROR, id="data on stream 0"),
        pytest.param([f.frame(f.HEADERS, f.END_HEADERS, 2, RESPONSE_HEADERS)], f.PROTOCOL_ERROR, id="even stream id"),
        pytest.param([f.frame(f.HEADERS, f.END_HEADERS, 1, b"\xff\xff\xff")], f.COMPRESSION_ERROR, id="invalid hpack"),
        pytest.param(
            [f.frame(f.HEADERS, f.END_HEADERS | f.PADDED, 1, b"\x09")], f.PROTOCOL_ERROR, id="too much padding"
        ),
        pytest.param(
            [f.frame(f.HEADERS, 0, 1, RESPONSE_HEADERS), f.frame(f.PING, 0, 0, bytes(8))],
            f.PROTOCOL_ERROR,
            id="interrupted headers",
        ),
        pytest.param([f.frame(f.CONTINUATION, 0, 1, RESPONSE_HEADERS)], f.PROTOCOL_ERROR, id="stray continuation"),
        pytest.param([f.frame(f.PUSH_PROMISE, 0, 1, RESPONSE_HEADERS)], f.PROTOCOL_ERROR, id="push promise"),
        pytest.param([b"\x00\x40\x01" + bytes(6)], f.FRAME_SIZE_ERROR, id="frame too large"),
    ],
)
async def test_protocol_violation_closes_the_connection(frames, code):
    client = FrameClient(server(echo))
    client.send(*frames)
    error_code, _ = client.goaway()
    assert (error_code, client.transport.closed) == (code, "eof")


async def test_bad_preface_is_a_protocol_error():
    for sent in (b"GET / HTTP/1.1\r\n\r\n", f.PREFACE + f.frame(f.PING, 0, 0, bytes(8))):
        client = FrameClient(server(echo), preface=sent)
        assert client.goaway()[0] == f.PROTOCOL_ERROR


async def test_graceful_shutdown_waits_for_the_last_response():
    release = asyncio.Event()

    async def slow(stream: Stream) -> None:
        await release.wait()
        await stream.send(b"done", head=RESPONSE_HEADERS, trailers=b"")

    lost = asyncio.Event()
    http2_server = server(slow)
    client = FrameClient(http2_server, lost=lost.set)
    idle = FrameClient(http2_server)
    client.request(1)
    await run_until_idle()
    client.received_frames()

    stopping = asyncio.create_task(http2_server.close(60.0))
    await run_until_idle()
    assert idle.transport.closed == "closed"
    assert client.received_frames() == [(f.GOAWAY, 0, 0, bytes((0, 0, 0, 1, 0, 0, 0, 0)))]

    client.request(3)  # already in flight: it is ignored, as the GOAWAY tells the client
    release.set()
    await stopping
    assert [each.stream for each in client.received_frames()] == [1, 1]
    assert client.transport.closed == "closed"
    assert lost.is_set()
    assert len(http2_server) == 0


async def test_silent_client_is_pinged_and_idle_one_closed():
    client = FrameClient(server(never_respond))
    started = client.connection.received_at
    client.received_frames()

    check_liveness(client.connection, started + limits.HTTP2_PING_AFTER_S - 1)
    assert client.received_frames() == []

    pinged_at = started + limits.HTTP2_PING_AFTER_S + 1
    check_liveness(client.connection, pinged_at)
    await run_until_idle()
    assert client.received_frames() == [(f.PING, 0, 0, bytes(8))]

    client.send(f.frame(f.PING, f.ACK, 0, bytes(8)))
    check_liveness(client.connection, pinged_at + limits.HTTP2_PING_ANSWER_S_MAX + 1)
    assert client.transport.closed == ""

    check_liveness(client.connection, pinged_at + limits.HTTP2_PING_ANSWER_S_MAX * 2 + 2)
    assert client.transport.closed == "aborted"

    idle = FrameClient(server(never_respond))
    check_liveness(idle.connection, started + limits.HTTP2_IDLE_S_MAX + 1)
    assert (idle.goaway(), idle.transport.closed) == ((f.NO_ERROR, ""), "closed")


async def test_bandwidth_probes_are_paced_and_other_pings_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP2_PROBE_INTERVAL_S", 3_600.0)
    client = FrameClient(server(echo))
    probe = bytes((2, 4, 16, 16, 9, 14, 7, 7))
    timers = []
    client.received_frames()

    with monkeypatch.context() as patched:
        patched.setattr(client.connection.loop, "call_at", lambda _when, *call: timers.append(call))
        # A client that does not wait for the second acknowledgment gets the third at once: one timer at most.
        for payload, at_once in ((probe, True), (probe, False), (bytes(8), True), (probe, True)):
            client.send(f.frame(f.PING, 0, 0, payload))
            assert client.received_frames() == [(f.PING, f.ACK, 0, payload)] * at_once

    ((write, frame),) = timers
    write(frame)
    await run_until_idle()
    assert client.received_frames() == [(f.PING, f.ACK, 0, probe)]


async def test_closed_connection_is_freed_without_the_cycle_collector():
    http2 = server(echo)
    client = FrameClient(http2)
    client.request(1, b"hello")
    await client.response(1)
    connection = weakref.ref(client.connection)

    client.connection.connection_lost(None)
    del client
    await run_until_idle()
    assert connection() is None
