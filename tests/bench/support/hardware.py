"""Gives the nodes of any system on this machine slower disks, and distance from each other."""

import asyncio
import multiprocessing
import selectors
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from kvcluster.link import Link
from kvcluster.topology import HOST, free_ports
from tests.bench.support.processes import NotAvailable, find_program


class Hardware(NamedTuple):
    """A prefix for the commands of three nodes, and for each one's peer port the port that the others dial."""

    command_prefix: list[str]
    dialed_ports: dict[int, int]


def plain_hardware() -> Hardware:
    """This machine's disk, and loopback."""
    return Hardware([], {port: port for port in free_ports(3)})


@contextmanager
def slow_hardware(sync_ms: float, round_trip_ms: float) -> Iterator[Hardware]:
    """Adds `sync_ms` to each sync, and `round_trip_ms` between the nodes. Raises NotAvailable."""
    strace = find_program("strace")
    if strace is None:
        raise NotAvailable("strace is not installed (Debian: strace)")
    # With -D the node stays a child of this process, and with --seccomp-bpf its other system calls are not stopped.
    prefix = [strace, "-D", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "signal=none"]
    prefix += ["-e", "trace=fsync,fdatasync", "-e", f"inject=fsync,fdatasync:delay_exit={round(1_000 * sync_ms)}"]

    ports = free_ports(6)
    dialed_ports = dict(zip(ports[:3], ports[3:], strict=True))
    relay = multiprocessing.Process(target=_relay, args=(dialed_ports, round_trip_ms / 2_000), daemon=True)
    relay.start()
    try:
        yield Hardware(prefix, dialed_ports)
    finally:
        relay.terminate()
        relay.join()


def _relay(dialed_ports: Mapping[int, int], one_way_s: float) -> None:
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())  # epoll would round each delay up to a millisecond
    for port, dialed in dialed_ports.items():
        link = Link((HOST, dialed), (HOST, port))
        link.delay(one_way_s)
        loop.run_until_complete(link.start())
    loop.run_forever()
