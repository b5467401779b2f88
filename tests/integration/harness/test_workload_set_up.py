"""A workload reports no violation if a request that prepares its checks fails, or if an earlier run has left traces."""

import asyncio
import io

import pytest

from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import History, Recorder
from kvjepsen.run.access import NO_CREDENTIALS
from kvjepsen.run.attach import require_unused_keys
from kvjepsen.run.plan import BadPlan, Plan
from kvjepsen.workloads import WORKLOADS, watch
from kvjepsen.workloads.workload import WorkloadContext
from kvstore.client import AsyncClient
from kvstore.errors import CannotConnect, DeadlineExceeded, InternalError, StorageFull
from tests.support.harness.recorded import parse_history

OPERATIONS = 40


async def run_workload(name: str, endpoint: str) -> tuple[Verdict, History]:
    """Run the workload until OPERATIONS have succeeded, make its final reads, and check it."""
    sink = io.BytesIO()
    context = WorkloadContext(Recorder(sink), {"n1": endpoint}, seed=1, stop=asyncio.Event())
    workload = WORKLOADS[name](context, 2_000)

    load = asyncio.create_task(workload.run())
    while not load.done() and context.counts["ok"] < OPERATIONS:
        await asyncio.sleep(0.01)
    context.stop.set()
    await load

    await workload.prepare_final_reads()
    await workload.run_final_reads()
    history = parse_history(sink)
    (check,) = workload.checks(history)
    return check.result.verdict, history


@pytest.mark.parametrize(
    ("error", "applied", "outcomes"),
    [
        pytest.param(StorageFull, False, ["fail", "ok"], id="refused"),
        pytest.param(DeadlineExceeded, False, ["info", "ok"], id="timed out"),
        pytest.param(DeadlineExceeded, True, ["info", "fail"], id="timed out but applied"),
    ],
)
async def test_bank_repeats_a_creation_that_did_not_succeed(endpoint, monkeypatch, error, applied, outcomes):
    txn = AsyncClient.txn

    async def fail_once(*arguments, **options):
        monkeypatch.setattr(AsyncClient, "txn", txn)
        if applied:
            await txn(*arguments, **options)
        raise error("the first attempt")

    monkeypatch.setattr(AsyncClient, "txn", fail_once)
    monkeypatch.setattr("kvjepsen.workloads.workload._REFUSED_PAUSE_S", 0)

    verdict, history = await run_workload("bank", endpoint)
    assert [op.outcome for op in history.operations if op.f == "create"] == outcomes
    assert verdict is Verdict.VALID


async def test_watch_is_undecided_if_its_last_change_is_refused(endpoint, monkeypatch):
    put = AsyncClient.put

    async def refuse_last(client, key, *arguments, **options):
        if key.endswith(b"/last"):
            raise StorageFull("no room")
        return await put(client, key, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "put", refuse_last)
    monkeypatch.setattr(watch, "_CATCH_UP_S_MAX", 3.0)
    verdict, _ = await run_workload("watch", endpoint)
    assert verdict is Verdict.UNKNOWN


@pytest.mark.parametrize(
    ("error", "expected"),
    [(CannotConnect, Verdict.VALID), (DeadlineExceeded, Verdict.VALID), (InternalError, Verdict.INVALID)],
)
async def test_watcher_tries_again_only_if_it_could_not_connect(endpoint, monkeypatch, error, expected):
    watch_once = watch._Watcher._watch_once

    async def fail_once(*_):
        monkeypatch.setattr(watch._Watcher, "_watch_once", watch_once)
        raise error("the first attempt")

    monkeypatch.setattr(watch._Watcher, "_watch_once", fail_once)
    verdict, _ = await run_workload("watch", endpoint)
    assert verdict is expected


async def test_watch_ignores_the_changes_of_an_earlier_run(endpoint):
    async with AsyncClient([endpoint]) as client:
        await client.put("watch/key/0", b"1")
        await client.delete("watch/key/0")
    verdict, _ = await run_workload("watch", endpoint)
    assert verdict is Verdict.VALID


async def test_keys_of_an_earlier_run_are_refused_with_the_command_that_deletes_them(endpoint):
    async with AsyncClient([endpoint]) as client:
        await client.put("bank/accounts/0", b"70")
        await client.publish("events/0", {"n": "1"})

    await require_unused_keys(Plan(workloads=("register",)), {"n1": endpoint}, NO_CREDENTIALS)
    with pytest.raises(BadPlan, match=r"begin with bank/, events/, .* kv delete --prefix events/ --all-types"):
        await require_unused_keys(Plan(workloads=("register", "bank", "events")), {"n1": endpoint}, NO_CREDENTIALS)
