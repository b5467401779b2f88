"""A run fails if a successful write reports fewer acknowledgements than its level requires."""

import asyncio
import io
import random
from unittest.mock import AsyncMock

import pytest

from kvjepsen.checking import acks
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import Recorder
from kvjepsen.run.evaluation import run_checks, run_verdict
from kvjepsen.workloads.workload import Worker, WorkloadContext
from kvstore.client import WriteResult
from kvstore.model.primitives import Level
from tests.support.harness.recorded import parse_history


async def record_write(sink, *, required, acked, revision=1):
    """Return the worker that has recorded one write with this response."""
    worker = Worker(WorkloadContext(Recorder(sink), {}, 1, asyncio.Event()), "c", "n1", None, random.Random(1))
    response = WriteResult(b"a", revision, revision, Level.QUORUM, required, acked, "committed", None)
    await worker.write("write", "set/a", 1, AsyncMock(return_value=response))
    return worker


@pytest.mark.parametrize(("acked", "verdict"), [(0, "failed"), (1, "failed"), (2, "passed"), (3, "passed")])
async def test_run_fails_if_acked_is_below_required(acked, verdict):
    sink = io.BytesIO()
    await record_write(sink, required=2, acked=acked)

    checks = run_checks(parse_history(sink), workloads=[])

    assert run_verdict(checks, reasons=[], problem=None) == verdict


async def test_response_to_a_write_at_one_is_still_checked_after_its_receipt():
    sink = io.BytesIO()
    worker = await record_write(sink, required=1, acked=0, revision=None)
    worker.context.recorder.ok(worker.last_invocation, revision=1)

    (finding,) = acks.check(parse_history(sink)).findings

    assert finding.problem == "a write of 'set/a' succeeded with 0 of 1 required acknowledgements"
    assert finding.ops == (worker.last_invocation.i,)


async def test_history_without_the_numbers_loads_and_decides_nothing():
    sink = io.BytesIO()
    await record_write(sink, required=0, acked=0)

    assert b"acked" not in sink.getvalue()
    assert acks.check(parse_history(sink)).verdict is Verdict.UNKNOWN
