"""Outside input is unpickled: a payload that creates a file is sent through every entry point of the library."""

import os
import pickle
import socket
import struct
import sys
import time
import zlib
from typing import Any

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import TCPNode

from regressions.stock.stepped_cluster import SteppedCluster, print_result

directory = sys.argv[1]


class Payload:
    def __init__(self, path: str) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (self.path,)


def was_executed(name: str) -> bool:
    return os.path.isdir(os.path.join(directory, name))


def payload(name: str) -> bytes:
    return pickle.dumps(Payload(os.path.join(directory, name)), 2)


def send_as_leader(*messages: dict[str, Any]) -> None:
    """Send each append to node a as if from its leader, ignoring any exception."""
    cluster = SteppedCluster("a", "b", "c")
    append = {"type": "append_entries", "term": 1, "prevLogIdx": 1, "prevLogTerm": 0, "commit_index": 2}
    cluster.queues["b", "a"].extend(append | message for message in messages)
    try:
        while cluster.deliver(("b", "a")):
            cluster.tick("a")
    except Exception as error:
        print(repr(error), file=sys.stderr)


def send_over_tcp() -> None:
    """Connect to a node's port without a handshake or password, and send one frame."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
    node = SyncObj(TCPNode(f"127.0.0.1:{port}"), [], SyncObjConf(autoTick=False, bindAddress=f"127.0.0.1:{port}"))

    frame = zlib.compress(payload("frame"))
    with socket.create_connection(("127.0.0.1", port)) as stranger:
        stranger.sendall(struct.pack("i", len(frame)) + frame)
        deadline = time.monotonic() + 30.0
        while not was_executed("frame") and time.monotonic() < deadline:
            node.doTick(0.05)
    node._doDestroy()


send_over_tcp()
for kind in (0, 2, 3):
    send_as_leader({"entries": [(bytes((kind,)) + payload(f"kind-{kind}"), 2, 1)]})
send_as_leader({"transmission": "start", "data": payload("transmission")}, {"transmission": "finish", "data": b""})
print_result(ran={name: was_executed(name) for name in ("frame", "kind-0", "kind-2", "kind-3", "transmission")})
