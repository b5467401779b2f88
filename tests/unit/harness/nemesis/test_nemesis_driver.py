"""The nemesis driver holds each fault long enough for its effect to be observed. No cluster is started."""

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


class _DelayFault:
    """A fault that delays traffic while it is active."""

    name = "delay"
    title = "it takes longer"
    effect_scope = EffectScope.LINKS
    duration_s = (0.2, 0.2)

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
