"""Client watches over scripted connections: every event arrives once and in order, whatever the connections do."""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from urllib.parse import parse_qs

import pytest

from kvstore import limits
from kvstore.client.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import AttemptFailed, Broken, NotSent, Reply, Request, Stream, TimedOut
from kvstore.client.watch import _CHANGE_OVERHEAD_BYTES, AsyncWatch, WatchEvent
from kvstore.errors import BadRequest, Compacted, InternalError, KvError, NoQuorum, Overloaded

A = "http://a:1"
B = "http://b:1"
END_OF_STREAM = b""

Chunk = bytes | AttemptFailed
Script = KvError | AttemptFailed | Sequence[Chunk]


class FakeStream:
    """A streaming response that yields its chunks and then ends."""

    status = 200

    def __init__(self, chunks: Sequence[Chunk], revision: int) -> None:
        self.headers: Mapping[str, str] = {"Content-Type": "text/event-stream", "KV-Revision": str(revision)}
        self._chunks = deque(chunks)
        self.closed = False

    async def read(self) -> bytes:
        chunk = self._chunks.popleft() if self._chunks else END_OF_STREAM
        if isinstance(chunk, AttemptFailed):
            raise chunk
        return chunk

    def close(self) -> None:
        self.closed = True


class ErrorStream(FakeStream):
    """An error response."""

    def __init__(self, error: KvError) -> None:
        super().__init__([json.dumps(error.to_problem()).encode()], revision=0)
        self.status = error.status
        self.headers = {"Content-Type": "application/problem+json"}


class WatchTransport:
    """Plays one script per connection. `connections` records each connection's endpoint and start revision."""

    def __init__(self, *scripts: Script, now: int = 4) -> None:
        self._scripts = deque(scripts)
        self._now = now
        self.connections: list[tuple[str, int | None]] = []
        self.streams: list[FakeStream] = []
        self.clock_s = 0.0
        self.pauses = 0

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        raise AssertionError("a watch sends nothing")

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        start = parse_qs(request.query).get("from")
        self.connections.append((endpoint, None if start is None else int(start[0])))
        self.clock_s += 0.01

        script = self._scripts.popleft() if len(self._scripts) > 1 else self._scripts[0]
        if isinstance(script, AttemptFailed):
            raise script
        stream = ErrorStream(script) if isinstance(script, KvError) else FakeStream(script, self._now)
        self.streams.append(stream)
        return stream

    async def close(self) -> None:
        """There is nothing to release."""

    async def pause(self, seconds: float) -> None:
        self.pauses += 1
        self.clock_s += seconds

    def watch(self, *, start: int | None = None, reconnect_timeout_s: float | None = None) -> AsyncWatch:
        pacing = Pacing(lambda: self.clock_s, self.pause, lambda _low, high: high)
        client = AsyncClient([A, B], transport=self, pacing=pacing, stamps=False)
        return client.watch(prefix=b"", start=start, reconnect_timeout_s=reconnect_timeout_s)


def put_event(key: str, revision: int, *, last: bool = True) -> bytes:
    record = {"key": key, "value_base64": "dg==", "create_revision": revision, "mod_revision": revision}
    record |= {"version": 1, "lease": 0, "stamp": "1.0.n1.0"}
    id_line = f"id: {revision}\n" if last else ""
    return f"{id_line}event: put\ndata: {json.dumps(record)}\n\n".encode()


def control_event(name: str, revision: int) -> bytes:
    return f'event: {name}\ndata: {{"revision":{revision}}}\n\n'.encode()


async def take_events(watch: AsyncWatch, count: int) -> list[tuple[str, int]]:
    events: list[WatchEvent] = [await anext(watch) for _ in range(count)]
    return [(event.key.decode(), event.revision) for event in events]


async def test_watch_resumes_elsewhere_after_last_delivered_revision() -> None:
    net = WatchTransport([put_event("a", 5), put_event("b", 6), Broken("reset")], [put_event("c", 7)])
    watch = net.watch()

    assert await take_events(watch, 3) == [("a", 5), ("b", 6), ("c", 7)]
    assert net.connections == [(A, None), (B, 7)]
    assert watch.revision == 7
    assert net.streams[0].closed


async def test_response_with_status_202_is_not_a_watch(monkeypatch) -> None:
    monkeypatch.setattr(FakeStream, "status", 202)
    with pytest.raises(InternalError):
        await anext(WatchTransport([put_event("a", 5)]).watch())


async def test_partial_revision_is_dropped_and_received_again() -> None:
    net = WatchTransport(
        [put_event("a", 5, last=False), put_event("b", 5, last=False), END_OF_STREAM],
        [put_event("a", 5, last=False), put_event("b", 5)],
    )
    assert await take_events(net.watch(), 2) == [("a", 5), ("b", 5)]
    assert net.connections == [(A, None), (B, 5)]


async def test_only_a_revision_beyond_the_size_bound_is_refused(monkeypatch) -> None:
    def changes(keys, revision):
        return [put_event(key, revision, last=key == keys[-1]) for key in keys]

    monkeypatch.setattr(limits, "CLIENT_WATCH_BYTES_MAX", 2 * (_CHANGE_OVERHEAD_BYTES + len("av")))
    net = WatchTransport(changes("ab", 5)[:1], [*changes("ab", 5), *changes("ab", 6), *changes("abc", 7)])
    watch = net.watch(reconnect_timeout_s=1)
    assert await take_events(watch, 4) == [("a", 5), ("b", 5), ("a", 6), ("b", 6)]
    assert len(net.connections) == 2

    with pytest.raises(InternalError, match="more changes"):
        await anext(watch)
    assert watch.revision == 6


async def test_previous_values_may_exceed_the_size_bound_of_a_revision(monkeypatch) -> None:
    monkeypatch.setattr(limits, "CLIENT_WATCH_BYTES_MAX", 1_000)
    previous = json.loads(put_event("a", 4).partition(b"data: ")[2]) | {"value_base64": "dnZ2" * 1_000}
    deleted = json.dumps({"key": "a", "mod_revision": 5, "previous": previous})
    net = WatchTransport([f"id: 5\nevent: delete\ndata: {deleted}\n\n".encode()])

    assert (await anext(net.watch())).previous.value == b"vvv" * 1_000


async def test_duplicate_event_is_delivered_once() -> None:
    net = WatchTransport([put_event("a", 5), END_OF_STREAM], [put_event("a", 5), put_event("b", 6)])
    assert await take_events(net.watch(), 2) == [("a", 5), ("b", 6)]


async def test_revision_advances_only_when_fully_delivered() -> None:
    net = WatchTransport([put_event("a", 5, last=False) + put_event("b", 5)])
    watch = net.watch()

    await anext(watch)
    assert watch.revision == 4

    await anext(watch)
    assert watch.revision == 5


async def test_progress_advances_the_resume_revision() -> None:
    net = WatchTransport([control_event("progress", 90), END_OF_STREAM], [put_event("a", 91)])
    assert await take_events(net.watch(start=5), 1) == [("a", 91)]
    assert net.connections == [(A, 5), (B, 91)]


@pytest.mark.parametrize("before", [[], [("a", 5)]], ids=["quiet", "behind an event"])
async def test_closed_watch_resumes_at_the_revision_that_the_node_had_reached(before: list[tuple[str, int]]) -> None:
    first = b"".join(put_event(*each) for each in before) + control_event("closed", 91)
    net = WatchTransport([first], [put_event("b", 95)])
    assert await take_events(net.watch(start=5), len(before) + 1) == [*before, ("b", 95)]
    assert net.connections == [(A, 5), (B, 91)]


async def test_progress_does_not_skip_queued_events() -> None:
    net = WatchTransport([put_event("a", 5) + control_event("progress", 9)])
    watch = net.watch()
    await anext(watch)
    assert watch.revision == 5


@pytest.mark.parametrize("reason", ["lagged", "closed"])
async def test_watch_ended_by_a_node_resumes_on_another(reason: str) -> None:
    net = WatchTransport([put_event("a", 5), control_event(reason, 6)], [put_event("b", 6)])
    assert await take_events(net.watch(), 2) == [("a", 5), ("b", 6)]
    assert net.connections == [(A, None), (B, 6)]


@pytest.mark.parametrize(
    "script", [Compacted.at(8, "gone"), [control_event("compacted", 8)]], ids=["as a response", "as an event"]
)
async def test_compacted_error_carries_the_first_available_revision(script: Script) -> None:
    net = WatchTransport(script)
    with pytest.raises(Compacted) as raised:
        await anext(net.watch(start=3))
    assert raised.value.revision == 8
    assert net.connections == [(A, 3)]


async def test_watch_reconnects_after_timeouts_and_transient_errors() -> None:
    net = WatchTransport(
        [TimedOut("silence")], Overloaded("full"), NotSent("refused"), NoQuorum("lost"), [put_event("a", 5)]
    )

    assert await take_events(net.watch(), 1) == [("a", 5)]
    assert [endpoint for endpoint, _ in net.connections] == [A, B, A, B, A]
    assert net.pauses == 2


async def test_bad_request_ends_the_watch() -> None:
    net = WatchTransport(BadRequest("no"))
    with pytest.raises(BadRequest):
        await anext(net.watch())
    assert len(net.connections) == 1


async def test_only_an_established_watch_retries_indefinitely() -> None:
    with pytest.raises(NoQuorum):
        await anext(WatchTransport(NoQuorum("lost")).watch())

    patient = WatchTransport([put_event("a", 5), END_OF_STREAM], *[NoQuorum("lost")] * 500, [put_event("b", 6)])
    assert await take_events(patient.watch(), 2) == [("a", 5), ("b", 6)]

    impatient = WatchTransport([put_event("a", 5), END_OF_STREAM], NoQuorum("lost"))
    watch = impatient.watch(reconnect_timeout_s=3.0)
    await anext(watch)
    with pytest.raises(NoQuorum):
        await anext(watch)
    assert 3.0 <= impatient.clock_s < 3.0 + 2 * limits.CLIENT_WATCH_BACKOFF_S_MAX


async def test_empty_connections_are_retried_with_backoff() -> None:
    net = WatchTransport(*[[END_OF_STREAM]] * 40, [put_event("a", 5)])
    assert await take_events(net.watch(), 1) == [("a", 5)]
    assert net.pauses >= 19


@pytest.mark.parametrize("garbage", [b"event: put\ndata: 5\n\n", b"event: put\ndata: {}\n\n", b"\xff\xfe\n\n"])
async def test_malformed_event_is_an_internal_error(garbage: bytes) -> None:
    with pytest.raises(InternalError):
        await anext(WatchTransport([garbage]).watch())


async def test_closed_watch_stops_iterating() -> None:
    net = WatchTransport([put_event("a", 5), put_event("b", 6)])
    watch = net.watch()
    await anext(watch)

    watch.close()
    assert [event async for event in watch] == []
    assert net.streams[0].closed


async def test_pauses_between_connections_grow_to_the_limit_for_watches() -> None:
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    net = WatchTransport([], *[NotSent("connection refused")] * 24, BadRequest("the end", read=True))
    kv = AsyncClient([A], transport=net, pacing=Pacing(lambda: net.clock_s, sleep=sleep, uniform=max))

    with pytest.raises(BadRequest):
        await anext(kv.watch("k"))
    assert max(pauses) == limits.CLIENT_WATCH_BACKOFF_S_MAX
