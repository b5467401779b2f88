"""The members of the cluster as etcd's clients see them: by numbers, and by the URLs at which clients reach them."""

from collections.abc import Callable
from hashlib import blake2b
from typing import Protocol

from kvstore.config import parse_address
from kvstore.etcd.proto.rpc_pb2 import Member
from kvstore.model import membership as store
from kvstore.model.membership import Configuration
from kvstore.raft.interfaces import Status
from kvstore.transport.interfaces import Peer


class Consensus(Protocol):
    """This node's local view of the cluster; see kvstore.raft.interfaces.Engine."""

    name: str

    @property
    def term(self) -> int:
        """The present term."""

    @property
    def leader(self) -> str | None:
        """The leader's name, if it is known."""

    @property
    def configuration(self) -> Configuration:
        """The members."""

    @property
    def full(self) -> bool:
        """Whether this node has no room for new entries."""

    def status(self) -> Status:
        """Role and indices."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of a connected member; None while it is disconnected."""


def number_of(text: str) -> int:
    """The stable, nonzero 64-bit id of a cluster or member."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big") or 1


class Members:
    """The cluster's members in etcd's terms. `size` gives the bytes that this node has on disk."""

    def __init__(self, consensus: Consensus, cluster_id: str, size: Callable[[], int]) -> None:
        self.consensus = consensus
        self.cluster_id = number_of(cluster_id)
        self.member_id = number_of(consensus.name)
        self.size = size
        self.url = ""
        """The URL of this node's etcd listener."""
        # Clients replace their endpoints with this list, so a member that is briefly disconnected stays in it.
        self._urls: dict[str, str] = {}

    @property
    def term(self) -> int:
        """The present term."""
        return self.consensus.term

    @property
    def leader(self) -> int:
        """The leader's id, 0 if there is none."""
        leader = self.consensus.leader
        return 0 if leader is None else number_of(leader)

    def name_of(self, number: int) -> str | None:
        """The member of this number."""
        names = (member.name for member in self.consensus.configuration.members)
        return next((name for name in names if number_of(name) == number), None)

    def all(self) -> list[Member]:
        """All members."""
        scheme = "https" if self.url.startswith("https:") else "http"  # a node uses TLS on all of its ports or on none
        return [
            Member(
                ID=number_of(member.name),
                name=member.name,
                peerURLs=[f"{scheme}://{member.peer}"],
                clientURLs=self._urls_of(member),
                isLearner=not member.voter,
            )
            for member in self.consensus.configuration.members
        ]

    def _urls_of(self, member: store.Member) -> list[str]:
        """A member's client URLs. For a listener on every interface, the host is that of its peer address."""
        peer = self.consensus.peer(member.name)
        if member.name == self.consensus.name:
            self._urls[member.name] = self.url
        elif peer is not None:
            self._urls[member.name] = peer.etcd

        scheme, _, host_and_port = self._urls.get(member.name, "").partition("://")
        if not host_and_port:
            return []
        address = parse_address(host_and_port)
        if address.is_wildcard:
            address = address._replace(host=parse_address(member.peer).host)
        return [f"{scheme}://{address}"]
