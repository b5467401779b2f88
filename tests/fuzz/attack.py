"""Sends generated input over one connection at a time, and records each connection that does not end as expected."""

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, cast

from kvcluster.topology import HOST

CLOSE_TIMEOUT_S: Final = 20.0
RESPONSE_BYTES_KEPT: Final = 256 << 10
ANOMALIES_KEPT_MAX: Final = 20


@dataclass
class Stats:
    """The results of several fuzzed connections.

    `anomalies` has the first few that ended unexpectedly, by their number.
    """

    done: int = 0
    units: int = 0
    bytes_sent: int = 0
    refused: int = 0
    ends: Counter[str] = field(default_factory=Counter)
    anomalies: list[str] = field(default_factory=list)
    anomaly_count: int = 0
    slowest_s: float = 0.0

    def record_anomaly(self, number: int, problem: str) -> None:
        """Record that conversation `number` ended unexpectedly."""
        self.anomaly_count += 1
        if len(self.anomalies) < ANOMALIES_KEPT_MAX:
            self.anomalies.append(f"{number}: {problem}")


@dataclass(frozen=True)
class Script:
    """The input of one connection: `data`, which holds `units` frames, requests or commands.

    `ends`: how the node is expected to end the connection. `hold`: do not send EOF. `closes`: with TLS, close the
    connection after sending. `disconnect_after_s`: disconnect after this time; if None, the node must close the
    connection. `check_response` returns the problem with the response, if any.
    """

    data: bytes
    units: int
    ends: str
    hold: bool = False
    closes: bool = False
    disconnect_after_s: float | None = None
    check_response: Callable[[bytes], str | None] = lambda _response: None


class _ScriptProtocol(asyncio.Protocol):
    def __init__(self, script: Script) -> None:
        self.script = script
        self.response = bytearray()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(self.script.data)
        if self.script.hold:
            return
        if self.transport.can_write_eof():
            self.transport.write_eof()
        elif self.script.closes:
            self.transport.close()  # TLS has no half-close

    def data_received(self, data: bytes) -> None:
        if len(self.response) < RESPONSE_BYTES_KEPT:
            self.response += data

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)


async def run_script(
    script: Script, port: int, number: int, stats: Stats, context: ssl.SSLContext | None = None
) -> None:
    """Send the script, and wait until the connection is closed."""
    started_at = time.monotonic()
    loop = asyncio.get_running_loop()
    try:
        _, protocol = await loop.create_connection(lambda: _ScriptProtocol(script), HOST, port, ssl=context)
    except OSError as error:  # a handshake may be refused, but a closed port means that the node has died
        stats.refused += 1
        if isinstance(error, ConnectionRefusedError):
            stats.record_anomaly(number, "connection refused")
        return

    limit_s = CLOSE_TIMEOUT_S if script.disconnect_after_s is None else script.disconnect_after_s
    try:
        async with asyncio.timeout(limit_s):
            await protocol.closed
    except TimeoutError:
        if script.disconnect_after_s is None:
            stats.record_anomaly(number, f"not closed after {CLOSE_TIMEOUT_S:g} s")
    finally:
        protocol.transport.abort()

    stats.done += 1
    stats.units += script.units
    stats.bytes_sent += len(script.data)
    stats.ends[script.ends] += 1
    stats.slowest_s = max(stats.slowest_s, time.monotonic() - started_at)
    anomaly = script.check_response(bytes(protocol.response))
    if anomaly is not None:
        stats.record_anomaly(number, anomaly)


def to_json(stats: Stats) -> dict[str, Any]:
    """Convert `stats` for the progress line of a worker."""
    return {**stats.__dict__, "ends": dict(stats.ends), "slowest_s": round(stats.slowest_s, 2)}
