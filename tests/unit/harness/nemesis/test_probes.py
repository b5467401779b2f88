"""The requests that faults make themselves pass a correct store, and expose one that lacks a guard or loses a write."""

import random
from types import SimpleNamespace
from unittest import mock

import pytest

from kvjepsen.checking import probes
from kvjepsen.checking.verdict import Verdict
from kvjepsen.mutants.servers import condition_ignored, dirty_read
from kvjepsen.nemesis import FaultContext, guards
from kvjepsen.nemesis.lag import dropped_index
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.records import Observation
from kvstore.errors import MembershipRefused, NoLeader
from kvstore.storage.disk import OsDisk
from kvstore.storage.journal import Journal
from kvstore.testing import InProcessStore


class OneNodeContext(FaultContext):
    """The context of a fault whose cluster is `store`."""

    def __init__(self, store=None):
        super().__init__(mock.Mock(topology=SimpleNamespace(names=["n1"])), random.Random(1))
        self.store = store
        self.observations = []
        self.observe = lambda node, view: self.observations.append(Observation(len(self.observations), 0, node, view))

    def client_of(self, names, timeout_s, *, batching=False):
        return self.store.async_client(batching=batching)

    def result(self, check):
        return probes.check(check, self.observations)


@pytest.fixture
def context():
    with InProcessStore() as store:
        yield OneNodeContext(store)


async def test_correct_store_refuses_every_attempt(context):
    async with context.store.async_client() as client:
        await guards.try_writes(context, client, "n1")
        await guards.compact_and_try_the_past(context, client, "n1", (await client.put("k", "")).revision)

    result = context.result(probes.GUARDS)
    assert (result.verdict, result.held, result.undecided) == (Verdict.VALID, 22, 0)


@pytest.mark.parametrize(
    ("mutant", "problem"),
    [(condition_ignored, "a put if absent, of a key that exists"), (dirty_read, "answered as refused")],
)
async def test_missing_guard_is_named(context, mutant, problem):
    with mutant():
        async with context.store.async_client() as client:
            await guards.try_writes(context, client, "n1")

    result = context.result(probes.GUARDS)
    assert result.verdict is Verdict.INVALID
    assert any(problem in finding.problem for finding in result.findings)


@pytest.mark.parametrize(
    ("error", "verdict"),
    [(MembershipRefused("no"), Verdict.VALID), (NoLeader("no"), Verdict.UNKNOWN), (None, Verdict.INVALID)],
)
async def test_only_the_promised_error_counts_as_a_refusal(error, verdict):
    context = OneNodeContext()

    await guards.demand_refusals(context, "n1", {"a removal": (mock.AsyncMock(side_effect=error)(), MembershipRefused)})

    assert context.result(probes.GUARDS).verdict is verdict
    assert context.result(probes.SURVIVAL).verdict is Verdict.UNKNOWN


@pytest.mark.parametrize("loss", [None, "deleted", "older"])
async def test_last_writes_must_survive(context, loss):
    writes = LastWrites(context, ["n1"], ("quorum",))
    with mock.patch("kvjepsen.nemesis.survival._WRITING_S_MAX", float("inf")):
        async with writes.writing():
            pass

    key = "nemesis/1/n1/quorum/0/2"
    async with context.store.async_client() as client:
        if loss is not None:
            await (client.delete(key) if loss == "deleted" else client.put(key, "1"))
    await writes.check_healed()

    result = context.result(probes.SURVIVAL)
    assert result.verdict is (Verdict.VALID if loss is None else Verdict.INVALID)
    assert all(f"misses 1, such as {key}" in finding.problem for finding in result.findings)


def test_dropped_index_is_where_the_log_begins(tmp_path):
    journal = Journal.open(OsDisk(), str(tmp_path), segment_bytes=12 << 10)
    for index in range(2, 7):
        journal.append(bytes(10_000), index, 1)
        journal.sync()
    assert dropped_index(tmp_path) == 1

    journal.compact(3, keep_bytes=0)
    while journal.compacting:
        journal.compact(3, keep_bytes=0)

    assert dropped_index(tmp_path) == journal.log.first_index == 3
    journal.close()
