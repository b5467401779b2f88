"""The harness records each Redis reply in the history with exactly the outcome that the reply proves."""

import asyncio
import io
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest

from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import ABSENT, UNMET, History, Operation, Recorder
from kvjepsen.run import evaluation
from kvjepsen.workloads import WORKLOADS, redis
from kvjepsen.workloads.redis import RedisRegister
from kvjepsen.workloads.workload import ReadResult, Worker, WorkloadContext
from kvstore.client import AsyncClient
from tests.support.fakes.scripted_redis import ScriptedRedisServer
from tests.support.harness.recorded import parse_history

OK = b"+OK\r\n"
NIL = b"$-1\r\n"
QUEUED = b"+QUEUED\r\n"
NO_ARRAY = b"*-1\r\n"
EXEC_OK_REPLY = b"*1\r\n+OK\r\n"
KEY = "register/0"

Scenario = Callable[[Worker], Awaitable[object]]


def bulk_reply(number: int) -> bytes:
    return b"$%d\r\n%d\r\n" % (len(str(number)), number)


@dataclass
class RecordingWorker:
    server: ScriptedRedisServer
    worker: Worker
    sink: io.BytesIO

    def history(self) -> History:
        return parse_history(self.sink)

    def last(self) -> Operation:
        return self.history().operations[-1]


@asynccontextmanager
async def recording_worker(*script: bytes | None, seed: int = 0) -> AsyncIterator[RecordingWorker]:
    """A worker connected to a server that sends these replies."""
    sink = io.BytesIO()
    server = ScriptedRedisServer(*script)
    context = WorkloadContext(Recorder(sink), {"n1": "http://127.0.0.1:1"}, seed, asyncio.Event(), protocols=("redis",))
    async with server.open() as client, AsyncClient(["http://127.0.0.1:1"]) as http:
        yield RecordingWorker(server, Worker(context, "register-0", "n1", http, random.Random(seed), client), sink)


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WRITE_S_MAX", "READ_S_MAX", "_LONG_TIMEOUT_S"):
        monkeypatch.setattr(redis, name, 0.3)


@pytest.mark.parametrize(
    ("reply", "outcome", "error"),
    [
        (OK, "ok", None),
        (b"-NOQUORUM x\r\n", "fail", "no_quorum"),
        (b"-UNKNOWNOUTCOME x\r\n", "info", "timeout"),
        (b"-WHATEVER x\r\n", "info", "internal"),
        (None, "info", "ConnectionLost"),
        (b"", "info", "timeout"),
    ],
)
async def test_write_is_recorded_as_ok_fail_or_info(reply: bytes | None, outcome: str, error: str | None) -> None:
    async with recording_worker(reply, OK) as recording:
        await RedisRegister(recording.worker).write(KEY, 1, "quorum")
        assert (recording.last().outcome, recording.last().error, recording.last().revision) == (outcome, error, None)

        await RedisRegister(recording.worker).write(KEY, 2, "quorum")
        first, second = recording.history().operations
        assert (first.process == second.process) is (outcome != "info")
        assert recording.server.commands == [b"SET register/0 1", b"SET register/0 2"]


async def test_write_fails_when_no_server_listens() -> None:
    async with recording_worker() as recording:
        recording.worker.redis = redis.RedisClient("127.0.0.1:1")
        await RedisRegister(recording.worker).write(KEY, 1, "quorum")
    assert (recording.last().outcome, recording.last().error) == ("fail", "CannotConnect")


async def test_level_not_met_reply_is_recorded_as_an_applied_write() -> None:
    async with recording_worker(OK, b"-LEVELNOTMET x\r\n", OK) as recording:
        await RedisRegister(recording.worker).write(KEY, 1, "all")
        assert (recording.last().outcome, recording.last().error) == ("ok", "timeout")
        assert recording.server.commands == [b"KV.LEVEL all", b"SET register/0 1", b"KV.LEVEL quorum"]


async def test_level_one_read_is_wrapped_in_readonly_and_readwrite() -> None:
    async with recording_worker(OK, bulk_reply(7), OK) as recording:
        assert await RedisRegister(recording.worker).read(KEY, "one", 5) == ReadResult(7)
        assert recording.server.commands == [b"READONLY", b"GET register/0", b"READWRITE"]
        assert (recording.last().level, recording.last().shown) == ("one", 7)


@pytest.mark.parametrize("reply", [None, b"", b"-TIMEOUT x\r\n"])
async def test_read_without_a_reply_observes_nothing(reply: bytes | None) -> None:
    async with recording_worker(reply) as recording:
        assert await RedisRegister(recording.worker).read(KEY, "quorum", 0.3) is None
    assert recording.last().outcome == "fail"


@pytest.mark.parametrize(
    ("script", "outcome", "error", "last"),
    [
        pytest.param([OK, bulk_reply(1), OK, QUEUED, EXEC_OK_REPLY], "ok", None, b"EXEC", id="swapped"),
        pytest.param([OK, bulk_reply(1), OK, QUEUED, NO_ARRAY], "fail", UNMET, b"EXEC", id="changed after WATCH"),
        pytest.param([OK, bulk_reply(3), OK], "fail", UNMET, b"UNWATCH", id="another value"),
        pytest.param([OK, None], "fail", "NothingWritten", b"GET register/0", id="GET lost"),
        pytest.param([b"-NOLEADER x\r\n", NIL], "fail", "NothingWritten", b"GET register/0", id="WATCH refused"),
        pytest.param([OK, bulk_reply(1), OK, QUEUED, None], "info", "ConnectionLost", b"EXEC", id="EXEC lost"),
        pytest.param([OK, bulk_reply(1), OK, QUEUED, b""], "info", "timeout", b"EXEC", id="EXEC unanswered"),
        pytest.param(
            [OK, bulk_reply(1), OK, QUEUED, b"-UNKNOWNOUTCOME x\r\n"], "info", "timeout", b"EXEC", id="unknown outcome"
        ),
        pytest.param([OK, bulk_reply(1), OK, QUEUED, b"-NOQUORUM x\r\n"], "fail", "no_quorum", b"EXEC", id="no quorum"),
        pytest.param(
            [OK, bulk_reply(1), OK, b"-ERR x\r\n", b"-EXECABORT x\r\n"], "fail", "bad_request", b"EXEC", id="aborted"
        ),
    ],
)
async def test_compare_and_set_uses_watch_and_exec(
    script: list[bytes | None], outcome: str, error: str | None, last: bytes
) -> None:
    async with recording_worker(*script) as recording:
        await RedisRegister(recording.worker).cas(KEY, ReadResult(1), 2, "quorum")
        assert (recording.last().f, recording.last().value) == ("cas", [1, 2])
        assert (recording.last().outcome, recording.last().error) == (outcome, error)
        assert recording.server.commands[-1] == last


async def test_watch_is_cleared_when_its_key_cannot_be_read() -> None:
    async with recording_worker(OK, b"-TIMEOUT x\r\n", OK, bulk_reply(1), OK, QUEUED, EXEC_OK_REPLY) as recording:
        for key in (KEY, "register/1"):
            await RedisRegister(recording.worker).cas(key, ReadResult(1), 2, "quorum")
        assert [op.outcome for op in recording.history().operations] == ["fail", "ok"]
        assert recording.server.connections == 2


async def test_absent_key_is_created_by_set_nx_or_watch_and_exec() -> None:
    seen = set()
    for seed in range(8):
        async with recording_worker(OK, NIL, OK, QUEUED, EXEC_OK_REPLY, seed=seed) as recording:
            await RedisRegister(recording.worker).cas(KEY, ReadResult(None), 2, "quorum")
            assert recording.last().outcome == "ok"
            seen.add(recording.server.commands[0])
    assert seen == {b"SET register/0 2 NX", b"WATCH register/0"}


async def test_failed_precondition_is_recorded_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    async with recording_worker(NIL, b":0\r\n") as recording:
        monkeypatch.setattr(recording.worker.rng, "random", lambda: 0.0)
        await RedisRegister(recording.worker).cas(KEY, ReadResult(None), 2, "quorum")
        await RedisRegister(recording.worker).delete(KEY, "quorum")
    assert [(op.f, op.outcome, op.error) for op in recording.history().operations] == [
        ("cas", "fail", UNMET),
        ("delete", "fail", ABSENT),
    ]


async def test_increment_records_the_counter_value_and_is_not_resent() -> None:
    async with recording_worker(b":7\r\n", None, b":9\r\n") as recording:
        for amount in (1, 2, 1):
            await redis.increment(recording.worker, "counter/redis/0", amount)

        assert [(op.outcome, op.value, op.shown) for op in recording.history().operations] == [
            ("ok", 1, {"stands": 7}),
            ("info", 2, 2),
            ("ok", 1, {"stands": 9}),
        ]
        assert recording.server.commands == [
            b"INCR counter/redis/0",
            b"INCRBY counter/redis/0 2",
            b"INCR counter/redis/0",
        ]


def failed_checks(found: History, workload: str) -> set[str]:
    checks = evaluation.run_checks(found, [WORKLOADS[workload]])
    return {check.name for _, check in checks if check.result.verdict is Verdict.INVALID}


async def _write_and_read(worker: Worker) -> None:
    await RedisRegister(worker).write(KEY, 1, "quorum")
    await RedisRegister(worker).write(KEY, 2, "quorum")
    await RedisRegister(worker).read(KEY, "quorum", 5)


async def _cas_twice(worker: Worker) -> None:
    await RedisRegister(worker).write(KEY, 1, "quorum")
    for new in (2, 3):
        await RedisRegister(worker).cas(KEY, ReadResult(1), new, "quorum")


async def _read_at_one(worker: Worker) -> None:
    await RedisRegister(worker).write(KEY, 1, "quorum")
    await RedisRegister(worker).read(KEY, "one", 5)


async def _increment_twice(worker: Worker) -> None:
    for _ in range(2):
        await redis.increment(worker, "counter/redis/0", 1)


@pytest.mark.parametrize(
    ("scenario", "right", "lie", "check"),
    [
        pytest.param(
            _write_and_read, [OK, OK, bulk_reply(2)], [OK, OK, bulk_reply(1)], "linearizable", id="stale read"
        ),
        pytest.param(
            _write_and_read,
            [OK, OK, bulk_reply(2)],
            [OK, b"-NOQUORUM x\r\n", bulk_reply(2)],
            "linearizable",
            id="refused write is read",
        ),
        pytest.param(
            _cas_twice,
            [OK, OK, bulk_reply(1), OK, QUEUED, EXEC_OK_REPLY, OK, bulk_reply(2), OK],
            [OK, OK, bulk_reply(1), OK, QUEUED, EXEC_OK_REPLY, OK, bulk_reply(1), OK, QUEUED, EXEC_OK_REPLY],
            "linearizable",
            id="two swaps of one value",
        ),
        pytest.param(
            _read_at_one,
            [b"-NOQUORUM x\r\n", OK, NIL, OK],
            [b"-NOQUORUM x\r\n", OK, bulk_reply(1), OK],
            "at one",
            id="refused write is read at one",
        ),
        pytest.param(_increment_twice, [b":1\r\n", b":2\r\n"], [b":1\r\n", b":1\r\n"], "counter", id="lost increment"),
        pytest.param(_increment_twice, [None, b":2\r\n"], [None, b":3\r\n"], "counter", id="increment applied twice"),
    ],
)
async def test_only_a_server_with_wrong_replies_fails_the_check(
    scenario: Scenario, right: list[bytes | None], lie: list[bytes | None], check: str
) -> None:
    workload = "counter" if check == "counter" else "register"
    for script, expected in ((right, set()), (lie, {check})):
        async with recording_worker(*script) as recording:
            await scenario(recording.worker)
        assert failed_checks(recording.history(), workload) == expected
