"""A node that is not ready sends its clients back to their load balancer."""

import pytest

from kvstore.errors import NoQuorum
from tests.support.servers.http_server import HttpFixture


@pytest.mark.parametrize("path", ["/v1/kv/k", "/v1/kv?prefix=k"])
@pytest.mark.parametrize(("not_ready", "header"), [(None, None), ("no quorum", "close")])
async def test_connection_ends_after_a_refusal_only_if_the_node_is_not_ready(
    node: HttpFixture, path, not_ready, header
):
    node.store.fail = NoQuorum("cut off")
    node.store.not_ready = not_ready
    reply = await node.request("GET", path)
    assert (reply.status, reply.headers.get("Connection")) == (503, header)
