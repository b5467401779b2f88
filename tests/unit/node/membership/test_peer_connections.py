"""What a change of the configuration does to peer connections."""

import asyncio
from unittest.mock import AsyncMock, Mock

from kvstore.config import Address
from kvstore.model.membership import Configuration, Member
from kvstore.node.membership.connections import Connections
from kvstore.raft.membership import with_addresses
from kvstore.transport.interfaces import Peer


def with_identities(index, **identities):
    members = (
        Member(name, f"{name}:8481", http="", voter=True, identity=identity) for name, identity in identities.items()
    )
    return Configuration(index, tuple(members))


def connections_of_n1(configuration):
    return Connections(
        loop=asyncio.get_running_loop(),
        name="n1",
        own={},
        listen=Address("127.0.0.1", 0),
        configuration=configuration,
        last_position=lambda: (1, 2),
    )


async def test_peer_is_disconnected_once_its_member_has_another_identity():
    peers = [Peer(name, identity="old", incarnation=1, http="", identity_position=(1, 1)) for name in ("n2", "n3")]
    disconnected = []
    transport = Mock(listen=AsyncMock(), start=AsyncMock())
    transport.disconnect_if = lambda is_refused: disconnected.extend(peer.name for peer in peers if is_refused(peer))
    configuration = with_identities(1, n1="old", n2="old", n3="old")
    connections = connections_of_n1(lambda: configuration)
    await connections.start(transport)
    assert disconnected == []

    configuration = with_identities(2, n1="old", n2="old", n3="new")
    connections.follow(configuration)
    assert disconnected == ["n3"]


async def test_member_that_moved_back_is_still_dialed_when_the_log_reports_its_earlier_move():
    transport = Mock(listen=AsyncMock(), start=AsyncMock())
    configuration = with_identities(1, n1="first", n2="second")
    connections = connections_of_n1(lambda: configuration)
    await connections.start(transport)

    connections.peer_connected(Peer("n2", identity="second", incarnation=2, http="", address="elsewhere:8481"))
    connections.peer_connected(Peer("n2", identity="second", incarnation=3, http="", address="n2:8481"))

    configuration = Configuration(2, with_addresses(configuration, {"n2": "elsewhere:8481"}))
    connections.follow(configuration)
    transport.add_peer.assert_called_with("n2", ("n2", 8481), ("elsewhere", 8481))
