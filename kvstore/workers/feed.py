"""The main process's end of a link: keeps one worker's copy of the node's state up to date.

A worker goes through three stages:

1. Loading. It gets what a restart would load: the newest snapshot, the log after it, and the pending writes at level
   ONE. It requests them chunk by chunk ("load"). Changes that the node applies meanwhile wait in a backlog, which is
   sent last.
2. Loaded. Each change is sent as it is applied, and heartbeats begin.
3. Caught up. It has acknowledged a heartbeat ("alive"), so it has applied everything before that. It may get clients.

The link is closed if the worker falls too far behind, or stops responding (rule WK5).
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.model.primitives import Stamp
from kvstore.node.local.overlay import OverlayEntry
from kvstore.node.local.subscriber_counts import THIS_PROCESS, Row, Source
from kvstore.node.local.token_renewals import Renewal
from kvstore.node.node import Node
from kvstore.raft.interfaces import Status
from kvstore.transport.interfaces import Peer
from kvstore.workers.link import Link
from kvstore.workers.requests import WorkerRequests

# The sources of subscriber counts. A worker knows the main process by this number, because THIS_PROCESS means itself.
_MAIN_PROCESS: Final = -1
_WORKER_NUMBERS: Final = count(1)


class NodeStatus(NamedTuple):
    """What a worker knows of its node besides the replicated state. `not_ready`: see `NodeStore.ready`."""

    not_ready: str | None
    consensus: Status
    configuration: Any
    """As `Configuration.as_wire` returns it."""
    peers: dict[str, Peer]
    full: bool
    journal_bytes: int
    data_bytes_max: int
    why_unhealthy: str | None
    may_be_outdated: bool


class Feed:
    """Serves the worker at the other end of `link` until that closes. Implements `kvstore.node.node.Subscriber`."""

    def __init__(self, node: Node, link: Link, loop: asyncio.AbstractEventLoop) -> None:
        self.link = link
        self._node = node
        self._loop = loop
        self._worker_number = next(_WORKER_NUMBERS)
        self._requests = WorkerRequests(node, link, loop)

        self._initial_messages: Iterator[bytes] | None = None  # what a loading worker has yet to fetch
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._loaded = False
        self._caught_up = False

        self._sent_auth_revision = node.auth.revision
        self._sent_stamp: Stamp | None = None
        self._status_due = True

        # Counted, not timed, so that a pause of this process is not held against the worker.
        self._unanswered_heartbeats = 0
        self._timer = loop.call_later(limits.WORKER_HEARTBEAT_S, self._on_timer)

        link.before_flush = self._send_stamp_and_status
        link.closed.add_done_callback(self._on_closed)
        link.handle(
            load=self._send_chunk,
            alive=self._on_alive,
            subscribers=lambda rows: node.subscriber_counts.update(self._worker_number, rows),
            token_renewals=node.token_renewals.merge,
        )

    @property
    def responsive(self) -> bool:
        """Whether the worker has loaded the state, and keeps up with its changes."""
        lag_s = self._unanswered_heartbeats * limits.WORKER_HEARTBEAT_S
        return self._caught_up and lag_s < limits.WORKER_RESPONSIVE_S_MAX and not self.link.closed.done()

    def _on_closed(self, _closed: object) -> None:
        self._timer.cancel()
        self._node.unsubscribe(self)
        if self._loaded:
            self._node.subscriber_counts.observers.remove(self._send_subscribers)
            self._node.subscriber_counts.update(self._worker_number, None)  # forgets the worker's subscribers
            self._node.token_renewals.observers.remove(self._send_renewals)
        self._initial_messages = None
        self._backlog.clear()
        self._requests.close()

    # -- loading

    def _send_chunk(self) -> None:
        self._unanswered_heartbeats = 0  # a loading worker gets no heartbeats, but its request shows that it is alive
        if self._initial_messages is None:
            self._initial_messages = self._subscribe()

        chunk_bytes = 0
        for message in self._initial_messages:
            self.link.send(message)
            chunk_bytes += len(message)
            if chunk_bytes >= limits.WORKER_CHUNK_BYTES:
                self.link.notify("chunk_ends")
                return
        self._finish_loading()

    def _subscribe(self) -> Iterator[bytes]:
        """Subscribes to the node's changes. Yields the messages that build its present state, and then the backlog."""
        pack = self.link.pack
        snapshot_frames, entries, hints = self._node.subscribe(self)
        if (auth_change := self._node.awaited_auth_change) is not None:
            yield pack("await_auth_change", *auth_change)

        if snapshot_frames is not None:
            for frame in snapshot_frames:
                yield pack("frame", frame)
            yield pack("snapshot_ends")
        for index, term, command in entries:
            yield pack("entry", index, term, command)
        for key, hint in hints:
            yield pack("hint_added", key, hint)

        while self._backlog:
            message = self._backlog.popleft()
            self._backlog_bytes -= len(message)
            yield message

    def _finish_loading(self) -> None:
        """Sends what the log does not carry, and subscribes to its changes."""
        self._initial_messages = None
        self._loaded = True

        counts = self._node.subscriber_counts
        counts.observers.append(self._send_subscribers)
        for source, table in counts.tables.items():
            self._send_subscribers(source, list(table.rows()))

        renewals = self._node.token_renewals
        renewals.observers.append(self._send_renewals)
        self._send_renewals(list(renewals.expiries.items()))

        self.link.notify("loaded")
        self._send_heartbeat()

    # -- changes of the state

    def _send_change(self, message: bytes) -> None:
        if self._loaded:
            self.link.send(message)
        else:
            self._backlog.append(message)
            self._backlog_bytes += len(message)
        if self._backlog_bytes + self.link.unsent_bytes > limits.WORKER_BEHIND_BYTES_MAX:
            self.link.close(f"it is more than {limits.WORKER_BEHIND_BYTES_MAX:,} bytes behind")

    def on_entry(self, index: int, term: int, command: bytes | None) -> None:
        """See `Subscriber`."""
        self._send_change(self.link.pack("entry", index, term, command))
        if self._node.auth.revision != self._sent_auth_revision:
            # Flush before this change is answered, so that the client's next request finds it in every worker.
            self._sent_auth_revision = self._node.auth.revision
            self.link.flush()

    def on_hint_added(self, key: bytes, hint: OverlayEntry) -> None:
        """See `Subscriber`."""
        self._send_change(self.link.pack("hint_added", key, hint))

    def on_hints_removed(self, key: bytes, position: int) -> None:
        """See `Subscriber`."""
        self._send_change(self.link.pack("hints_removed", key, position))

    def on_consensus_changed(self) -> None:
        """See `Subscriber`."""
        self._status_due = True
        self.link.flush_soon()

    def on_state_discarded(self, reason: str) -> None:
        """See `Subscriber`."""
        self.link.close(reason)

    # -- what is not replicated

    def _send_subscribers(self, source: Source, rows: Sequence[Row] | None) -> None:
        if source == self._worker_number:
            return  # the worker has reported these itself
        if source == THIS_PROCESS:
            source = _MAIN_PROCESS
        self._send_change(self.link.pack("subscribers", source, rows))

    def _send_renewals(self, renewals: Sequence[Renewal]) -> None:
        self._send_change(self.link.pack("token_renewals", renewals))

    def _send_stamp_and_status(self) -> None:
        """Put any new stamp and status ahead of the messages of a flush, so that responses show the present ones."""
        if not self._loaded:
            return
        if (stamp := self._node.stamp()) is not self._sent_stamp:
            self._sent_stamp = stamp
            self.link.notify_first("stamp", *stamp)
        if self._status_due:
            self._status_due = False
            self.link.notify_first("status", self._status())

    def _status(self) -> NodeStatus:
        node = self._node
        engine = node.engine
        return NodeStatus(
            not_ready=node.ready(),
            consensus=engine.status(),
            configuration=engine.configuration.as_wire(),
            peers={name: peer for name in engine.configuration.names if (peer := engine.peer(name)) is not None},
            full=engine.full,
            journal_bytes=node.journal_bytes,
            data_bytes_max=node.data_bytes_max,
            why_unhealthy=node.why_unhealthy(),
            may_be_outdated=node.may_be_outdated(),
        )

    # -- heartbeats

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(limits.WORKER_HEARTBEAT_S, self._on_timer)
        self._unanswered_heartbeats += 1
        silence_s_max = limits.WORKER_SILENCE_S_MAX if self._caught_up else limits.WORKER_START_SILENCE_S_MAX
        if self._unanswered_heartbeats * limits.WORKER_HEARTBEAT_S > silence_s_max:
            self.link.close(f"it has not responded for {silence_s_max:g} s")
        elif self._loaded:
            self._status_due = True
            self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        machine = self._node.machine
        self.link.notify("expiry_clock", *self._node.expiry_clock.reading_for_workers())
        self.link.notify("heartbeat", machine.applied_index, machine.digest)

    def _on_alive(self) -> None:
        """Handle the worker's acknowledgment of a heartbeat: it has applied everything sent before it."""
        self._caught_up = True
        self._unanswered_heartbeats = max(self._unanswered_heartbeats - 1, 0)
