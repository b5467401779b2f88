"""What stands between clients and the simulated nodes, if the clients have a single endpoint."""

import asyncio
import random
import socket
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple
from unittest import mock

from aiohappyeyeballs._staggered import staggered_race

from kvstore.testing import SimLoop
from tests.support.client.traffic import DIALING
from tests.support.servers.simulated_http import PORT, HttpHosts

SERVICE: Final = "service"
NAME: Final = "name"
SAME_NODE_MAX: Final = 4


class _Socket(NamedTuple):
    """A connection to `address` that `node` has accepted."""

    address: str
    node: str

    def getpeername(self):
        return self.address, PORT


class Service:
    """Passes connections to the first of `nodes` until `spread`, and then at random to those that are not `dropped`.

    No client can succeed if all its attempts get the failed node, as the manual says. Among a thousand runs of dozens
    of clients, chance would do that to some. So a client gets the same node at most SAME_NODE_MAX times in a row.
    """

    def __init__(self, nodes: Sequence[str], rng: random.Random) -> None:
        self.nodes = nodes
        self.spread = False
        self.dropped: Callable[[str], bool] = lambda _node: False
        self._rng = rng
        self._chosen: defaultdict[str, list[str]] = defaultdict(list)  # by client

    def choose(self) -> str:
        """The node of a new connection."""
        if not self.spread:
            return self.nodes[0]

        chosen = self._chosen[DIALING.get()]
        latest = chosen[-SAME_NODE_MAX:]
        chosen.append(self.draw([node for node in self.nodes if latest.count(node) < SAME_NODE_MAX]))
        return chosen[-1]

    def draw(self, nodes: Sequence[str]) -> str:
        """One of `nodes` that is not dropped."""
        return self._rng.choice([node for node in nodes if not self.dropped(node)])


@contextmanager
def fronts(loop: SimLoop, hosts: HttpHosts, service: Service) -> Iterator[None]:
    """In the block, the host SERVICE has the address of `service`, and NAME has the addresses of its nodes."""
    resolve_node = loop.getaddrinfo
    connect_to_node = loop.create_connection

    async def getaddrinfo(host, port, **wanted):
        addresses = {SERVICE: [SERVICE], NAME: service.nodes}.get(host)
        if addresses is None:
            return await resolve_node(host, port, **wanted)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in addresses]

    async def open_socket(address):
        node = service.choose() if address == SERVICE else address
        await hosts.handshake(node)
        return _Socket(address, node)

    async def start_connection(addresses, happy_eyeballs_delay):
        tries = [partial(open_socket, address[4][0]) for address in addresses]
        sock, _, errors = await staggered_race(tries, happy_eyeballs_delay, loop=asyncio.get_running_loop())
        if sock is None:
            raise errors[0]
        return sock

    async def create_connection(new_protocol, host=None, port=None, sock=None):
        if sock is None:
            return await connect_to_node(new_protocol, host, port)
        return hosts.connect(loop, new_protocol, sock.node)

    with (
        mock.patch.multiple(loop, getaddrinfo=getaddrinfo, create_connection=create_connection),
        mock.patch("aiohappyeyeballs.start_connection", start_connection),
    ):
        yield
