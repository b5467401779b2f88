"""Every route is tried with every role, at the leader and the followers of a real cluster.

The tests also check when a revocation takes effect.
"""

import asyncio
import http.client
import json
from typing import Any

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, NodeSpec
from kvstore.client import AsyncClient, Client
from kvstore.errors import Forbidden
from kvstore.model.auth import NAMES, PART_OF, VERBS
from tests.support.security.permission_table import OPERATIONS, Http
from tests.support.steady import PATIENCE_S

PASSWORD = "password of nobody"


class NodeConnection:
    """A connection to one node, reopened when the node closes it."""

    def __init__(self, node: NodeSpec) -> None:
        self._port = node.http_port
        self._connection = http.client.HTTPConnection(HOST, self._port, timeout=20)

    def request(self, method: str, target: str, token: str | None, data: bytes | None) -> tuple[int, dict[str, Any]]:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        self._connection.request(method, target, body=data, headers=headers)
        response = self._connection.getresponse()
        if response.status == 200 and ("watch" in target or "snapshot" in target):
            self._connection.close()  # the response is endless or large
            self._connection = http.client.HTTPConnection(HOST, self._port, timeout=20)
            return response.status, {}
        payload = response.read()
        return response.status, json.loads(payload) if payload.startswith(b"{") else {}


def create_users(cluster: Cluster) -> dict[str, str]:
    """Create one user for each permission (read, write, ...) on the prefix a/, and one user without a role.

    Returns their tokens by name.
    """
    with Client(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        client.put(b"a/1", b"mine")
        client.enable_auth(PASSWORD)

    tokens = {}
    with Client(cluster.endpoints, user="root", password=PASSWORD, timeout_s=PATIENCE_S) as root:
        for name in ("nobody", *VERBS):
            root.add_user(name, PASSWORD)
            if name in VERBS:
                root.add_role(name)
                root.grant_permission(name, [name], prefix=b"a/")
                root.grant_role(name, name)
            tokens[name], _ = root.get_token(name, PASSWORD)
        root.put(b"a/1", b"mine", level="all")  # every node has applied the users
    return tokens


# These would change the cluster under the test, so only their refusal is checked.
OPERATIONS_TESTED_ONLY_FOR_REFUSAL = {"members", "users", "auth"}


@pytest.mark.long
def test_every_role_gets_exactly_its_permissions_on_every_node(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    tokens = create_users(cluster)
    checked = 0
    requests = [(each, request) for each in OPERATIONS for request in each.requests if isinstance(request, Http)]

    for node in cluster.topology.nodes:
        connection = NodeConnection(node)
        for operation, request in requests:
            for user, token in (*tokens.items(), (None, None)):
                verbs = {user, *(NAMES[part] for part, whole in PART_OF.items() if NAMES[whole] == user)}
                allowed = user is not None and set(operation.needs.split()) <= verbs and operation.prefix != ""
                if allowed and operation.name in OPERATIONS_TESTED_ONLY_FOR_REFUSAL:
                    continue
                status, problem = connection.request(request.method, request.target, token, request.body)
                context = (node.name, str(request), user, status, problem)
                if allowed:
                    assert status not in (401, 403), context
                elif user is None:
                    assert (status, problem["code"]) == (401, "unauthenticated"), context
                else:
                    assert (status, problem["code"]) == (403, "forbidden"), context
                    assert problem["outcome"] == (None if request.route.read else "not_applied"), context
                checked += 1

    assert checked > 700


@pytest.mark.long
async def test_revocation_takes_effect_as_soon_as_a_node_applies_it(
    kv_cluster: ClusterFactory,
) -> None:
    """A read at level ONE is authorized by its node's applied state.

    It is refused as soon as the node has applied the revocation, even if the node was far behind.
    """
    cluster = kv_cluster(3, proxy=True)
    tokens = await asyncio.to_thread(create_users, cluster)

    async with AsyncClient(cluster.endpoints, user="root", password=PASSWORD, timeout_s=20.0) as root:
        for turn in range(10):
            await root.revoke_role("read", "read")
            index = (await root.cluster()).commit_index
            for node in cluster.topology.nodes:
                async with (
                    AsyncClient([node.http], user="root", password=PASSWORD, timeout_s=20.0) as admin,
                    AsyncClient([node.http], token=tokens["read"], timeout_s=20.0) as reader,
                ):
                    # The member's own digest is the only visible sign of its applied index.
                    async with asyncio.timeout(20):
                        while not await has_applied(admin, node.name, index):
                            await asyncio.sleep(0.01)
                    with pytest.raises(Forbidden):
                        await reader.get(b"a/1", level="one")

            await root.grant_role("read", "read")
            mark = await root.put(b"mark", b"%d" % turn, level="all")
            for node in cluster.topology.nodes:
                async with AsyncClient([node.http], token=tokens["read"], timeout_s=20.0) as reader:
                    record = await reader.get(b"a/1", level="one", min_revision=mark.revision)
                    assert record is not None


async def has_applied(client: AsyncClient, name: str, index: int) -> bool:
    view = await client.cluster()
    own = next(member for member in view.members if member.name == name)
    return own.digest is not None and int(own.digest["index"]) >= index
