"""A cluster under test, with the operations that the alert scenarios need."""

import http.client
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from urllib.parse import urlsplit

from kvcluster.supervisor import Cluster
from kvjepsen.programs import fault_agent
from kvstore.client import Client
from kvstore.errors import KvError, LocalError

RESPONSE_S_MAX: Final = 15.0


class AlertCluster:
    """Wraps a cluster whose nodes run `fault_agent.PROGRAM`, so that faults can be injected into them."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    @property
    def names(self) -> list[str]:
        """The names of all nodes."""
        return self.cluster.topology.names

    def leader(self) -> str:
        """The name of the current leader."""
        name = self.cluster.leader()
        assert name is not None, "there is no leader"
        return name

    def followers(self) -> list[str]:
        """The names of all nodes but the leader."""
        leader = self.leader()
        return [name for name in self.names if name != leader]

    def inject(self, name: str, **fault: Any) -> None:
        """Inject a fault into a node (see kvjepsen.programs.fault_agent)."""
        fault_agent.send_command(self.cluster, name, **fault)

    def client(self, *names: str) -> Client:
        """A client that is connected to the given nodes, or by default to all nodes."""
        endpoints = [self.cluster.topology.node(name).http for name in names or self.names]
        return Client(endpoints, tls=self.cluster.tls, timeout_s=RESPONSE_S_MAX)

    def request(self, name: str, method: str, target: str, body: Any = None, token: str = "") -> tuple[int, Any]:
        """Send one HTTP request to a node, without retries; return the status and body. Raises OSError."""
        address = urlsplit(self.cluster.topology.node(name).http)
        tls = self.cluster.tls
        if tls is None:
            connection = http.client.HTTPConnection(address.netloc, timeout=RESPONSE_S_MAX)
        else:
            context = ssl.create_default_context(cafile=tls.cacert)
            connection = http.client.HTTPSConnection(address.netloc, timeout=RESPONSE_S_MAX, context=context)

        try:
            data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            connection.request(method, target, data, headers)
            response = connection.getresponse()
            content = response.read()
            is_json = "json" in response.headers.get("Content-Type", "")
            return response.status, json.loads(content) if is_json else content
        finally:
            connection.close()

    @contextmanager
    def repeating(self, *actions: Callable[[], object], pause_s: float = 0.05) -> Iterator[None]:
        """Repeat each of `actions` in its own thread while the block runs. Failed requests are ignored."""
        stop = threading.Event()

        def repeat(action: Callable[[], object]) -> None:
            while not stop.wait(pause_s):
                with suppress(KvError, LocalError, OSError, http.client.HTTPException):
                    action()

        threads = [threading.Thread(target=repeat, args=(action,), daemon=True) for action in actions]
        for thread in threads:
            thread.start()

        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()
