"""Open peer connections are checked again when the configuration changes."""

import asyncio
from unittest.mock import AsyncMock, Mock

from kvstore.config import Address
from kvstore.model.membership import Configuration, Member
from kvstore.node.membership.connections import Connections
from kvstore.transport.interfaces import Peer


def with_identities(index, **identities):
    members = (Member(name, f"{name}:8481", "", True, identity) for name, identity in identities.items())
    return Configuration(index, tuple(members))


async def test_peer_is_disconnected_once_its_member_has_another_identity():
    peers = [Peer(name, "old", 1, "", identity_position=(1, 1)) for name in ("n2", "n3")]
    disconnected = []
    transport = Mock(listen=AsyncMock(), start=AsyncMock())
    transport.disconnect_if = lambda is_refused: disconnected.extend(peer.name for peer in peers if is_refused(peer))
    configuration = with_identities(1, n1="old", n2="old", n3="old")
    connections = Connections(
        loop=asyncio.get_running_loop(),
        name="n1",
        own={},
        listen=Address("127.0.0.1", 0),
        configuration=lambda: configuration,
        last_position=lambda: (1, 2),
    )
    await connections.start(transport)
    assert disconnected == []
    configuration = with_identities(2, n1="old", n2="old", n3="new")
    connections.follow(configuration)
    assert disconnected == ["n3"]
