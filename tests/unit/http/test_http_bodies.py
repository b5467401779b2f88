"""Reading the request body of a client that has already disconnected."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import StreamReader
from aiohttp.base_protocol import BaseProtocol

from kvstore.errors import BadRequest
from kvstore.http.leases import _Lines
from kvstore.http.request import read_body
from kvstore.util.memory_budget import MemoryBudget


def request(*, transport: object) -> Any:
    """A request whose connection was lost mid-body, without its stream being notified."""
    loop = asyncio.get_running_loop()
    content = StreamReader(BaseProtocol(loop), 1 << 16, loop=loop)
    return SimpleNamespace(content=content, content_length=5, transport=transport, headers={})


async def test_body_of_disconnected_client_is_a_bad_request() -> None:
    with (
        MemoryBudget(time.monotonic).account("requests") as held,
        pytest.raises(BadRequest, match="the client has disconnected"),
    ):
        await read_body(request(transport=None), bytes_max=100, account=held)


async def test_runtime_error_propagates_while_client_is_connected() -> None:
    with MemoryBudget(time.monotonic).account("requests") as held, pytest.raises(RuntimeError):
        await read_body(request(transport=object()), bytes_max=100, account=held)


async def test_keepalive_stream_ends_when_client_has_disconnected() -> None:
    with MemoryBudget(time.monotonic).account("requests") as held:
        assert await _Lines(request(transport=None)).next(held) is None
