"""Gives a simulated cluster the data of a release whose feature level this build only replays."""

from contextlib import contextmanager
from unittest.mock import AsyncMock

import pytest

from kvstore.model import features
from kvstore.node.admission import feature_level
from kvstore.node.clocks.expiry_barrier import ExpiryBarrier
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.leases.leases import LeaseKeeper
from kvstore.node.membership import connections


@contextmanager
def old_release(cluster, level):
    """Run `cluster` at `level` within the block, and stop all its nodes afterwards.

    The block must write only operations that this level has.
    """
    with pytest.MonkeyPatch.context() as old:
        for module in (features, feature_level, connections):
            old.setattr(module, "FLOOR", level)
        if level < features.CONFIRMED_DOWNTIME:
            old.setattr(ExpiryBarrier, "_is_downtime_unconfirmed", lambda _self: False)
        if level < features.DEADLINES:
            old.setattr(ExpiryClock, "reading", lambda _self: None)
            old.setattr(LeaseKeeper, "_write_missing_checkpoints", AsyncMock())

        cluster.feature_levels_max = dict.fromkeys(cluster.names, level)
        cluster.start_all()
        cluster.run_for(2.0)
        yield

        for name in cluster.names:
            cluster.kill(name)
        cluster.feature_levels_max = {}
