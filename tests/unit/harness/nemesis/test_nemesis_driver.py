"""The nemesis driver holds each fault until it has an effect, and records it. No cluster is started."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from kvjepsen.nemesis import driver
from kvjepsen.nemesis.driver import Nemesis
from kvjepsen.nemesis.fault import EffectScope, Injection
from kvjepsen.nemesis.kinds import FAULTS


class _DelayFault:
    """A fault that delays traffic while it is active."""

    name = "delay"
    title = "it takes longer"
    effect_scope = EffectScope.LINKS
    duration_s = (0.2, 0.2)
    kills_together = False

    def __init__(self) -> None:
        self.lasted_s = 0.0

    @asynccontextmanager
    async def inject(self, context: Any) -> AsyncIterator[Injection]:
        began = time.monotonic()
        yield Injection(["n1"])
        self.lasted_s = time.monotonic() - began


async def test_fault_starting_after_the_end_lasts_until_observable(monkeypatch: pytest.MonkeyPatch) -> None:
    fault = _DelayFault()
    monkeypatch.setattr(driver, "FAULTS", {"delay": fault})

    async def _cluster_state(self: Nemesis) -> driver._ClusterState:
        return driver._ClusterState(
            term=1, leader="n1", pids={"n1": 1}, resets=0, held_bytes=int(fault.lasted_s * 1_000), failed_operations=0
        )

    monkeypatch.setattr(Nemesis, "_cluster_state", _cluster_state)

    cluster = SimpleNamespace(topology=SimpleNamespace(names=["n1"]), wait_ready=lambda names, seconds: None)
    context: Any = SimpleNamespace(
        rng=random.Random(1), affected_nodes=set(), cluster=cluster, progress=lambda line: None
    )
    stop = asyncio.Event()
    stop.set()

    (record,) = await Nemesis(context).inject("delay", stop)

    assert fault.lasted_s >= 0.2
    assert record.effects


@pytest.mark.parametrize(
    ("name", "targets", "is_downtime"),
    [("kill-all", 3, True), ("reboot", 3, True), ("reboot", 2, False), ("rolling", 3, False), ("clock-set", 3, False)],
)
def test_only_a_fault_that_kills_all_nodes_together_is_a_downtime(name, targets, is_downtime):
    context = SimpleNamespace(names=["n1", "n2", "n3"], progress=lambda line: None)
    record = Nemesis(context)._record_start(FAULTS[name], Injection(context.names[:targets]), "n1")
    assert record.downtime is is_downtime
