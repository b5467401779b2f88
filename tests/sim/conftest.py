"""Fixtures shared by the simulated tests."""

from collections.abc import Iterator

import pytest

from kvstore.testing import SimCluster
from tests.support.store.sim_levels import three_nodes


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    """Three nodes, n1 to n3, that have a leader."""
    new_cluster = three_nodes()
    yield new_cluster
    new_cluster.close()
