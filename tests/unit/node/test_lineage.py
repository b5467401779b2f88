"""A node reports when its cluster began only once that time is final."""

from unittest.mock import MagicMock

import pytest

from kvstore.model.lineage import BACKUP_REVISION, FOUNDED_MS, RESTORED_MS
from kvstore.node.lineage import LineageGuard


@pytest.mark.parametrize(
    ("has_log", "settings", "began_ms"),
    [
        (False, {}, None),
        (True, {FOUNDED_MS: 5}, 5),
        (True, {FOUNDED_MS: 5, BACKUP_REVISION: 1}, None),
        (True, {FOUNDED_MS: 5, BACKUP_REVISION: 1, RESTORED_MS: 9}, 9),
    ],
    ids=["before a join", "founded", "restoring", "restored"],
)
async def test_beginning_is_unknown_before_a_join_and_during_a_restore(has_log, settings, began_ms):
    node = MagicMock()
    node.engine.has_log = has_log
    node.machine.settings = settings
    guard = LineageGuard(node, "cluster", config=MagicMock(cluster_token=""), disk=MagicMock())
    assert guard.lineage().began_ms == began_ms
