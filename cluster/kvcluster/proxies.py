"""One directed link between two nodes: a TCP proxy that one of them dials to reach the other's peer port.

A node sends to a peer only on the connection that it dialed itself, so a fault on the link from A to B affects A's
messages to B, and not B's messages to A. A link is in one of three states:

    open      bytes are forwarded, each `delay_s` after it arrived
    stalled   connections stay up and new ones are accepted, but nothing is forwarded, not even a close. Held data is
              released when the link is healed: late, in order, and even on connections that have since been closed.
              Reading stops at LINK_BUFFER_BYTES_MAX for each connection and direction
    reset     connections are reset, new ones at once

Delay and stall apply to both directions of a connection, so the handshake's response waits too. A throttled link has a
bandwidth that its connections share in turns.

A link may also cut each connection after a number of bytes, even in the middle of a message (`cut_after`). Its
counters: `cuts_total`, connections cut in this way; `resets_total`, connections reset on command; `held_bytes_total`,
bytes that were stalled or delayed.
"""

import argparse
import asyncio
import json
import math
import signal
import socket
import struct
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final, Literal, cast

from kvcluster import limits
from kvcluster.topology import HOST, PROXIES, Topology, socket_path
from kvstore.errors import LocalError

State = Literal["open", "stalled", "reset"]
Address = tuple[str, int]

_NO_LINGER: Final = struct.pack("ii", 1, 0)


class Link:
    """The proxy of one link, on the running event loop."""

    def __init__(self, listen: Address, target: Address, cut_after: Callable[[], float] = lambda: math.inf) -> None:
        """`cut_after` is called for each direction of a new connection, and returns the bytes that pass before a
        reset.
        """
        self.state: State = "open"
        self.cut_after = cut_after
        self.cuts_total = 0
        self.resets_total = 0
        self.held_bytes_total = 0
        self.delay_s = 0.0
        self.bytes_per_s = math.inf
        self._free_at = 0.0
        self.target = target
        self.pipes: set[_Pipe] = set()
        self._listen = listen
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Start listening. Raises OSError."""
        self._server = await asyncio.get_running_loop().create_server(lambda: _Pipe(self).near, *self._listen)

    @property
    def port(self) -> int:
        """The listening port, once started."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening and end every connection."""
        if self._server is not None:
            self._server.close()
        for pipe in list(self.pipes):
            pipe.abort()

    def stall(self) -> None:
        """Hold back all data until the link is healed."""
        self.state = "stalled"

    def reset(self) -> None:
        """Reset existing and new connections until the link is healed. Stalled data is lost."""
        self.state = "reset"
        self.resets_total += len(self.pipes)
        for pipe in list(self.pipes):
            pipe.abort()

    def delay(self, seconds: float) -> None:
        """Delay all data from now on. On a stalled link the delay applies after the stall."""
        self.delay_s = seconds

    def reserve(self, size: int, now: float) -> float:
        """Take the next turn on a throttled link. Returns the time at which `size` bytes will have passed it."""
        self._free_at = max(self._free_at, now - limits.LINK_BURST_S_MAX) + size / self.bytes_per_s
        return self._free_at

    def heal(self) -> None:
        """End all faults, and release the stalled data."""
        self.state, self.delay_s, self.bytes_per_s = "open", 0.0, math.inf
        for pipe in list(self.pipes):
            pipe.release()


class _Pipe:
    """One proxied connection: both sockets (`near` is that of the dialing node), and the data in flight."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.near, self.far = _End(self), _End(self)
        self.near.flow = _Flow(self, self.near, self.far)
        self.far.flow = _Flow(self, self.far, self.near)
        self._dialing: asyncio.Task[None] | None = None

    def accepted(self) -> None:
        self.link.pipes.add(self)
        if self.link.state == "reset":
            self.link.resets_total += 1
            self.abort()
        else:
            self.release()

    def release(self) -> None:
        """If the link is open, dial the target if necessary, and forward the waiting data."""
        if self.link.state == "open" and self._dialing is None:
            self._dialing = asyncio.get_running_loop().create_task(self._dial())
        self.near.flow.pump()
        self.far.flow.pump()

    async def _dial(self) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: self.far, *self.link.target)
        except OSError:
            self.abort()

    def abort(self) -> None:
        """Reset both sides."""
        if self._dialing is not None:
            self._dialing.cancel()
        for end in (self.near, self.far):
            end.flow.drop()
            end.abort()
        self.link.pipes.discard(self)

    def cut(self) -> None:
        """Reset the connection, which has reached its byte limit."""
        self.link.cuts_total += 1
        self.abort()

    def ended(self) -> None:
        """Handle one closed side. The connection is released when both are closed."""
        if self.near.over and self.far.over:
            self.link.pipes.discard(self)


class _End(asyncio.Protocol):
    """One socket. `flow` carries what it reads; `choked` means that it cannot be written to now."""

    flow: "_Flow"

    def __init__(self, pipe: _Pipe) -> None:
        self.choked = True
        self.over = False
        self._pipe = pipe
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.choked = False
        if self is self._pipe.near:
            self._pipe.accepted()
        else:
            self._pipe.release()

    def data_received(self, data: bytes) -> None:
        self.flow.push(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.over = True
        self.flow.push(b"")
        self._pipe.ended()

    def pause_writing(self) -> None:
        self.choked = True

    def resume_writing(self) -> None:
        self.choked = False
        self._pipe.release()

    def hold(self, held: bool) -> None:
        """Pause or resume reading."""
        if self._transport is not None and not self._transport.is_closing():
            (self._transport.pause_reading if held else self._transport.resume_reading)()

    def write(self, data: bytes) -> None:
        """Write `data`; empty data closes the connection."""
        if self._transport is None or self.over:
            return
        if data:
            self._transport.write(data)
        else:
            self._transport.close()

    def abort(self) -> None:
        """Reset the socket, if it is connected."""
        if self._transport is not None and not self.over:
            with suppress(OSError):
                sock = self._transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            self._transport.abort()


class _Flow:
    """The data in flight in one direction, in order, each chunk with its due time."""

    def __init__(self, pipe: _Pipe, source: _End, target: _End) -> None:
        self._pipe = pipe
        self._link = link = pipe.link
        self._source = source
        self._target = target
        self._parts: deque[tuple[float, bytes]] = deque()
        self._bytes = 0
        self._held = False
        self._dropped = False
        self._timer: asyncio.TimerHandle | None = None
        self._left = link.cut_after()
        self._reserved = False
        """Whether the first chunk has had its turn on a throttled link."""

    def push(self, data: bytes) -> None:
        """Queue data that was read; empty for the end of the stream."""
        if self._dropped:
            return
        self._parts.append((asyncio.get_running_loop().time() + self._link.delay_s, data))
        self._bytes += len(data)
        if self._link.state == "stalled" or self._link.delay_s:
            self._link.held_bytes_total += len(data)
        self.pump()
        if self._bytes > limits.LINK_BUFFER_BYTES_MAX and not self._held:
            self._held = True
            self._source.hold(True)

    def pump(self) -> None:
        """Forward the chunks that are due."""
        loop = asyncio.get_running_loop()
        while self._parts and self._link.state == "open" and not self._target.choked:
            if self._link.bytes_per_s < math.inf and not self._reserved:
                self._reserve(loop.time())
            due, data = self._parts[0]
            wait_s = due - loop.time()
            if wait_s > 0:
                if self._timer is None:
                    self._timer = loop.call_later(wait_s, self._due)
                return
            self._parts.popleft()
            self._reserved = False
            self._bytes -= len(data)
            if len(data) > self._left:
                if self._left >= 1:
                    self._target.write(data[: int(self._left)])
                self._pipe.cut()
                return
            self._left -= len(data)
            self._target.write(data)
        if self._held and self._bytes <= limits.LINK_BUFFER_BYTES_MAX // 2:
            self._held = False
            self._source.hold(False)

    def _reserve(self, now: float) -> None:
        due, data = self._parts.popleft()
        head, rest = data[: limits.LINK_TURN_BYTES], data[limits.LINK_TURN_BYTES :]
        if rest:
            self._parts.appendleft((due, rest))
        self._parts.appendleft((max(due, self._link.reserve(len(head), now)), head))
        self._reserved = True

    def _due(self) -> None:
        self._timer = None
        self.pump()

    def drop(self) -> None:
        """Discard the queued data and all that follows."""
        self._dropped = True
        self._parts.clear()
        if self._timer is not None:
            self._timer.cancel()


# The process of a cluster's link proxies: `python -m kvcluster.proxies --dir DIR`, run by the supervisor.
#
# It accepts commands on a unix socket in the cluster's directory. Requests and responses are one line of JSON each:
#
#     {"do": "stall" | "reset" | "heal" | "delay", "links": [["n1", "n3"], ...] | null, "ms": 20}
#     {"do": "throttle", "links": null, "mbit": 100}
#     {"do": "show"}
#
# null means every link, "ms" belongs to "delay". The response is {"links": [...]} with the state of every link, or
# {"error": "..."}: then nothing was done.

_LINE_BYTES_MAX: Final = 1 << 20
_EXIT_CANNOT_LISTEN: Final = 3


class Proxies:
    """All links of one cluster, by source and target."""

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

    def obey(self, order: Any) -> dict[str, Any]:
        """Execute one command atomically, and return the state of all links. Raises ValueError if it is invalid."""
        if not isinstance(order, dict):
            raise ValueError("an order is a JSON object")
        chosen = self._chosen(order.get("links"))
        match order:
            case {"do": "show"}:
                pass
            case {"do": "stall"}:
                for link in chosen:
                    link.stall()
            case {"do": "reset"}:
                for link in chosen:
                    link.reset()
            case {"do": "heal"}:
                for link in chosen:
                    link.heal()
            case {"do": "delay", "ms": int() | float() as ms} if 0 <= ms <= limits.LINK_DELAY_MS_MAX:
                for link in chosen:
                    link.delay(ms / 1000)
            case {"do": "throttle", "mbit": int() | float() as mbit} if mbit > 0:
                for link in chosen:
                    link.bytes_per_s = mbit * 1e6 / 8
            case _:
                raise ValueError(f"no such order: {order}")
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

    def _chosen(self, pairs: Any) -> list[Link]:
        if pairs is None:
            return list(self._links.values())
        try:
            return [self._links[source, target] for source, target in pairs]
        except (KeyError, TypeError, ValueError):
            raise ValueError(f"not links of this cluster: {pairs}") from None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve the commands of one client until it disconnects."""
        try:
            while line := await reader.readline():
                try:
                    response = self.obey(json.loads(line))
                except ValueError as error:
                    response = {"error": str(error)}
                writer.write(json.dumps(response).encode() + b"\n")
                await writer.drain()
        except (ValueError, ConnectionError):
            pass  # the line is too long, or the client has disconnected
        finally:
            writer.close()


async def run(directory: Path) -> None:
    """Serve the links of the cluster in `directory` until SIGTERM or SIGINT. Raises OSError, BadClusterDirectory."""
    topology = Topology.load(directory)
    home = topology.home(PROXIES)
    home.mkdir(parents=True, exist_ok=True)
    stopped, loop = asyncio.Event(), asyncio.get_running_loop()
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
    """The entry point. Exit code 3 when a port is taken."""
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
