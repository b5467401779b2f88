"""A stand-in for mutual TLS on a simulated network. Nothing is encrypted, and every peer counts as authenticated."""

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.config import Address
from kvstore.transport.peer_tls import PeerTls
from kvstore.transport.resolver import Connector


class SimPeerTls(PeerTls):
    """For simulated nodes whose settings name a certificate."""

    def __init__(self) -> None:
        """It needs no certificates."""

    def listener(self, accept: Callable[[], asyncio.BaseProtocol]) -> Any:
        return None  # so the transport accepts connections itself

    async def dial(
        self,
        connector: Connector,
        address: Address,
        accept: Callable[[], Any],
        connected: Callable[[], None],
        peer: str,
    ) -> None:
        await connector.connect(accept)
        connected()

    def objection(self, transport: asyncio.BaseTransport, name: str, *, dialed: bool) -> str | None:
        return None
