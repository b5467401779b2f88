"""Client-side load balancing: which endpoint each algorithm tries first, and how failed endpoints are avoided."""

import asyncio
from collections import Counter

import pytest

from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.client._retry.choice import Choice
from kvstore.client.retry import Pacing
from kvstore.client.transport import NotSent, Reply, Request, TimedOut
from kvstore.errors import NoLeader, NotFound, PreconditionFailed
from tests.support.fakes.scripted_transport import RECORD, A, B, C, Script, ScriptedTransport, problem


def client(net: ScriptedTransport, balance: str | None, **options: object) -> AsyncClient:
    pacing = Pacing(now=lambda: net.clock_s, sleep=net.sleep, uniform=lambda low, high: high)
    return AsyncClient((A, B, C), balance=balance, transport=net, pacing=pacing, **options)  # type: ignore[arg-type]


async def visited_endpoints(balance: str | None, count: int, script: Script, **options: object) -> list[str]:
    net = ScriptedTransport(script)
    kv = client(net, balance, **options)
    for _ in range(count):
        await kv.get(b"k")
    return net.visited


def always_succeed(endpoint: str, number: int) -> Reply:
    return RECORD


async def test_client_without_balancing_keeps_its_endpoint() -> None:
    assert await visited_endpoints(None, count=5, script=always_succeed) == [A] * 5


async def test_round_robin_rotates_through_the_endpoints() -> None:
    assert await visited_endpoints("round_robin", count=5, script=always_succeed) == [A, B, C, A, B]


async def test_weighted_balancing_follows_the_weights() -> None:
    seen = Counter(await visited_endpoints("weighted", count=60, script=always_succeed, weights={A: 3, B: 2, C: 1}))
    assert seen == {A: 30, B: 20, C: 10}


async def test_drained_endpoint_is_used_only_when_all_others_fail() -> None:
    def script(endpoint: str, number: int) -> Reply | NotSent:
        return RECORD if endpoint == C else NotSent("connection refused")

    assert C not in await visited_endpoints("weighted", count=20, script=always_succeed, weights={C: 0})
    assert C in await visited_endpoints("weighted", count=1, script=script, weights={C: 0})


async def test_hash_balancing_is_sticky_per_address_and_spreads_addresses() -> None:
    first_choices = Counter[str]()
    for number in range(60):
        seen = set(await visited_endpoints("hash", count=3, script=always_succeed, address=f"192.0.2.{number}"))
        assert len(seen) == 1
        first_choices.update(seen)

    assert set(first_choices) == {A, B, C}


async def test_least_connections_picks_fewest_requests_in_flight() -> None:
    class BlockingTransport(ScriptedTransport):
        """Requests to A block until `release` is set."""

        release = asyncio.Event()

        async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
            reply = await super().send(endpoint, request, total_s=total_s, idle_s=idle_s)
            if endpoint == A:
                await self.release.wait()
            return reply

    net = BlockingTransport(always_succeed)
    kv = client(net, "least_connections")
    held = asyncio.create_task(kv.get(b"k"))
    while not net.attempts:
        await asyncio.sleep(0)

    for _ in range(6):
        await kv.get(b"k")
    assert Counter(net.visited) == {A: 1, B: 3, C: 3}

    net.release.set()
    await held
    net.attempts.clear()
    for _ in range(6):
        await kv.get(b"k")
    assert Counter(net.visited) == {A: 2, B: 2, C: 2}


@pytest.mark.parametrize(
    "failure",
    [NotSent("connection refused"), TimedOut("silence"), problem(NoLeader("electing"))],
    ids=["refused", "timeout", "no leader"],
)
async def test_failed_endpoint_is_skipped_then_probed_once(failure: Reply | NotSent) -> None:
    broken = True

    def script(endpoint: str, number: int) -> Reply | NotSent | TimedOut:
        return failure if broken and endpoint == A else RECORD  # type: ignore[return-value]

    net = ScriptedTransport(script)
    kv = client(net, "round_robin")

    for _ in range(9):
        await kv.get(b"k")
    assert net.visited.count(A) == 1

    net.clock_s += limits.ENDPOINT_ASIDE_S_MIN
    net.attempts.clear()
    for _ in range(9):
        await kv.get(b"k")
    assert net.visited.count(A) == 1

    broken = False
    net.clock_s += 2 * limits.ENDPOINT_ASIDE_S_MIN
    net.attempts.clear()
    for _ in range(9):
        await kv.get(b"k")
    assert net.visited.count(A) == 3


@pytest.mark.parametrize("balance", [None, "round_robin"])
async def test_request_error_does_not_mark_endpoint_as_failed(balance: str | None) -> None:
    expected = [A] * 6 if balance is None else [A, B, C, A, B, C]
    visited = await visited_endpoints(balance, count=6, script=lambda *_: problem(NotFound("absent", read=True)))
    assert visited == expected

    net = ScriptedTransport(lambda endpoint, number: problem(PreconditionFailed("no")))
    kv = client(net, balance, sessions=False)
    for _ in range(6):
        with pytest.raises(PreconditionFailed):
            await kv.put(b"k", b"v", if_revision=1)
    assert net.visited == expected


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"balance": "random"}, "round_robin"),
        ({"weights": {A: 1}}, "balance="),
        ({"balance": "weighted", "weights": {"http://d:1": 1}}, "not an endpoint"),
        ({"balance": "weighted", "weights": {A: -1}}, "0 or more"),
        ({"balance": "weighted", "weights": {A: 0.5}}, "whole number"),
    ],
    ids=["unknown algorithm", "weights without algorithm", "unknown endpoint", "negative weight", "fractional weight"],
)
def test_invalid_balancing_options_are_refused(options: dict[str, object], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Choice([A, B], **options)  # type: ignore[arg-type]
