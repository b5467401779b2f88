"""Whole nodes, with sockets and files, in the process of a test."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

from kvcluster.topology import free_ports
from kvstore.config import load
from kvstore.server import Server


def configs_of(directory, names, **settings):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
    common = {"listen": "127.0.0.1:0", "peers": [*map("=".join, peers.items())], **settings}
    return [load(common | {"name": n, "data_dir": str(directory / n), "listen_peer": peers[n]}) for n in names]


@asynccontextmanager
async def serving(*configs):
    servers = [Server(config) for config in configs]
    try:
        with patch.object(Server, "_set_up_process"):  # signals and garbage collection
            for each in servers:
                await each.start()
        yield servers
    finally:
        await asyncio.gather(*(each.close() for each in servers))
