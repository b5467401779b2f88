"""The process of a cluster's link proxies: `python -m kvcluster.proxies --dir DIR`, run by the supervisor.

It accepts commands on a unix socket in the cluster's directory. Requests and responses are one line of JSON each:

    {"do": "stall" | "reset" | "heal" | "delay", "links": [["n1", "n3"], ...] | null, "ms": 20}
    {"do": "throttle", "links": null, "mbit": 100}
    {"do": "show"}

null means every link, "ms" belongs to "delay". The response is {"links": [...]} with the state of every link, or
{"error": "..."}: then nothing was done.
"""

import argparse
import asyncio
import json
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final

from kvcluster import limits
from kvcluster.link import Link
from kvcluster.topology import HOST, PROXIES_PROCESS, Topology, socket_path
from kvstore.errors import LocalError

_LINE_BYTES_MAX: Final = 1 << 20
_EXIT_CANNOT_LISTEN: Final = 3


class Proxies:
    """The link proxies of one cluster: one for each (source, target) pair of nodes."""

    def __init__(self, topology: Topology) -> None:
        self._links = {
            (spec.source, spec.target): Link((HOST, spec.port), (HOST, topology.node(spec.target).peer_port))
            for spec in topology.links
        }

    async def start(self) -> None:
        """Open every link. Raises OSError when a port is taken."""
        for link in self._links.values():
            await link.start()

    async def close(self) -> None:
        """Close every link."""
        for link in self._links.values():
            await link.close()

    def execute(self, command: Any) -> dict[str, Any]:
        """Execute one command atomically, and return the state of all links. Raises ValueError if it is invalid."""
        if not isinstance(command, dict):
            raise ValueError("a command must be a JSON object")

        links = self._select_links(command.get("links"))
        match command:
            case {"do": "show"}:
                pass
            case {"do": "stall"}:
                for link in links:
                    link.stall()
            case {"do": "reset"}:
                for link in links:
                    link.reset()
            case {"do": "heal"}:
                for link in links:
                    link.heal()
            case {"do": "delay", "ms": int() | float() as ms} if 0 <= ms <= limits.LINK_DELAY_MS_MAX:
                for link in links:
                    link.delay(ms / 1000)
            case {"do": "throttle", "mbit": int() | float() as mbit} if mbit > 0:
                for link in links:
                    link.bytes_per_s = mbit * 1e6 / 8
            case _:
                raise ValueError(f"unknown command: {command}")

        return {
            "links": [
                {
                    "from": source,
                    "to": target,
                    "state": link.state,
                    "delay_ms": round(link.delay_s * 1000),
                    "resets_total": link.resets_total,
                    "held_bytes_total": link.held_bytes_total,
                }
                for (source, target), link in self._links.items()
            ]
        }

    def _select_links(self, pairs: Any) -> list[Link]:
        if pairs is None:
            return list(self._links.values())
        try:
            return [self._links[source, target] for source, target in pairs]
        except KeyError, TypeError, ValueError:
            raise ValueError(f"not links of this cluster: {pairs}") from None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve the commands of one client until it disconnects."""
        try:
            while line := await reader.readline():
                try:
                    response = self.execute(json.loads(line))
                except ValueError as error:
                    response = {"error": str(error)}
                writer.write(json.dumps(response).encode() + b"\n")
                await writer.drain()
        except ValueError, ConnectionError:
            pass  # the line is too long, or the client has disconnected
        finally:
            writer.close()


async def run(directory: Path) -> None:
    """Serve the links of the cluster in `directory` until SIGTERM or SIGINT. Raises OSError, BadClusterDirectory."""
    topology = Topology.load(directory)
    home = topology.home(PROXIES_PROCESS)
    home.mkdir(parents=True, exist_ok=True)

    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)

    async with AsyncExitStack() as closing:
        proxies = Proxies(topology)
        closing.push_async_callback(proxies.close)
        # Open the control socket first, so that it is available as soon as the links are.
        with socket_path(home) as path:
            control = await asyncio.start_unix_server(proxies.serve, path, limit=_LINE_BYTES_MAX)
        closing.callback(control.close)
        await proxies.start()
        await stopped.wait()


def main(arguments: Sequence[str] | None = None) -> int:
    """The entry point of the proxies' process. Returns the exit code, which is 3 if a port is in use."""
    parser = argparse.ArgumentParser(prog="python -m kvcluster.proxies", description="Link proxies of one cluster.")
    parser.add_argument("--dir", type=Path, required=True, help="Directory of the cluster.")
    directory: Path = parser.parse_args(arguments).dir
    try:
        asyncio.run(run(directory))
    except (OSError, LocalError) as error:
        print(f"the link proxies cannot start: {error}", file=sys.stderr)
        return error.exit_code if isinstance(error, LocalError) else _EXIT_CANNOT_LISTEN
    return 0


if __name__ == "__main__":
    sys.exit(main())
