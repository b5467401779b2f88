"""HTTP requests that check the state of a node. They use only the standard library, and have a short timeout."""

import http.client
import json
from collections.abc import Collection
from typing import Any, Final

from kvcluster.topology import HOST, NodeSpec
from kvstore.client import Tls
from kvstore.errors import LocalError

PROBE_TIMEOUT_S: Final = 1.0


def readiness_error(node: NodeSpec, addresses: Collection[str]) -> str | None:
    """Why the node is not ready; None if its /readyz returns 200.

    A node of another cluster may have taken the port. Such a node is recognized because its peer address is not among
    `addresses`.
    """
    status, body = _get(node, "/readyz")
    if status == 200:
        view = cluster_view(node)
        member = own_member_entry(view) if view is not None and "members" in view else None
        if member is not None and member["peer"] not in addresses:
            return f"does not own {node.http}: that port belongs to the node at {member['peer']}"
        return None
    if status == 0:
        return f"does not respond ({body.decode(errors='replace')})"
    try:
        return str(json.loads(body)["detail"])
    except (ValueError, KeyError, TypeError):
        return f"responds with {status}: {body[:200].decode(errors='replace').strip()}"


def cluster_view(node: NodeSpec) -> dict[str, Any] | None:
    """The node's response to GET /v1/cluster; None if the request fails."""
    status, body = _get(node, "/v1/cluster")
    if status != 200:
        return None
    try:
        view = json.loads(body)
    except ValueError:
        return None
    return view if isinstance(view, dict) else None


def metric(node: NodeSpec, name: str) -> float | None:
    """The value of the sample `name` (including its labels) in the node's metrics; None if it is unavailable."""
    status, body = _get(node, "/metrics")
    lines = body.decode(errors="replace").splitlines() if status == 200 else []
    return next((float(line.rpartition(" ")[2]) for line in lines if line.rpartition(" ")[0] == name), None)


def own_member_entry(view: dict[str, Any] | None) -> dict[str, Any] | None:
    """Find the responding node itself in the list of members of `view`, which is a result of `cluster_view`."""
    if view is None:
        return None
    members: list[dict[str, Any]] = view["members"]
    return next((member for member in members if member["name"] == view["node"]), None)


def _get(node: NodeSpec, path: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(HOST, node.http_port, timeout=PROBE_TIMEOUT_S)
    try:
        if node.tls is not None:
            context = Tls(str(node.tls.ca), *map(str, node.tls.client)).context()
            connection = http.client.HTTPSConnection(HOST, node.http_port, timeout=PROBE_TIMEOUT_S, context=context)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException, LocalError) as error:
        return 0, (str(error) or type(error).__name__).encode()
    finally:
        connection.close()
