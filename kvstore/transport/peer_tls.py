"""Mutual TLS between peers: both sides present a certificate, and compare the other's with the name in the handshake.

the dialer     the dialed name must be in the certificate, before anything is sent
the acceptor   the name in the Hello must be in the certificate of the connection
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from kvstore.config import Address
from kvstore.tls.certificates import names_of
from kvstore.tls.counts import ListenerName
from kvstore.tls.listener import ClientHandshake, HandshakeFailed, TlsListener
from kvstore.tls.reasons import REASONS, REJECTED, WRONG_NAME, is_rejection
from kvstore.tls.reloader import CertificateReloader
from kvstore.transport.resolver import Connector

_NAMES_SHOWN_MAX: Final = 4


class PeerTls:
    """Mutual TLS between peers, with the node's current certificates."""

    def __init__(self, certificates: CertificateReloader) -> None:
        self._certificates = certificates
        self._counts = certificates.counts

    def listener(self, accept: Callable[[], asyncio.BaseProtocol]) -> TlsListener:
        """The TLS listener for the peer port."""
        return TlsListener("peer", self._certificates.peers, accept, self._counts)

    async def dial(
        self,
        connector: Connector,
        address: Address,
        accept: Callable[[], asyncio.BaseProtocol],
        connected: Callable[[], None],
        peer: str,
    ) -> None:
        """Open a TLS connection for the protocol that `accept` creates. Raises OSError, HandshakeFailed.

        `connected` is called once TCP is established, before the TLS handshake.
        """
        dialing = ClientHandshake(self._certificates.dialing, accept)
        await connector.connect(lambda: dialing.stream)
        connected()
        try:
            await dialing.wait_finished()
        except HandshakeFailed as error:
            assert dialing.reason is not None
            self._counts.refuse("peer_dial", dialing.reason, str(error), peer=peer, address=str(address))
            raise
        self._counts.handshakes["peer_dial"] += 1

    def objection(self, transport: asyncio.BaseTransport, name: str, *, dialed: bool) -> str | None:
        """Why the other end is not `name`, or None. A mismatch is counted."""
        certified_names = names_of(transport.get_extra_info("peercert"))
        if name in certified_names:
            return None

        listing = ", ".join(certified[:64] for certified in certified_names[:_NAMES_SHOWN_MAX]) or "no name"
        listener: ListenerName = "peer_dial" if dialed else "peer"
        reason = f"its certificate is for {listing}, not for {name}"
        self._counts.refuse(listener, WRONG_NAME, reason, claimed=name)
        return reason

    def rejected(self, error: Exception | None, peer: str) -> str | None:
        """The reason, if `error` means that `peer` rejected our certificate before it sent anything; counted."""
        if not isinstance(error, ssl.SSLError) or not is_rejection(error):
            return None
        reason = f"{REASONS[REJECTED]} ({(error.reason or '').lower().replace('_', ' ')})"
        self._counts.refuse("peer_dial", REJECTED, reason, peer=peer)
        return reason
