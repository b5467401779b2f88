"""What the client concludes from a refusal."""

import asyncio

import pytest

from kvstore import errors, limits
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import Broken, Reply
from tests.support.fakes.scripted_transport import WRITTEN, A, ScriptedTransport, by_endpoint, client, problem

RESULTS = [
    "EventNotPending",
    "EventIdLow",
    "GroupExists",
    "StreamNotFound",
    "WrongType",
    "Compacted",
    "AuthNotFound",
    "AuthRefused",
]


@pytest.mark.parametrize("name", [*RESULTS, "RouteNotFound", "Forbidden", "TooLarge"])
async def test_only_an_error_about_stored_data_is_definite_after_a_failover(name):
    kind = getattr(errors, name)
    net = ScriptedTransport(by_endpoint(a=Broken("reset"), b=problem(kind("no"))))
    with pytest.raises(kind if name in RESULTS else errors.ConnectionLost):
        await client(net).put("k", "v")


@pytest.mark.parametrize(("media_type", "body"), [("text/html", b"<h1>413</h1>"), ("application/json", b"{}")])
async def test_write_that_a_proxy_finds_too_large_was_not_applied(media_type, body):
    net = ScriptedTransport(by_endpoint(a=Reply(413, {"Content-Type": media_type}, body)))
    with pytest.raises(errors.TooLarge, match="client_max_body_size") as caught:
        await client(net).put("k", "v")
    assert caught.value.outcome == "not_applied"


@pytest.mark.parametrize(("revision", "message"), [(7, "'k' is at revision 7, not 3"), (0, "'k' does not exist")])
async def test_revision_of_a_failed_condition_comes_from_its_field(revision, message):
    refusal = errors.PreconditionFailed("in other words")
    refusal.revision = revision

    with pytest.raises(errors.PreconditionFailed, match=message):
        await client(ScriptedTransport(by_endpoint(a=problem(refusal)))).put("k", "v", if_revision=3)


@pytest.mark.parametrize("earlier", [[], [Broken("reset")]], ids=["not applied", "unknown"])
async def test_write_that_waits_for_room_in_a_stream_blocks_no_other(earlier, monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_SESSION_WRITES_MAX", 2)
    monkeypatch.setattr(limits, "CLIENT_WRITES_WAITING_MAX", 0)
    steps = [*earlier, problem(errors.StreamFull("full"))]
    net = ScriptedTransport(lambda *_: steps.pop(0) if steps else WRITTEN)
    paused = asyncio.Event()
    room = asyncio.Event()

    async def pause(_seconds):
        paused.set()
        await room.wait()

    kv = AsyncClient(A, transport=net, pacing=Pacing(lambda: 0.0, pause))
    waiting = asyncio.create_task(kv.put("k", "v"))
    await paused.wait()

    for _ in range(3):
        await kv.put("other", "v")
    room.set()
    await waiting

    names = net.headers("KV-Session")
    assert (names[0] == names[-1]) == bool(earlier)  # a write that may have been applied keeps its name
