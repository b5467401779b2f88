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
    return [
        load(common | {"name": name, "data_dir": str(directory / name), "listen_peer": peers[name]}) for name in names
    ]


@asynccontextmanager
async def serving(*configs):
    servers = [Server(config) for config in configs]
    try:
        with patch.object(Server, "_set_up_process"):  # signals and garbage collection
            for server in servers:
                await server.start()
        yield servers
    finally:
        await asyncio.gather(*(server.close() for server in servers))
