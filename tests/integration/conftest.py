"""Fixtures of the integration tests."""

from collections.abc import AsyncIterator

import pytest

from kvstore.http import connection
from tests.integration.http_fixture import HttpFixture


@pytest.fixture
async def fixture(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpFixture]:
    monkeypatch.setitem(connection._CONNECTION_BOUNDS, "lingering_time", 0.05)
    fixture = HttpFixture()
    await fixture.server.start()
    yield fixture
    for wire in fixture.wires:
        wire.writer.close()
    await fixture.server.close()
