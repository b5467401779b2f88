"""A workload reports no violation if a request that prepares its checks fails, or if an earlier run has left traces."""

import asyncio
import io

import pytest

from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import History, Recorder
from kvjepsen.run.access import NO_CREDENTIALS, Access
from kvjepsen.run.attach import require_unused_keys
from kvjepsen.run.plan import BadPlan, Plan
from kvjepsen.workloads import WORKLOADS
from kvjepsen.workloads.workload import WorkloadContext
from kvstore.client import AsyncClient
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import NotSent
from kvstore.errors import DeadlineExceeded, StorageFull
from kvstore.testing.in_process import InProcessStore
from tests.support.harness.recorded import parse_history

OPERATIONS = 40


async def run_workload(name: str, endpoint: str, access: Access = NO_CREDENTIALS) -> tuple[Verdict, History]:
    """Run the workload until OPERATIONS have succeeded, make its final reads, and check it."""
    sink = io.BytesIO()
    context = WorkloadContext(Recorder(sink), {"n1": endpoint}, seed=1, stop=asyncio.Event(), access=access)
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


async def test_model_tries_again_if_its_first_requests_and_watches_cannot_connect(kv_store, monkeypatch):
    def refuse_at_first(name):
        original = getattr(HttpTransport, name)
        refusals = iter(range(5))

        async def attempt(*arguments, **options):
            if next(refusals, None) is not None:
                raise NotSent("the node is starting")
            return await original(*arguments, **options)

        monkeypatch.setattr(HttpTransport, name, attempt)

    refuse_at_first("send")
    refuse_at_first("open")
    verdict, history = await run_workload("model", kv_store.endpoint)
    assert verdict is Verdict.VALID
    assert {"NotSent", "not_begun"} <= {op.error for op in history.operations}


async def test_model_fails_if_a_node_serves_reads_but_no_watch(kv_store, monkeypatch):
    async def refuse(*_, **__):
        raise NotSent("no watch begins")

    monkeypatch.setattr(HttpTransport, "open", refuse)
    monkeypatch.setattr("kvjepsen.workloads.model.workload._CATCH_UP_S_MAX", 0.01)
    verdict, _ = await run_workload("model", kv_store.endpoint)
    assert verdict is Verdict.INVALID


async def test_model_logs_in_with_a_password():
    with InProcessStore() as store:
        async with store.async_client() as client:
            await client.enable_auth("a long password")
        verdict, _ = await run_workload("model", store.endpoint, Access(user="root", password="a long password"))
    assert verdict is Verdict.VALID


async def test_model_ignores_the_changes_and_names_of_an_earlier_run(kv_store):
    await run_workload("model", kv_store.endpoint)
    async with AsyncClient([kv_store.endpoint]) as client:
        await client.delete_range(prefix="model/", strings_only=True)

    verdict, _ = await run_workload("model", kv_store.endpoint)
    assert verdict is Verdict.VALID


async def test_keys_of_an_earlier_run_are_refused_with_the_command_that_deletes_them(endpoint):
    async with AsyncClient([endpoint]) as client:
        await client.put("bank/accounts/0", b"70")
        await client.publish("events/0", {"n": "1"})

    await require_unused_keys(Plan(workloads=("register",)), {"n1": endpoint}, NO_CREDENTIALS)
    with pytest.raises(BadPlan, match=r"begin with bank/, events/, .* kv delete --prefix events/ --all-types"):
        await require_unused_keys(Plan(workloads=("register", "bank", "events")), {"n1": endpoint}, NO_CREDENTIALS)
