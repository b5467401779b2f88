"""Puts a `Link` of the harness between each two nodes of any system. It needs root, and its own network namespace.

etcd's members all dial a peer at the same address. So each node runs in a group of its own, by which nftables
redirects its connections.
"""

import ctypes
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import permutations
from pathlib import Path
from typing import Final

from kvcluster.link import Link
from kvcluster.topology import HOST
from tests.bench.support.hardware import Hardware, plain_hardware
from tests.bench.support.processes import NotAvailable

Links = dict[tuple[int, int], Link]
"""By the numbers of the node that dials, and of the one that is dialed."""

_CLONE_NEWNET: Final = 0x40000000
_GROUPS: Final = (60_001, 60_002, 60_003)


def enter_private_network(congestion_control: str) -> None:
    """Moves this thread, and all that it starts, to a new network namespace. Raises NotAvailable."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET) != 0:
        raise NotAvailable(f"a network namespace needs root: {os.strerror(ctypes.get_errno())}")
    _run("ip", "link", "set", "lo", "up")
    _run("ip", "route", "replace", "local", HOST, "dev", "lo", "table", "local", "congctl", congestion_control)
    # All nodes have one address, so new connections would inherit what TCP has learned on a faulty link.
    Path("/proc/sys/net/ipv4/tcp_no_metrics_save").write_text("1")
    _run("nft", "add table ip links; add chain ip links dials { type nat hook output priority -100; }")


@asynccontextmanager
async def linked_hardware() -> AsyncIterator[tuple[Hardware, Links]]:
    """Hardware for three nodes, and their links, which run on this event loop. Call `enter_private_network` first."""
    prefixes = [["setpriv", f"--regid={group}", "--keep-groups"] for group in _GROUPS]
    hardware = plain_hardware()._replace(command_prefixes=prefixes)
    peer_ports = list(hardware.dialed_ports)

    links = {}
    async with AsyncExitStack() as stack:
        for source, target in permutations(range(3), 2):
            link = Link((HOST, 0), (HOST, peer_ports[target]))
            await link.start()
            stack.push_async_callback(link.close)
            links[source, target] = link

            match = f"meta skgid {_GROUPS[source]} tcp dport {peer_ports[target]}"
            _run("nft", f"add rule ip links dials {match} dnat to {HOST}:{link.port}")
        yield hardware, links


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise NotAvailable(f"{' '.join(command)}: {result.stderr.strip()}")
