"""HTTP requests that check the state of a node. They have a short timeout."""

import http.client
import json
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvcluster.topology import HOST, NodeSpec
from kvstore.client import Client, Tls
from kvstore.client.config import InvalidConfig
from kvstore.errors import KvError, LocalError, Unauthenticated

PROBE_TIMEOUT_S: Final = 1.0
NO_RESPONSE: Final = "does not respond"


def readiness_error(node: NodeSpec, addresses: Collection[str], data_dir: Path | None = None) -> str | None:
    """Why the node is not ready; None if its /readyz returns 200.

    A node of another cluster may have taken the port. Such a node is recognized because its peer address is not among
    `addresses`, and it is not the node of `data_dir`.
    """
    status, body = _get(node, "/readyz")
    if status == 200:
        view = cluster_view(node)
        if view is None or "members" not in view or (member := own_member_entry(view)) is None:
            return None
        # Behind link proxies, the members keep a node's first address after its port was replaced.
        if member["peer"] not in addresses and not (data_dir and _is_node_of(data_dir, view)):
            return f"does not own {node.http}: that port belongs to the node at {member['peer']}"
        return None

    if status == 0:
        return f"{NO_RESPONSE} ({body.decode(errors='replace')})"
    try:
        return str(json.loads(body)["detail"])
    except ValueError, KeyError, TypeError:
        return f"responds with {status}: {body[:200].decode(errors='replace').strip()}"


def _is_node_of(data_dir: Path, view: dict[str, Any]) -> bool:
    """Whether `view` comes from the member, and the cluster, that `data_dir` belongs to."""
    try:
        stored = json.loads((data_dir / "identity.json").read_bytes())
        return (stored["cluster_id"], stored["name"]) == (view["cluster_id"], view["node"])
    except OSError, ValueError, KeyError:
        return False


def cluster_view(node: NodeSpec) -> dict[str, Any] | None:
    """The node's response to GET /v1/cluster; None if the request fails."""
    return _parse_view(*_get(node, "/v1/cluster"))


def leadership_view(node: NodeSpec) -> dict[str, Any] | None:
    """Like `cluster_view`, but it also works with auth. Then it has only what the node's metrics show: its own role,
    the members' names, and a `leader` if that is the node itself. Raises Unauthenticated if the metrics are private,
    too, and the environment has no valid credentials.
    """
    status, body = _get(node, "/v1/cluster")
    if status != 401:
        return _parse_view(status, body)

    metrics = _metrics(node)
    term = _sample(metrics, "kv_raft_term")
    cluster_id = re.search(r'cluster_id="([^"]*)"', metrics)
    if term is None or cluster_id is None:
        return None

    leads = _sample(metrics, "kv_raft_is_leader")
    members = re.findall(r'^kv_raft_member_reachable{member="([^"]*)"} (.+)', metrics, re.MULTILINE)
    others = [{"name": name, "reachable": float(value) > 0} for name, value in members if name != node.name]
    return {
        "cluster_id": cluster_id[1],
        "node": node.name,
        "term": int(term),
        "leader": node.name if leads else None,
        "members": [{"name": node.name, "role": "leader" if leads else "follower"}, *others],
    }


def _parse_view(status: int, body: bytes) -> dict[str, Any] | None:
    if status != 200:
        return None
    try:
        view = json.loads(body)
    except ValueError:
        return None
    return view if isinstance(view, dict) else None


def metric(node: NodeSpec, name: str) -> float | None:
    """The value of the sample `name` (including its labels) in the node's metrics; None if it is unavailable."""
    with suppress(Unauthenticated):
        return _sample(_metrics(node), name)
    return None


def announced_level(node: NodeSpec) -> int:
    """The highest feature level that the node's version and its hold allow; 0 if its metrics are unavailable."""
    try:
        metrics = _metrics(node)
    except Unauthenticated:
        return 0

    known = re.search(r'^kv_node_info{.*features="(\d+)"', metrics, re.MULTILINE)
    if known is None:
        return 0
    return min(int(known[1]), int(_sample(metrics, "kv_feature_level_max") or known[1]))


def _metrics(node: NodeSpec) -> str:
    """The node's metrics; "" if it does not respond. Raises Unauthenticated."""
    status, body = _get(node, "/metrics")
    if status != 401:
        return body.decode(errors="replace") if status == 200 else ""
    try:
        with Client.from_env(endpoints=[node.http], tls=_tls(node), discover=False) as client:
            return client.metrics()
    except (Unauthenticated, InvalidConfig) as error:
        raise Unauthenticated(f"{node.name} needs KV_USER and KV_PASSWORD, or KV_TOKEN: {error}", read=True) from None
    except KvError, LocalError:
        return ""


def _sample(metrics: str, name: str) -> float | None:
    lines = metrics.splitlines()
    return next((float(line.rpartition(" ")[2]) for line in lines if line.rpartition(" ")[0] == name), None)


def own_member_entry(view: dict[str, Any] | None) -> dict[str, Any] | None:
    """Find the responding node itself in the list of members of `view`, which is a result of `cluster_view`."""
    if view is None:
        return None
    members: list[dict[str, Any]] = view["members"]
    return next((member for member in members if member["name"] == view["node"]), None)


def _tls(node: NodeSpec) -> Tls | None:
    return None if node.tls is None else Tls(str(node.tls.ca), *map(str, node.tls.client))


def _get(node: NodeSpec, path: str) -> tuple[int, bytes]:
    """The status and the body of the response. Without a response: 0, and the text of the error."""
    connection = http.client.HTTPConnection(HOST, node.http_port, timeout=PROBE_TIMEOUT_S)
    try:
        if (tls := _tls(node)) is not None:
            context = tls.context()
            connection = http.client.HTTPSConnection(HOST, node.http_port, timeout=PROBE_TIMEOUT_S, context=context)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException, LocalError) as error:
        return 0, (str(error) or type(error).__name__).encode()
    finally:
        connection.close()
