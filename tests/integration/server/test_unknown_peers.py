"""A peer that is not a member is accepted if it has this cluster's id, unless it uses the node's own name."""

import asyncio
import json
from typing import Any

from kvstore.config import Address
from kvstore.model.features import LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.node.membership.connections import Connections
from kvstore.transport import framing
from kvstore.transport.interfaces import Peer
from kvstore.transport.peers import PeerTransport

CLUSTER_ID = "c" * 32


class IgnoredEvents:
    def __getattr__(self, name: str) -> Any:
        return lambda *_arguments: None


async def greet(port: int, name: str) -> framing.Greeting:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    hello = framing.Hello(
        protocol=1,
        cluster_id=CLUSTER_ID,
        name=name,
        identity=f"id of {name}",
        incarnation=1,
        http="",
        address="127.0.0.1:1",
        features=LEVEL,
    )
    writer.write(framing.encode_greeting(hello))

    decoder = framing.FrameDecoder()
    async with asyncio.timeout(10):
        while (payload := decoder.next_payload()) is None:
            chunk = await reader.read(65_536)
            assert chunk, "ended without an answer"
            decoder.feed(chunk)
    writer.close()
    return framing.decode_greeting(payload)


async def test_peer_using_the_nodes_own_name_is_refused_and_counted() -> None:
    loop = asyncio.get_running_loop()
    failures: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _loop, context: failures.append(context))

    members = tuple(
        Member(name, peer="127.0.0.1:1", http="", voter=True, identity=f"id of {name}") for name in ("n1", "n2")
    )
    connections = Connections(
        loop=loop,
        name="n1",
        own={},
        listen=Address("127.0.0.1", 0),
        configuration=lambda: Configuration(1, members),
        last_position=lambda: (1, 1),
    )
    transport = PeerTransport(
        hello=Peer("n1", identity="id of n1", incarnation=1, http="", address="127.0.0.1:1"),
        cluster_id=CLUSTER_ID,
        events=IgnoredEvents(),
        authorize=connections.authorize,
        admits_unknown=connections.accept_non_member,
    )
    await connections.start(transport)

    try:
        assert transport.address is not None
        greeting = await greet(transport.address[1], "n1")
        assert greeting == framing.Refusal("n1 is not a peer of n1")
        assert transport.stats.handshakes_refused == 1

        greeting = await greet(transport.address[1], "n3")
        assert isinstance(greeting, framing.Hello), "a stranger of this cluster is let in"
        assert failures == [], json.dumps([str(each) for each in failures])
    finally:
        connections.close()
        await transport.close()
