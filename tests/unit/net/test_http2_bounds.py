"""The limits on one HTTP/2 client, and that exceeding them does not affect other clients."""

import asyncio

import pytest

from kvstore import limits
from kvstore.net.http2 import frames as f
from kvstore.net.http2.bounds import Rate
from kvstore.net.http2.headers import encoded
from kvstore.net.http2.stream import Stream
from tests.support.fakes.http2_client import FrameClient, data, run_until_idle, server

RESPONSE_HEADERS = encoded([(b":status", b"200")])


async def never_respond(stream: Stream) -> None:
    await asyncio.get_running_loop().create_future()


async def respond_with_size(stream: Stream) -> None:
    """Responds with the size of the body, once all of it has arrived."""
    size = 0
    while part := await stream.read(4 << 20):
        size += len(part)
    await stream.send(b"%d" % size, head=RESPONSE_HEADERS, trailers=b"")


def test_rate_is_counted_per_second():
    rate = Rate(3, "things")
    for now in (10.0, 10.1, 10.2, 11.3, 11.4, 11.5):
        rate.count(now)
    with pytest.raises(f.ConnectionFault, match="more than 3 things in a second"):
        rate.count(11.6)


@pytest.mark.parametrize(
    ("bound", "frame", "text"),
    [
        pytest.param("HTTP2_PINGS_PER_S_MAX", f.frame(f.PING, 0, 0, bytes(8)), "pings", id="pings"),
        pytest.param("HTTP2_SETTINGS_PER_S_MAX", f.settings({}), "changes of settings", id="settings"),
        pytest.param("HTTP2_EMPTY_FRAMES_PER_S_MAX", data(1, b""), "empty frames", id="empty data"),
        pytest.param(
            "HTTP2_EMPTY_FRAMES_PER_S_MAX", f.frame(f.PRIORITY, 0, 1, bytes(5)), "empty frames", id="priorities"
        ),
        pytest.param("HTTP2_EMPTY_FRAMES_PER_S_MAX", f.frame(99, 0, 1, b"x"), "empty frames", id="unknown frames"),
        pytest.param(
            "HTTP2_EMPTY_FRAMES_PER_S_MAX", f.frame(f.HEADERS, f.END_HEADERS, 1), "empty frames", id="empty headers"
        ),
        pytest.param("HTTP2_RESETS_PER_S_MAX", f.rst_stream(1, f.CANCEL), "resets", id="resets"),
        pytest.param("HTTP2_FRAMES_PER_S_MAX", f.window_update(1, 1), "frames", id="window updates"),
    ],
)
async def test_floods_end_the_connection_that_sends_them(monkeypatch, bound, frame, text):
    monkeypatch.setattr(limits, bound, 20)
    http2_server = server(respond_with_size)
    client = FrameClient(http2_server)
    other = FrameClient(http2_server)
    client.request(1)
    await run_until_idle()

    for _ in range(10):  # an ordinary rate is not punished
        client.send(frame)
    await run_until_idle()
    assert client.goaway() is None

    for _ in range(40):
        client.send(frame)
    assert client.goaway() == (f.ENHANCE_YOUR_CALM, f"more than 20 {text} in a second")

    other.request(1, b"meanwhile")
    assert (await other.response(1))[1] == b"9"


async def test_rapid_resets_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "HTTP2_RESETS_PER_S_MAX", 20)
    client = FrameClient(server(never_respond))
    for number in range(1, 101, 2):
        client.send(client.headers(number), f.rst_stream(number, f.CANCEL))
    assert client.goaway() == (f.ENHANCE_YOUR_CALM, "more than 20 resets in a second")


async def test_stream_limit_counts_reset_streams_still_running(monkeypatch):
    monkeypatch.setattr(limits, "HTTP2_STREAMS_MAX", 3)
    client = FrameClient(server(never_respond))
    client.received_frames()

    client.send(*[client.headers(number) for number in (1, 3, 5)])
    client.send(f.rst_stream(1, f.CANCEL), client.headers(7))
    assert client.received_frames() == [(f.RST_STREAM, 0, 7, f.REFUSED_STREAM.to_bytes(4, "big"))]
    assert len(client.connection.running) == 3


async def test_headers_are_bounded():
    client = FrameClient(server(never_respond))
    client.send(client.headers(1, ("long", "x" * limits.HTTP2_HEADERS_BYTES_MAX)))
    assert client.goaway()[0] == f.COMPRESSION_ERROR

    for parts in ([b""] * 1_000, [b"\0\x01a\x01b" * 3_000] * 5):
        client = FrameClient(server(never_respond))
        client.send(f.frame(f.HEADERS, 0, 1), *[f.frame(f.CONTINUATION, 0, 1, part) for part in parts])
        assert client.goaway() == (f.ENHANCE_YOUR_CALM, "a header block is too large")


async def test_header_error_message_is_short():
    client = FrameClient(server(never_respond))
    client.send(f.frame(f.HEADERS, f.END_HEADERS, 1, b"\0\x7f" + b"\xff" * 16_000))
    code, text = client.goaway()
    assert code == f.COMPRESSION_ERROR
    assert len(text) < 300


async def test_headers_in_several_frames_are_read():
    client = FrameClient(server(respond_with_size))
    frame = client.headers(1, ends=True)
    block = frame[f.HEAD_BYTES :]
    parts = [f.frame(f.HEADERS, f.END_STREAM, 1, block[:5]), f.frame(f.CONTINUATION, 0, 1, block[5:9])]
    client.send(*parts, f.frame(f.CONTINUATION, f.END_HEADERS, 1, block[9:]))
    assert (await client.response(1))[1] == b"0"


async def test_many_frames_are_handled_over_several_loop_iterations(monkeypatch):
    """The loop serves others in between, and no frame is lost."""
    monkeypatch.setattr(limits, "HTTP2_FRAMES_AT_ONCE_MAX", 4)
    client = FrameClient(server(respond_with_size))
    client.send(client.headers(1), *[data(1, b"x")] * 20, data(1, b"", ends=True))
    assert not client.transport.reading
    assert (await client.response(1))[1] == b"20"
    assert client.transport.reading


async def test_largest_consumer_is_closed_when_memory_runs_out(monkeypatch):
    monkeypatch.setattr(limits, "BUFFER_BYTES_MAX", 100_000)
    http2_server = server(respond_with_size)
    greedy = FrameClient(http2_server)
    modest = FrameClient(http2_server)
    modest.send(modest.headers(1), data(1, bytes(10_000)))

    for number in range(1, 21, 2):
        greedy.send(greedy.headers(number), data(number, bytes(10_000)))
    assert greedy.goaway() == (f.ENHANCE_YOUR_CALM, http2_server._budget.refusal().detail)

    modest.send(data(1, bytes(10_000), ends=True))
    assert (await modest.response(1))[1] == b"20000"
    assert http2_server._budget.used == 0


async def test_unread_responses_count_against_the_budget(monkeypatch):
    async def large(stream: Stream) -> None:
        await stream.send(bytes(30_000), head=RESPONSE_HEADERS, trailers=b"")

    monkeypatch.setattr(limits, "BUFFER_BYTES_MAX", 100_000)
    http2_server = server(large)
    client = FrameClient(http2_server, {f.INITIAL_WINDOW_SIZE: 0})

    for number in (1, 3, 5, 7):
        client.request(number)
    await run_until_idle()

    assert client.goaway() == (f.ENHANCE_YOUR_CALM, http2_server._budget.refusal().detail)
    assert http2_server._budget.used == 0


async def test_client_that_never_reads_is_aborted():
    client = FrameClient(server(respond_with_size))
    client.connection.pause_writing()
    client.transport.waiting = limits.HTTP2_WRITE_BUFFER_BYTES_MAX
    client.send(f.frame(f.PING, 0, 0, bytes(8)))
    assert client.transport.closed == ""

    client.transport.waiting += 1
    client.send(f.frame(f.PING, 0, 0, bytes(8)))
    assert client.transport.closed == "aborted"
