"""Fact 15: a command that raises an exception when applied is retried at every tick.

PySyncObj: `SyncObj.__applyLogEntries` propagates the exception, and `SyncObj._autoTickThread` logs it and ticks again.
The callback is lost at the first attempt.

kvstore: an exception in `Applier.apply_slice` stops the node, and `ApplyFailed` names the index and the command.
"""

from pathlib import Path
from typing import Any

import pytest

from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.model.results import WriteAnswer
from kvstore.state.machine import Machine
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode
from regressions.published import run_on_published_library
from tests.support.store.lab import Lab


@pytest.mark.long
def test_published_library_retries_forever_and_stays_leader(tmp_path: Path) -> None:
    found = run_on_published_library("retried_apply", tmp_path)
    assert found["attempts"] > 50
    assert found["still_leads"]
    assert found["committed_behind_applied"] == 2
    assert found["answers"] == found["answers_to_the_next_write"] == []


def test_kvstore_member_stops_at_the_first_failed_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Lab("a")
    node = lab.elect()
    attempts: list[int] = []

    def fail(index: int, term: int, command: bytes) -> Any:
        attempts.append(index)
        raise ValueError("this cannot be applied")

    monkeypatch.setattr(node, "apply", fail)
    outcome = node.propose(b"x")
    lab.advance(5.0)

    assert len(attempts) == 1
    assert isinstance(node.error, ValueError)
    assert len(outcome) == 1
    assert outcome[0].outcome == "unknown"
    assert node.propose(b"y") == []
    assert node.log == []


async def write(node: SimNode) -> WriteAnswer:
    return await node.put(b"poison", b"v", level=Level.QUORUM, condition=None, timeout_s=3.0)


def test_kvstore_names_the_failing_entry_and_command(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Machine.apply

    def fail(machine: Machine, index: int, term: int, command: commands.Command) -> Any:
        if command.ops[0].key == b"poison":
            raise ValueError("this cannot be applied")
        return apply(machine, index, term, command)

    cluster = SimCluster(["a"], seed=1)
    try:
        cluster.start_all()
        cluster.run_for(3.0)

        monkeypatch.setattr(Machine, "apply", fail)
        index = cluster.digests()["a"][0] + 1
        with pytest.raises(AssertionError, match=rf"log index {index}, .*the command is .*poison"):
            cluster.run(cluster.call("a", write))
    finally:
        cluster.close()
