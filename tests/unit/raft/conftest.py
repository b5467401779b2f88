"""Fixtures for the tests of Raft."""

import pytest

from tests.support.store.lab import Lab


@pytest.fixture
def lab() -> Lab:
    """Three members that the test steps manually."""
    return Lab("n1", "n2", "n3")
