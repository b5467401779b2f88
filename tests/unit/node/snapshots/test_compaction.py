"""Unexpected failures of a local snapshot: waiters get the error, and the node continues."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import InternalError
from kvstore.model.membership import Configuration
from kvstore.node.base.alarms import Alarms
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.snapshots.compaction import Compaction
from kvstore.raft.context import RaftSettings
from tests.support.store.machines import new_machine


async def run_inline(work: Any) -> Any:
    return work()


class _FailingSnapshotStore:
    """A snapshot store that fails to begin a snapshot."""

    def __init__(self) -> None:
        self.attempts = 0

    def latest(self) -> None:
        """No snapshot exists."""

    def writer(self, *_: Any) -> Any:
        self.attempts += 1
        raise ZeroDivisionError("a fault")


async def test_snapshot_waiter_gets_the_error_and_starts_no_second_snapshot() -> None:
    loop = asyncio.get_running_loop()
    snapshots = _FailingSnapshotStore()
    journal: Any = SimpleNamespace(entries=[(b"", 1, 0)], bytes_since=lambda _: 0)
    compaction = Compaction(
        loop=loop,
        deadlines=RequestTimeouts(loop, bucket_s=0.001),
        journal=journal,
        snapshots=snapshots,  # type: ignore[arg-type]
        settings=RaftSettings(snapshot_log_bytes=1),
        state_bytes=0,
        offload=run_inline,
        configuration_at=lambda index: Configuration(index, ()),
        done=lambda _: None,
        resume_writes=lambda: None,
        alarms=Alarms(),
        node="n1",
    )

    with pytest.raises(InternalError):
        await compaction.open_current_snapshot(SimpleNamespace(machine=new_machine()), loop.time() + 60)
    assert (snapshots.attempts, compaction.failed_total) == (1, 1)
