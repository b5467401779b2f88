"""A listener accepts many connections in one turn of the event loop, and survives a lack of descriptors."""

import asyncio
import errno
import socket
from contextlib import ExitStack, closing

import pytest
import uvloop

from kvstore.net.acceptor import Acceptor, listen_at
from tests.support.open_files import needs_many_open_files
from tests.support.servers.redis_server import RedisFixture
from tests.support.steady import eventually


@needs_many_open_files
def test_waiting_connections_are_accepted_in_a_few_turns():
    async def turns_to_accept(count):
        async with RedisFixture(drain_s=0.0) as node:
            with ExitStack() as clients:
                for _ in range(count):
                    clients.enter_context(socket.create_connection(node.server.address))

                turns = 0
                while node.server.listener.connections < count:
                    await asyncio.sleep(0)
                    turns += 1
                return turns

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(turns_to_accept(100)) < 20


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ECONNABORTED])
async def test_accepting_continues_after_an_error(number):
    errors = [OSError(number, "injected")]
    accepted = []

    class FailingOnce(socket.socket):
        def accept(self):
            if errors:
                raise errors.pop()
            return super().accept()

    listening = FailingOnce(fileno=socket.create_server(("127.0.0.1", 0)).detach())
    acceptor = Acceptor(listening, lambda client, _address: accepted.append(client))
    with closing(acceptor), socket.create_connection(listening.getsockname()):
        await eventually(lambda: accepted)

    with accepted[0] as client:
        assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_port_in_use_is_an_error():
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        await listen_at(*taken.getsockname(), backlog=1)
