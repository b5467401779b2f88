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
    """For each of three nodes: a prefix for its command, and for its peer port the port that the others dial."""

    command_prefixes: list[list[str]]
    dialed_ports: dict[int, int]


def plain_hardware() -> Hardware:
    """This machine's disk, and loopback."""
    return Hardware([[], [], []], {port: port for port in free_ports(3)})


def delay_syncs_command(sync_ms: float) -> list[str]:
    """The start of an strace command that adds `sync_ms` to each sync. Raises NotAvailable."""
    strace = find_program("strace")
    if strace is None:
        raise NotAvailable("strace is not installed (Debian: strace)")
    injection = f"inject=fsync,fdatasync:delay_exit={round(1_000 * sync_ms)}"
    return [strace, "-f", "-qq", "-o", "/dev/null", "-e", "signal=none", "-e", "trace=fsync,fdatasync", "-e", injection]


@contextmanager
def slow_hardware(sync_ms: float, round_trip_ms: float) -> Iterator[Hardware]:
    """Adds `sync_ms` to each sync, and `round_trip_ms` between the nodes. Raises NotAvailable."""
    # With -D the node stays a child of this process, and with --seccomp-bpf its other system calls are not stopped.
    prefix = [*delay_syncs_command(sync_ms), "-D", "--seccomp-bpf"]

    ports = free_ports(6)
    dialed_ports = dict(zip(ports[:3], ports[3:], strict=True))
    relay = multiprocessing.Process(target=_relay, args=(dialed_ports, round_trip_ms / 2_000), daemon=True)
    relay.start()
    try:
        yield Hardware([prefix] * 3, dialed_ports)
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
