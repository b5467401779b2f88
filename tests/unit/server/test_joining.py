"""Where a node that waits to be added fetches the members of its cluster."""

import random
from unittest.mock import MagicMock

from kvstore import server
from kvstore.config import load

ENDPOINTS = ["http://kv1:8480", "http://kv2:8480", "http://kv3:8480"]


async def test_joining_node_tries_its_endpoints_in_random_order(tmp_path, monkeypatch):
    """Otherwise an outdated first endpoint would hide the leader for ever."""
    monkeypatch.setattr(server, "AsyncClient", new_client := MagicMock())
    monkeypatch.setattr(server, "random", random.Random(1))
    config = load({"name": "n4", "data_dir": str(tmp_path), "join": ",".join(ENDPOINTS)})
    for _ in range(30):
        await server._bootstrap(config, joining=True)
    orders = [call.args[0] for call in new_client.call_args_list]
    assert {order[0] for order in orders} == set(ENDPOINTS)
    assert all(sorted(order) == ENDPOINTS for order in orders)
