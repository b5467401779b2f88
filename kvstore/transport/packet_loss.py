"""Estimates the packet loss on the way to each peer, from the kernel's TCP counters. It needs Linux 4.19 or later."""

import asyncio
import socket
import struct
import sys
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

SAMPLE_EVERY_S: Final = 1.0
WINDOW_SAMPLES: Final = 30
# An outage that is too short to fill a sample can leave retransmissions in two.
LOSSY_SAMPLES_MIN: Final = 3

# tcpi_total_retrans, tcpi_data_segs_out, tcpi_delivered and tcpi_dsack_dups of `struct tcp_info` in linux/tcp.h.
_TCP_INFO: Final = struct.Struct("=100xI52xI32xI20xI")
_COUNTER_MODULUS: Final = 1 << 32


class PacketCounts(NamedTuple):
    """Data packets of one connection. `sent` includes retransmissions; `duplicates` have reached the peer twice."""

    retransmitted: int = 0
    sent: int = 0
    delivered: int = 0
    duplicates: int = 0

    @property
    def lost(self) -> int:
        """The retransmissions that were needed. TCP also retransmits if an acknowledgment is late."""
        return self.retransmitted - self.duplicates

    def since(self, earlier: PacketCounts) -> PacketCounts:
        """The increase of each counter, which may have wrapped around."""
        return PacketCounts(*((now - then) % _COUNTER_MODULUS for now, then in zip(self, earlier, strict=True)))


def read_counts(connection: asyncio.BaseTransport) -> PacketCounts | None:
    """The counts since `connection` was opened, or None if it is closed or the system does not report them."""
    if sys.platform != "linux" or connection.is_closing():
        return None
    try:
        info = connection.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        return PacketCounts(*_TCP_INFO.unpack(info))
    except OSError, struct.error:  # an older kernel returns fewer fields
        return None


class _History:
    """The samples of one peer, across reconnections."""

    def __init__(self) -> None:
        self.retransmissions = 0
        self._connection: asyncio.BaseTransport | None = None
        self._counts = PacketCounts()
        self._samples: deque[PacketCounts] = deque(maxlen=WINDOW_SAMPLES)

    def sample(self, connection: asyncio.BaseTransport | None) -> None:
        if connection is not self._connection:
            self._connection = connection
            self._counts = PacketCounts()

        counts = None if connection is None else read_counts(connection)
        if counts is None:
            self._samples.append(PacketCounts())
            return
        increase = counts.since(self._counts)
        self._counts = counts
        self._samples.append(increase)
        self.retransmissions += increase.retransmitted

    def loss_ratio(self) -> float | None:
        # While nothing arrives, the peer or the link is down, which is reported as an unreachable member.
        # Such an outage begins in the sample before, and ends in the one after.
        silent = {index for index, sample in enumerate(self._samples) if not sample.delivered}
        samples = [
            sample
            for index, sample in enumerate(self._samples)
            if sample.sent and silent.isdisjoint((index - 1, index, index + 1))
        ]
        if not samples:
            return None
        if sum(sample.lost > 0 for sample in samples) < LOSSY_SAMPLES_MIN:
            return 0.0
        lost = sum(sample.lost for sample in samples)
        return max(0, lost) / sum(sample.sent for sample in samples)


class LossMonitor:
    """Samples the connections to all peers. `connections` returns them by peer, with None for a disconnected one."""

    def __init__(self, connections: Callable[[], Mapping[str, asyncio.BaseTransport | None]]) -> None:
        self._connections = connections
        self._histories: dict[str, _History] = {}

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_EVERY_S)
            self.sample()

    def sample(self) -> None:
        """Take one sample of each peer, and forget former peers."""
        connections = self._connections()
        self._histories = {name: self._histories.get(name) or _History() for name in connections}
        for name, connection in connections.items():
            self._histories[name].sample(connection)

    def retransmissions(self) -> dict[str, float]:
        """How many packets were sent again to each peer, for any reason."""
        return {name: history.retransmissions for name, history in self._histories.items()}

    def loss_ratios(self) -> dict[str, float]:
        """The share of recent packets that were lost, for each peer that has received any."""
        ratios = {name: history.loss_ratio() for name, history in self._histories.items()}
        return {name: ratio for name, ratio in ratios.items() if ratio is not None}
