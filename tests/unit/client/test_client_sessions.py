"""Idempotent writes (in a session or with an idempotency key): when they are retried, and their outcomes."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest

from kvstore import limits
from kvstore.client import Put
from kvstore.client._retry.sessions import Session
from kvstore.client.client import AsyncClient
from kvstore.client.results import WriteResult
from kvstore.client.retry import Pacing
from kvstore.client.transport import AttemptFailed, Broken, NotSent, Reply, Request, StampedTransport, TimedOut
from kvstore.errors import (
    BadRequest,
    CannotConnect,
    ConnectionLost,
    DeadlineExceeded,
    Discarded,
    IdempotencyConflict,
    IdempotencyExpired,
    InternalError,
    KvError,
    MembersUnreachable,
    NoLeader,
    NoQuorum,
    NotAVoter,
    NotFound,
    Overloaded,
    PreconditionFailed,
    StorageFull,
    TooLarge,
    Unavailable,
)
from tests.support.fakes.scripted_transport import (
    PENDING,
    WRITTEN,
    A,
    B,
    C,
    ScriptedTransport,
    Step,
    by_endpoint,
    client,
    problem,
)
from tests.support.long_cases import long_except

# The value of this header is "session/sequence/floor". The floor is the lowest unfinished sequence number.
SESSION = "KV-Session"
KEY = "Idempotency-Key"
BARE_VALUE = Reply(200, {}, b"v")

Write = Callable[[AsyncClient], Awaitable[WriteResult]]

IDEMPOTENT_WRITES: dict[str, Write] = {
    "session": lambda kv: kv.put(b"k", b"v", if_revision=3),
    "session_all": lambda kv: kv.delete(b"k", level="all"),
    "key": lambda kv: kv.put(b"k", b"v", idempotency_key="mine"),
    "one": lambda kv: kv.put(b"k", b"v", level="one"),
}
UNKNOWN_OUTCOME_STEPS: dict[str, Callable[[], Step]] = {
    "broken": lambda: Broken("reset"),
    "silence": lambda: TimedOut("silence"),
    "timeout": lambda: problem(DeadlineExceeded("not committed in time")),
    "internal": lambda: problem(InternalError("the server failed")),
    "proxy": lambda: Reply(502, {"Content-Type": "text/html"}, b"<html>"),
    "not_json": lambda: Reply(500, {"Content-Type": "application/problem+json"}, b"{"),
}
NOT_APPLIED_STEPS: dict[str, Callable[[], Step]] = {
    "refused": lambda: NotSent("connection refused"),
    "no_leader": lambda: problem(NoLeader("electing")),
    "no_quorum": lambda: problem(NoQuorum("lost")),
    "members": lambda: problem(MembersUnreachable("n3 is away", missing=("n3",))),
    "discarded": lambda: problem(Discarded("another entry")),
    "learner": lambda: problem(NotAVoter("n4 is no voter")),
    "overloaded": lambda: problem(Overloaded("full")),
    "full_disk": lambda: problem(StorageFull("no room")),
}
# The cluster's result for the write, which is the same for every attempt.
FAILURES: list[KvError] = [
    PreconditionFailed("the key's mod_revision is 9"),
    NotFound("the key is absent"),
    IdempotencyConflict("another request"),
    DeadlineExceeded("not on n3", outcome="committed", missing=("n3",)),
]
# One node's rejection of one attempt.
REFUSALS: list[KvError] = [BadRequest("no such level"), TooLarge("the body is larger than 10 bytes")]


def in_order(*steps: Step) -> Callable[[str, int], Step]:
    """A script that plays `steps` in order at any endpoint, and repeats the last one forever."""
    return lambda endpoint, number: steps[min(number, len(steps)) - 1]


class HoldFirstWriteTransport(ScriptedTransport):
    """Holds back the response to the first write until `release` is set."""

    def __init__(self, script: Callable[[str, int], Step]) -> None:
        super().__init__(script)
        self.held = asyncio.Event()
        self.release = asyncio.Event()

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        reply = await super().send(endpoint, request, total_s=total_s, idle_s=idle_s)
        if len(self.attempts) == 1 and not self.held.is_set():
            self.held.set()
            await self.release.wait()
        return reply


class TestEveryFailure:
    @pytest.mark.parametrize("name", IDEMPOTENT_WRITES)
    @pytest.mark.parametrize("failure", UNKNOWN_OUTCOME_STEPS | NOT_APPLIED_STEPS)
    async def test_idempotent_write_fails_over_with_the_same_token(self, name: str, failure: str) -> None:
        response = PENDING if name == "one" else WRITTEN
        net = ScriptedTransport(in_order((UNKNOWN_OUTCOME_STEPS | NOT_APPLIED_STEPS)[failure](), response))

        result = await IDEMPOTENT_WRITES[name](client(net))

        assert result.outcome == ("pending" if name == "one" else "committed")
        assert net.visited == [A, B]
        header = SESSION if name.startswith("session") else KEY
        first, second = net.headers(header)
        assert first is not None
        assert first == second

    @pytest.mark.parametrize("failure", NOT_APPLIED_STEPS)
    async def test_plain_write_fails_over_if_not_applied(self, failure: str) -> None:
        net = ScriptedTransport(in_order(NOT_APPLIED_STEPS[failure](), WRITTEN))
        await client(net, sessions=False).put(b"k", b"v")
        assert net.visited == [A, B]

    @pytest.mark.parametrize("failure", UNKNOWN_OUTCOME_STEPS)
    async def test_plain_write_with_unknown_outcome_is_sent_once(self, failure: str) -> None:
        net = ScriptedTransport(in_order(UNKNOWN_OUTCOME_STEPS[failure](), WRITTEN))

        with pytest.raises((KvError, ConnectionLost)) as caught:
            await client(net, sessions=False).put(b"k", b"v")

        assert isinstance(caught.value, ConnectionLost) or caught.value.outcome == "unknown"
        assert net.visited == [A]
        assert net.openings == 0

    @pytest.mark.parametrize("name", IDEMPOTENT_WRITES)
    @pytest.mark.parametrize("failure", long_except(UNKNOWN_OUTCOME_STEPS, ["broken", "timeout"]))
    @pytest.mark.parametrize("after", NOT_APPLIED_STEPS)
    async def test_unknown_outcome_survives_later_refusals(self, name: str, failure: str, after: str) -> None:
        """The first attempt may have been applied, regardless of the later attempts."""
        net = ScriptedTransport(in_order(UNKNOWN_OUTCOME_STEPS[failure](), NOT_APPLIED_STEPS[after]()))

        with pytest.raises((KvError, ConnectionLost)) as caught:
            await IDEMPOTENT_WRITES[name](client(net))

        assert isinstance(caught.value, ConnectionLost) or caught.value.outcome == "unknown"
        # The refusals may stop at any moment, so the client retries until the deadline.
        assert net.clock_s >= 4.9

    @pytest.mark.parametrize("failure", UNKNOWN_OUTCOME_STEPS)
    @pytest.mark.parametrize("refusal", REFUSALS, ids=lambda error: type(error).__name__)
    async def test_rejected_retry_leaves_earlier_attempt_unknown(self, failure: str, refusal: KvError) -> None:
        net = ScriptedTransport(in_order(UNKNOWN_OUTCOME_STEPS[failure](), problem(refusal)))
        with pytest.raises((KvError, ConnectionLost)) as caught:
            await client(net).put(b"k", b"v")
        assert isinstance(caught.value, ConnectionLost) or caught.value.outcome == "unknown"
        assert net.visited == [A, B]

    @pytest.mark.parametrize("name", IDEMPOTENT_WRITES)
    @pytest.mark.parametrize("final_error", FAILURES, ids=lambda error: type(error).__name__)
    @pytest.mark.parametrize("failure", UNKNOWN_OUTCOME_STEPS)
    async def test_definite_result_of_a_retry_is_final(self, name: str, final_error: KvError, failure: str) -> None:
        net = ScriptedTransport(in_order(UNKNOWN_OUTCOME_STEPS[failure](), problem(final_error)))
        with pytest.raises(type(final_error)) as caught:
            await IDEMPOTENT_WRITES[name](client(net))
        assert caught.value.outcome == final_error.outcome
        assert net.visited == [A, B]

    @pytest.mark.parametrize("refusal", [*FAILURES, *REFUSALS], ids=lambda error: type(error).__name__)
    async def test_definite_first_response_is_not_retried(self, refusal: KvError) -> None:
        net = ScriptedTransport(in_order(problem(refusal)))
        with pytest.raises(type(refusal)):
            await client(net).put(b"k", b"v")
        assert net.visited == [A]

    async def test_proxy_errors_everywhere_fail_before_the_deadline(self) -> None:
        net = ScriptedTransport(in_order(UNKNOWN_OUTCOME_STEPS["proxy"]()))
        with pytest.raises(InternalError):
            await client(net).put(b"k", b"v", idempotency_key="mine")
        assert net.clock_s < 0.5

    async def test_retry_errors_are_noted_on_an_unknown_outcome(self) -> None:
        away = problem(MembersUnreachable("n1 is away", missing=("n1",)))
        net = ScriptedTransport(by_endpoint(a=TimedOut("silence"), b=away, c=away))

        with pytest.raises(DeadlineExceeded) as caught:
            await client(net).put(b"k", b"v", level="all", idempotency_key="mine")

        assert caught.value.outcome == "unknown"
        assert caught.value.__notes__ == ["A retry failed with: n1 is away."]

    async def test_silent_node_costs_one_attempt_timeout(self) -> None:
        net = ScriptedTransport(by_endpoint(a=TimedOut("silence"), b=WRITTEN))
        await client(net).put(b"k", b"v")
        assert net.clock_s == limits.WRITE_ATTEMPT_S_MAX
        assert net.attempts[0][1].query == "level=quorum&timeout_ms=4500"

    async def test_single_endpoint_gets_the_whole_timeout(self) -> None:
        net = ScriptedTransport(by_endpoint(a=TimedOut("silence")))
        with pytest.raises(DeadlineExceeded) as caught:
            await client(net, A).put(b"k", b"v")
        assert caught.value.outcome == "unknown"
        assert net.granted == [(5.0, 5.0)]


class TestSessions:
    async def test_session_opens_with_first_write_that_needs_it(self) -> None:
        net = ScriptedTransport(by_endpoint(a=WRITTEN))
        kv = client(net)
        assert net.openings == 0

        for _ in range(3):
            await kv.put(b"k", b"v")
        await kv.delete(b"k", level="all")

        assert net.openings == 1
        assert net.headers(SESSION) == ["1/1/1", "1/2/2", "1/3/3", "1/4/4"]

    async def test_concurrent_writes_open_one_session(self) -> None:
        net = ScriptedTransport(by_endpoint(a=WRITTEN))
        kv = client(net)
        await asyncio.gather(*(kv.put(b"k%d" % number, b"v") for number in range(20)))
        assert net.openings == 1
        assert sorted(int(str(header).split("/")[1]) for header in net.headers(SESSION)) == list(range(1, 21))

    async def test_other_writes_open_no_session(self) -> None:
        net = ScriptedTransport(in_order(PENDING, WRITTEN))
        kv = client(net)

        await kv.put(b"k", b"v", level="one")
        await kv.put(b"k", b"v", idempotency_key="mine")
        await client(net, sessions=False).put(b"k", b"v")

        assert net.openings == 0
        assert net.headers(SESSION) == [None, None, None]
        assert net.headers(KEY)[1:] == ["mine", None]

    async def test_each_level_one_write_has_its_own_idempotency_key(self) -> None:
        net = ScriptedTransport(in_order(PENDING))
        kv = client(net)

        results = [await kv.put(b"k", b"v", level="one"), await kv.delete(b"k", level="one")]

        for result in results:
            assert (result.outcome, result.revision, result.receipt) == ("pending", None, "n1.e1.1")
        keys = net.headers(KEY)
        assert None not in keys
        assert len(set(keys)) == 2

    @pytest.mark.parametrize(
        "key",
        ["", " x", "x\n", "x" * 257, "a\x00b"],
        ids=["empty", "leading space", "newline", "too long", "null byte"],
    )
    async def test_invalid_idempotency_key_is_never_sent(self, key: str) -> None:
        net = ScriptedTransport(in_order(WRITTEN))
        with pytest.raises(BadRequest):
            await client(net).put(b"k", b"v", idempotency_key=key)
        assert net.attempts == []

    @pytest.mark.parametrize("failure", UNKNOWN_OUTCOME_STEPS)
    async def test_opening_a_session_is_retried(self, failure: str) -> None:
        session = Reply(201, {"Content-Type": "application/json"}, b'{"session":41}')
        net = ScriptedTransport(in_order(WRITTEN), in_order(UNKNOWN_OUTCOME_STEPS[failure](), session))
        await client(net).put(b"k", b"v")
        assert net.openings == 2
        assert net.headers(SESSION) == ["41/1/1"]

    @pytest.mark.parametrize(
        ("step", "expected"),
        [
            pytest.param(NotSent("connection refused"), CannotConnect, id="refused"),
            pytest.param(problem(NoQuorum("lost")), NoQuorum, id="no quorum"),
            pytest.param(problem(NoLeader("electing")), NoLeader, id="no leader"),
            pytest.param(problem(Overloaded("too many sessions")), Overloaded, id="overloaded"),
            pytest.param(Broken("reset"), Unavailable, id="broken"),
            pytest.param(TimedOut("silence"), Unavailable, id="silence"),
            pytest.param(problem(DeadlineExceeded("late")), Unavailable, id="timeout"),
            pytest.param(UNKNOWN_OUTCOME_STEPS["proxy"](), InternalError, id="proxy"),
        ],
    )
    async def test_write_is_not_applied_if_session_cannot_open(self, step: Step, expected: type[Exception]) -> None:
        net = ScriptedTransport(in_order(WRITTEN), in_order(step))
        kv = client(net)

        errors = await asyncio.gather(*(kv.put(b"k", b"v") for _ in range(3)), return_exceptions=True)

        assert {type(error) for error in errors} == {expected}
        assert len({id(error) for error in errors}) == 3
        assert all(isinstance(error, CannotConnect) or error.outcome == "not_applied" for error in errors)
        assert net.attempts == []

    @pytest.mark.parametrize("batch", [False, True], ids=["put", "batch"])
    async def test_slow_client_reports_why_the_session_did_not_open(self, batch: bool) -> None:
        net = ScriptedTransport(in_order(WRITTEN), in_order(problem(Overloaded("too many connections"))))

        def now() -> float:
            net.clock_s += 10.0  # more than the timeout passes between any two readings
            return net.clock_s

        kv = AsyncClient([A], timeout_s=5.0, transport=net, pacing=Pacing(now=now, sleep=net.sleep))

        if batch:
            (error,) = await kv.batch([Put(b"k", b"v")])
        else:
            (error,) = await asyncio.gather(kv.put(b"k", b"v"), return_exceptions=True)

        assert isinstance(error, Overloaded)

    @pytest.mark.parametrize("batch", [False, True], ids=["puts", "batch"])
    async def test_silence_of_a_later_opening_does_not_hide_why_a_node_refused(self, batch: bool) -> None:
        net = ScriptedTransport(in_order(WRITTEN), in_order(problem(Overloaded("keys are deleted")), TimedOut("late")))
        kv = client(net)

        if batch:
            errors = await kv.batch([Put(b"a", b"v"), Put(b"b", b"v")])
        else:
            errors = await asyncio.gather(kv.put(b"a", b"v"), kv.put(b"b", b"v"), return_exceptions=True)

        assert net.openings > 1
        assert [(error.detail, error.outcome) for error in errors] == [("keys are deleted", "not_applied")] * 2

    async def test_after_a_failed_opening_the_next_write_tries_again(self) -> None:
        session = Reply(201, {"Content-Type": "application/json"}, b'{"session":5}')
        net = ScriptedTransport(in_order(WRITTEN), in_order(*[problem(NoQuorum("lost"))] * 12, session))
        kv = client(net)

        with pytest.raises(NoQuorum):
            await kv.put(b"k", b"v")
        await kv.put(b"k", b"v")

        assert net.headers(SESSION) == ["5/1/1"]

    async def test_cancelled_write_does_not_abort_the_shared_opening(self) -> None:
        net = ScriptedTransport(in_order(WRITTEN))
        kv = client(net)
        cancelled, patient = (asyncio.create_task(kv.put(b"k", b"v")) for _ in range(2))
        await asyncio.sleep(0)

        cancelled.cancel()
        assert (await patient).revision == 7
        assert net.headers(SESSION) == ["1/1/1"]

    async def test_unapplied_write_is_resent_in_a_new_session_after_expiry(self) -> None:
        """The session expired while the client was idle. The only attempt was not applied, so resending is safe."""
        net = ScriptedTransport(in_order(WRITTEN, problem(IdempotencyExpired("the session has expired")), WRITTEN))
        kv = client(net)
        await kv.put(b"k", b"v")
        assert (await kv.put(b"k", b"w")).revision == 7
        assert net.headers(SESSION) == ["1/1/1", "1/2/2", "2/1/1"]

    async def test_expired_session_is_replaced_within_the_time_that_is_left(self) -> None:
        busy = problem(Overloaded("busy"), retry_after="40")
        net = ScriptedTransport(in_order(busy, problem(IdempotencyExpired("expired")), WRITTEN))
        await client(net, A, timeout_s=60.0).put(b"k", b"v")
        assert net.opening_timeouts_s == [60.0, 20.0]
        assert net.granted[-1] == (20.0, 20.0)

    async def test_write_outlasts_the_opening_of_a_write_with_a_shorter_timeout(self) -> None:
        session = Reply(201, {"Content-Type": "application/json"}, b'{"session":5}')
        kv = client(ScriptedTransport(in_order(WRITTEN), in_order(TimedOut("silence"), session)), A)
        short, long = await asyncio.gather(kv.put("k", "v", timeout_s=0.1), kv.put("k", "v"), return_exceptions=True)
        assert (short.outcome, long.outcome) == ("not_applied", "committed")

    async def test_session_is_replaced_only_after_idleness_that_may_have_expired_it(self) -> None:
        net = ScriptedTransport(in_order(WRITTEN))
        kv = client(net)

        for idle_s in (0, 40, 40, 55):
            net.clock_s += idle_s
            await kv.put(b"k", b"v")

        assert net.headers(SESSION) == ["1/1/1", "1/2/2", "1/3/3", "2/1/1"]

    async def test_session_expiry_after_an_unknown_attempt_gives_an_unknown_outcome(self) -> None:
        net = ScriptedTransport(in_order(Broken("reset"), problem(IdempotencyExpired("expired")), WRITTEN))
        kv = client(net)

        with pytest.raises(IdempotencyExpired) as caught:
            await kv.put(b"k", b"v")
        assert caught.value.outcome == "unknown"

        await kv.put(b"k", b"v")
        assert net.headers(SESSION) == ["1/1/1", "1/1/1", "2/1/1"]

    async def test_repeated_expiry_fails_after_one_new_session(self) -> None:
        net = ScriptedTransport(in_order(problem(IdempotencyExpired("expired"))))
        with pytest.raises(IdempotencyExpired) as caught:
            await client(net).put(b"k", b"v")
        assert caught.value.outcome == "not_applied"
        assert net.openings == 2

    async def test_close_releases_the_session_once(self) -> None:
        net = ScriptedTransport(in_order(WRITTEN))
        async with client(net) as kv:
            await kv.put(b"k", b"v")
        await kv.close()
        assert net.closed == ["/v1/sessions/1"]

    async def test_close_keeps_unopened_or_busy_session_untouched(self) -> None:
        net = HoldFirstWriteTransport(in_order(WRITTEN))
        async with client(net):
            pass

        busy = client(net)
        writing = asyncio.create_task(busy.put(b"k", b"v"))
        await net.held.wait()
        await busy.close()
        assert net.closed == []

        net.release.set()
        await writing

    async def test_close_aborts_a_pending_session_opening(self) -> None:
        held = asyncio.Event()

        class HangingTransport(ScriptedTransport):
            async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
                await held.wait()
                raise AssertionError

        kv = client(HangingTransport(in_order(WRITTEN)))
        writing = asyncio.create_task(kv.put(b"k", b"v"))
        await asyncio.sleep(0)
        await asyncio.sleep(0)

        await kv.close()
        with pytest.raises(Unavailable, match="the client was closed"):
            await writing

    @pytest.mark.parametrize(
        "response",
        [problem(NoQuorum("lost")), Broken("reset"), TimedOut("silence")],
        ids=["no quorum", "broken", "timeout"],
    )
    async def test_closing_never_takes_long_and_never_fails(self, response: Step) -> None:
        class FailingCloseTransport(ScriptedTransport):
            async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
                if request.method == "DELETE":
                    self.clock_s += min(total_s, idle_s) if isinstance(response, TimedOut) else 0.0
                    if isinstance(response, AttemptFailed):
                        raise response
                    return response
                return await super().send(endpoint, request, total_s=total_s, idle_s=idle_s)

        net = FailingCloseTransport(in_order(WRITTEN))
        async with client(net) as kv:
            await kv.put(b"k", b"v")
        assert net.clock_s <= limits.SESSION_CLOSE_S_MAX


class TestFloors:
    async def test_session_floor_is_the_lowest_outstanding_sequence_number(self) -> None:
        session = Session(number=9)
        first, second, third = [await session.take(timeout_s=1) for _ in range(3)]
        assert [session.header(each) for each in (first, second, third)] == ["9/1/1", "9/2/1", "9/3/1"]

        session.retire(second)
        assert session.header(third) == "9/3/1"

        session.retire(first)
        assert session.header(third) == "9/3/3"

        session.retire(third)
        assert await session.take(timeout_s=1) == 4
        assert session.header(4) == "9/4/4"

    @pytest.mark.parametrize("seed", range(20))
    async def test_session_floor_never_passes_an_outstanding_call(self, seed: int) -> None:
        rng = random.Random(seed)
        session = Session(number=1)
        outstanding: set[int] = set()

        async def call() -> None:
            sequence = await session.take(timeout_s=5)
            outstanding.add(sequence)
            for _ in range(rng.randrange(6)):
                floor = int(session.header(sequence).split("/")[2])
                assert floor == min(outstanding)
                await asyncio.sleep(0)
            outstanding.remove(sequence)
            session.retire(sequence)

        await asyncio.gather(*(call() for _ in range(200)))
        assert (session.outstanding, session.floor) == (0, 201)

    async def test_session_floor_advances_past_a_call_with_unknown_outcome(self) -> None:
        net = ScriptedTransport(lambda endpoint, number: WRITTEN if number > 3 else TimedOut("silence"))
        kv = client(net)

        with pytest.raises(DeadlineExceeded):
            await kv.put(b"k", b"v")
        await kv.put(b"k", b"v")

        assert net.headers(SESSION) == ["1/1/1"] * 3 + ["1/2/2"]

    async def test_session_floor_advances_past_a_cancelled_call(self) -> None:
        net = HoldFirstWriteTransport(in_order(WRITTEN))
        kv = client(net)
        stuck = asyncio.create_task(kv.put(b"k", b"v"))
        await net.held.wait()

        stuck.cancel()
        await asyncio.gather(stuck, return_exceptions=True)
        await kv.put(b"k", b"v")

        assert net.headers(SESSION) == ["1/1/1", "1/2/2"]

    async def test_sequence_stays_within_the_window_above_the_floor(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The floor is the lowest unfinished sequence number.

        One slow call holds it down and blocks later calls, even if few are outstanding.
        """
        monkeypatch.setattr(limits, "CLIENT_SESSION_WRITES_MAX", 4)
        session = Session(number=1)
        slow = await session.take(timeout_s=1)
        for _ in range(3):
            session.retire(await session.take(timeout_s=1))

        waiting = [asyncio.create_task(session.take(timeout_s=1)) for _ in range(6)]
        await asyncio.sleep(0)
        assert (session.outstanding, session.floor) == (1, slow)

        session.retire(slow)
        await asyncio.sleep(0)
        assert [task.result() for task in waiting[:4]] == [5, 6, 7, 8]
        assert not waiting[4].done()

        session.retire(5)
        session.retire(6)
        assert [await task for task in waiting[4:]] == [9, 10]

    async def test_timed_out_or_cancelled_waiter_gives_up_its_slot(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(limits, "CLIENT_SESSION_WRITES_MAX", 1)
        session = Session(number=1)
        first = await session.take(timeout_s=1)

        with pytest.raises(Overloaded) as caught:
            await session.take(timeout_s=0.01)
        assert caught.value.outcome == "not_applied"

        leaving, staying = (asyncio.create_task(session.take(timeout_s=5)) for _ in range(2))
        await asyncio.sleep(0)
        session.retire(first)
        # It is cancelled after it has already been granted its slot.
        leaving.cancel()
        await asyncio.gather(leaving, return_exceptions=True)

        assert await staying == 3
        assert session.outstanding == 1

    async def test_number_of_waiters_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(limits, "CLIENT_SESSION_WRITES_MAX", 1)
        monkeypatch.setattr(limits, "CLIENT_WRITES_WAITING_MAX", 1)
        session = Session(number=1)
        await session.take(timeout_s=1)
        waiting = asyncio.create_task(session.take(timeout_s=5))
        await asyncio.sleep(0)

        with pytest.raises(Overloaded):
            await session.take(timeout_s=5)
        waiting.cancel()


class TestReceipts:
    @staticmethod
    def receipt(state: str, revision: str = "null") -> Reply:
        body = f'{{"id":"n1.e1.1","level":"one","state":"{state}","revision":{revision},"reason":null}}'
        return Reply(200, {"Content-Type": "application/json"}, body.encode())

    async def test_wait_receipt_polls_with_backoff_until_decided(self) -> None:
        net = ScriptedTransport(in_order(*[self.receipt("pending")] * 4, self.receipt("committed", "12")))
        receipt = await client(net).wait_receipt("n1.e1.1")
        assert (receipt.state, receipt.revision) == ("committed", 12)
        assert net.attempts[0][1].path == "/v1/receipts/n1.e1.1"
        assert net.pauses == [0.02, 0.04, 0.08, 0.16]

    async def test_wait_receipt_returns_pending_at_the_deadline(self) -> None:
        net = ScriptedTransport(in_order(self.receipt("pending")))
        receipt = await client(net).wait_receipt("n1.e1.1", timeout_s=4)
        assert receipt.state == "pending"
        assert net.clock_s <= 4
        assert max(net.pauses) == limits.RECEIPT_POLL_S_MAX

    async def test_wait_receipt_retries_an_unreachable_origin(self) -> None:
        away = problem(MembersUnreachable("only n1 can tell", read=True))
        net = ScriptedTransport(lambda endpoint, number: away if number < 40 else self.receipt("superseded"))
        assert (await client(net).wait_receipt("n1.e1.1", timeout_s=30)).state == "superseded"

        net = ScriptedTransport(in_order(away))
        with pytest.raises(MembersUnreachable):
            await client(net).wait_receipt("n1.e1.1", timeout_s=2)
        assert net.clock_s <= 2.1

    async def test_receipt_returns_pending_without_waiting(self) -> None:
        net = ScriptedTransport(in_order(self.receipt("pending")))
        assert (await client(net).receipt("a/b")).state == "pending"
        assert net.attempts[0][1].path == "/v1/receipts/a%2Fb"


class TestStamps:
    @staticmethod
    async def stamps_sent(*stamps: str | None) -> list[str | None]:
        """The KV-Stamp header of each request, when the responses carry `stamps`."""
        headers = {"Content-Type": "application/json"}
        replies = [
            BARE_VALUE._replace(headers=headers if stamp is None else {**headers, "KV-Stamp": stamp})
            for stamp in stamps
        ]
        net = ScriptedTransport(in_order(*replies))
        kv = client(net)

        for _ in stamps:
            await kv.get_value(b"k")
        return net.headers("KV-Stamp")

    async def test_highest_stamp_is_sent_with_every_request(self) -> None:
        sent = await self.stamps_sent("5.1.n1.0", "5.0.n2.9", None, "6.0.n1.0", "5.9.n1.0")
        assert sent == [None, "5.1.n1.0", "5.1.n1.0", "5.1.n1.0", "6.0.n1.0"]

    @pytest.mark.parametrize("level", ["one", "quorum"])
    async def test_stamp_from_the_future_is_dropped_once_a_write_gets_a_lower_one(self, level) -> None:
        stamps = ["9000000.0.n1.0", "5.0.n2.0", "6.0.n1.0", "7.0.n1.0"]
        replies = (WRITTEN._replace(headers={**WRITTEN.headers, "KV-Stamp": stamp}) for stamp in stamps)
        net = ScriptedTransport(in_order(*replies))
        kv = client(net)

        for _ in stamps:
            await kv.put(b"k", b"v", level=level)

        assert net.headers("KV-Stamp") == [None, *stamps[:-1]]

    async def test_stamp_fields_are_compared_numerically(self) -> None:
        assert (await self.stamps_sent("9.0.n1.0", "10.0.n1.0", "9.9.n1.0"))[2] == "10.0.n1.0"

    @pytest.mark.parametrize(
        "malformed", ["", "soon", "1.2.n1", "1.2.n1.x", "1" * 19 + ".0.n1.0", "1.0.n1.0\r\nEvil: 1"]
    )
    async def test_malformed_stamp_is_not_echoed(self, malformed: str) -> None:
        assert await self.stamps_sent(malformed, None) == [None, None]

    async def test_stamp_of_an_error_response_is_used_too(self) -> None:
        refusal = problem(NoLeader("electing"))
        stamped = refusal._replace(headers={**refusal.headers, "KV-Stamp": "7.0.n1.0"})
        net = ScriptedTransport(in_order(stamped, WRITTEN))
        await client(net).put(b"k", b"v")
        assert net.headers("KV-Stamp") == [None, "7.0.n1.0"]

    async def test_stamps_can_be_disabled(self) -> None:
        net = ScriptedTransport(in_order(BARE_VALUE._replace(headers={"KV-Stamp": "5.0.n1.0"})))
        quiet = AsyncClient([A, B, C], stamps=False, transport=net)
        for _ in range(2):
            await quiet.get_value(b"k")
        assert net.headers("KV-Stamp") == [None, None]

    async def test_closing_the_client_closes_its_transport(self) -> None:
        closed = []

        class CloseRecorder(ScriptedTransport):
            async def close(self) -> None:
                closed.append(True)

        await StampedTransport(CloseRecorder(in_order(WRITTEN))).close()
        assert closed == [True]
