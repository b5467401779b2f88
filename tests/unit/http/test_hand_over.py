"""The handover of a connection from the short reader to aiohttp."""

import asyncio
import gc
import socket
from unittest.mock import Mock

from kvstore.http.connection import Connections
from kvstore.net.stalls import StallGuard


async def test_closing_connection_is_released_without_a_handover():
    loop = asyncio.get_running_loop()
    server = Mock(stalls=StallGuard(lambda: True))
    errors = []
    loop.set_exception_handler(lambda _loop, context: errors.append(context))
    ours, theirs = socket.socketpair()

    with theirs:
        transport, connection = await loop.connect_accepted_socket(Connections(server, loop).accept, ours)
        transport.abort()  # as after a failed write, while further input is waiting
        connection.data_received(b"GET /livez HTTP/1.0\r\n\r\n")
        for _ in range(3):
            await asyncio.sleep(0)
    gc.collect()  # a task reports its exception when it is collected

    assert errors == []
    server.listener.release.assert_called_once_with(transport)
    server.disconnected.assert_called_once_with(connection)
