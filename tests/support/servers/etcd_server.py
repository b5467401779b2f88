"""An etcd server with a store in memory."""

import base64
import json
from typing import Any

from kvstore.etcd.members import Members
from kvstore.etcd.server import EtcdServer
from kvstore.model.membership import Configuration, Member
from kvstore.raft.interfaces import Status
from kvstore.telemetry.metrics import Metrics
from kvstore.tls.reloader import CertificateReloader
from kvstore.transport.interfaces import Peer
from tests.support.servers.http_server import HttpFixture


class FakeConsensus:
    """The consensus status of a three-member cluster in which one other member is connected."""

    name = "n1"
    term = 7
    full = False

    def __init__(self) -> None:
        self.leader: str | None = "n1"
        self.connected = {"n2": Peer("n2", "id", incarnation=1, http="http://n2:7070", etcd="http://n2:2379")}
        members = tuple(
            Member(name, f"{name}:7071", http="", voter=name != "n3", identity="") for name in ("n1", "n2", "n3")
        )
        self.configuration = Configuration(index=1, members=members)

    def status(self) -> Status:
        return Status(
            "leader", self.leader, self.term, commit_index=9, applied_index=9, last_index=9, match={}, applied={}
        )

    def peer(self, name: str) -> Peer | None:
        return self.connected.get(name)


class EtcdFixture(HttpFixture):
    """The etcd server with an in-memory store. `request` and `post` reach its JSON gateway."""

    server: EtcdServer

    def __init__(self, tls: CertificateReloader | None = None) -> None:
        super().__init__()
        self.consensus = FakeConsensus()
        self.metrics = Metrics()
        self.server = EtcdServer(
            self.store,
            self.metrics,
            members=Members(self.consensus, "the cluster", lambda: 4096),
            listen=("127.0.0.1", 0),
            tls=tls,
            shutdown_s=2.0,
            drain_s=0.05,
        )

    async def post(self, path: str, *lines: str, **members: Any) -> Any:
        """POSTs these fields and returns the response."""
        return (await self.request("POST", f"/v3/{path}", *lines, body=json.dumps(members).encode())).json


def b64(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()
