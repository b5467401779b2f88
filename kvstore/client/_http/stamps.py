"""Each request carries the highest stamp that the client has seen (header KV-Stamp).

A node keeps its next stamps above one that it receives. So a client's write at level ONE through one node is ordered
after what it has read or written through another, even if the two nodes cannot reach each other.

A stamp with a sequence names a pending write at level ONE. The last one of each node goes into KV-Pending, so that a
request at QUORUM waits for it at any node. It stays there until the KV-Pending of a response omits it.
"""

import re
from collections.abc import Mapping
from typing import Final

from kvstore import limits
from kvstore.client._http.interface import Reply, Request, Stream, Transport

_HEADER: Final = "KV-Stamp"
_PENDING_HEADER: Final = "KV-Pending"
# The format that nodes accept; anything else is not sent back.
_STAMP: Final = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})\.((?:[a-z0-9][a-z0-9_.-]*)?)\.([0-9]{1,18})")


class StampedTransport:
    """A transport that sends the highest stamp of any response, and those of pending writes, with every request."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._highest: tuple[int, int, str, int] = (0, 0, "", 0)  # milliseconds, counter, node, sequence
        self._text = ""  # `_highest`, as it is sent
        self._pending: dict[str, tuple[int, str]] = {}  # node -> the sequence and the text of a stamp

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """See Transport.send."""
        request = self._stamped(request)
        reply = await self._transport.send(endpoint, request, total_s=total_s, idle_s=idle_s)
        self._observe(request, reply.headers, is_acknowledgement=request.write and reply.status < 300)
        return reply

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """See Transport.open."""
        request = self._stamped(request)
        stream = await self._transport.open(endpoint, request, begin_s=begin_s, idle_s=idle_s)
        self._observe(request, stream.headers)
        return stream

    async def close(self) -> None:
        """Closes every connection."""
        await self._transport.close()

    def _stamped(self, request: Request) -> Request:
        if not self._text:
            return request
        headers = {**request.headers, _HEADER: self._text}
        if self._pending:
            headers[_PENDING_HEADER] = ",".join([text for _, text in self._pending.values()])
        return request.with_headers(headers)

    def _observe(self, request: Request, headers: Mapping[str, str], *, is_acknowledgement: bool = False) -> None:
        """Learns from the `headers` of the response to `request`."""
        if self._pending and (still_pending := headers.get(_PENDING_HEADER)) is not None:
            sent = request.headers.get(_PENDING_HEADER, "")
            self._forget(set(sent.split(",")) - set(still_pending.split(",")))

        text = headers.get(_HEADER)
        if text is None or text == self._text:
            return
        match = _STAMP.fullmatch(text)
        if match is None:
            return

        ms, counter, node, sequence_text = match.groups()
        sequence = int(sequence_text)
        stamp = int(ms), int(counter), node, sequence
        if stamp > self._highest or (is_acknowledgement and self._was_ignored(request, stamp)):
            self._highest = stamp
            self._text = text
        if sequence:
            self._add_pending(node, sequence, text)

    def _add_pending(self, node: str, sequence: int, text: str) -> None:
        # The responses to concurrent writes arrive in any order.
        previous = self._pending.pop(node, (0, ""))
        self._pending[node] = max(previous, (sequence, text))
        if len(self._pending) > limits.MEMBERS_MAX:
            least_recent_node = next(iter(self._pending))
            del self._pending[least_recent_node]

    def _was_ignored(self, write: Request, acknowledged: tuple[int, int, str, int]) -> bool:
        """Whether a node has ignored the highest stamp, as it does with one from the far future.

        Keeping that stamp would hide all later ones, which are needed for the order.
        """
        if "level=" not in write.query:
            return False  # its response need not have the node's newest stamp
        is_earlier = acknowledged[:2] < self._highest[:2]  # by milliseconds and counter
        return is_earlier and write.headers.get(_HEADER) == self._text

    def _forget(self, settled: set[str]) -> None:
        """Stop naming the writes that have the `settled` stamps, in both headers."""
        self._pending = {
            node: (sequence, text) for node, (sequence, text) in self._pending.items() if text not in settled
        }
        ms, counter, node, _ = self._highest
        if node not in self._pending:
            self._text = f"{ms}.{counter}.{node}.0"
