"""A snapshot is requested only if it can free something, and delays writes only if it is far behind."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore import limits
from kvstore.node.snapshots.disk_recovery import DiskRecovery
from kvstore.node.snapshots.key_rotation import KeyRotation
from kvstore.node.snapshots.snapshot_pacing import SnapshotPacing
from kvstore.testing.loop import SimLoop, VirtualTime
from tests.support.virtual_time import on_virtual_time


@pytest.fixture
def compaction():
    return Mock(
        open_current_snapshot=AsyncMock(return_value=(Mock(index=9), Mock())),
        next_snapshot_bytes_min=lambda _machine: 1,
    )


def state_at(applied_index):
    return Mock(machine=Mock(applied_index=applied_index))


@pytest.mark.parametrize(("snapshot_index", "requested"), [(4, 1), (5, 0), (6, 0)])
async def test_rotation_reuses_a_snapshot_that_covers_the_old_key(compaction, snapshot_index, requested):
    rotation = KeyRotation(
        loop=asyncio.get_running_loop(),
        vault=Mock(active=2),
        journal=Mock(segments=[Mock(key_id=1), Mock(key_id=2, base_index=5)]),
        hints=Mock(),
        snapshots=Mock(uses_active_key=True, latest=lambda: Mock(index=snapshot_index)),
        compaction=compaction,
        state=state_at(9),
    )

    await rotation._replace_old_files()
    assert compaction.open_current_snapshot.await_count == requested


@pytest.mark.parametrize(("applied_index", "requested"), [(0, 0), (1, 1), (9, 1)])
def test_full_disk_causes_one_snapshot_for_each_applied_index(compaction, applied_index, requested):
    loop = SimLoop(VirtualTime())
    recovery = DiskRecovery(loop, Mock(full=True, leads=False), Mock(), Mock(), compaction, state_at(applied_index))

    recovery.start()
    loop.run_until_complete(asyncio.sleep(3.5 * limits.DISK_RECOVERY_CHECK_S))
    recovery.close()
    loop.run_until_complete(asyncio.sleep(0.1))

    assert compaction.open_current_snapshot.await_count == requested


@pytest.mark.parametrize(("excess_bytes", "delays"), [(0, False), (1, True)])
def test_snapshot_delays_writes_only_beyond_the_allowed_lag(excess_bytes, delays):
    journal = Mock(segment_bytes=100, bytes_since=lambda _index: 100 * limits.SNAPSHOT_LAG_SEGMENTS_MAX + excess_bytes)
    pacing = SnapshotPacing(Mock(), journal, Mock())
    with pacing.running():
        assert pacing.delay_writes_if_behind() is delays


@on_virtual_time
async def test_full_followers_get_one_interval_before_the_history_is_dropped(compaction):
    engine = Mock(full=False, storage_full=lambda: True)
    proposals = AsyncMock()
    snapshots = Mock(latest=lambda: None, free_bytes=lambda: 100)
    machine = Mock(
        history=Mock(size_bytes=limits.DISK_RECOVERY_HISTORY_BYTES_MIN),
        contents=Mock(data_bytes=lambda: 1),
        revision=9,
        auth=Mock(revision=1),
    )
    recovery = DiskRecovery(asyncio.get_running_loop(), engine, proposals, snapshots, compaction, Mock(machine=machine))

    recovery.start()
    await asyncio.sleep(1.5 * limits.DISK_RECOVERY_CHECK_S)
    proposals.add.assert_not_awaited()

    await asyncio.sleep(limits.DISK_RECOVERY_CHECK_S)
    recovery.close()
    proposals.add.assert_awaited_once()
