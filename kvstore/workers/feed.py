"""The main process's end of a link: sends the node's state and its changes to one worker, and executes its requests.

A new worker loads what a restart would: the newest snapshot and the log after it. It fetches them chunk by chunk, and
what the node applies meanwhile waits in a backlog. From then on changes are sent as they are applied.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain, count
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.errors import AuthChanged, DeadlineExceeded, KvError
from kvstore.model import permissions
from kvstore.model.commands import decode_ops
from kvstore.model.footprints import Footprint
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import AUTH_OLD, ClusterView, OpResult
from kvstore.node.local.overlay import OverlayEntry
from kvstore.node.local.subscriber_counts import THIS_PROCESS, Row, Source
from kvstore.node.local.token_renewals import Renewal
from kvstore.node.node import Node
from kvstore.node.queries import Query
from kvstore.node.store import NO_ACKS, Acks, Backup, Pending, SubmitResult
from kvstore.raft.interfaces import Status
from kvstore.transport.interfaces import Peer
from kvstore.util.request_context import RequestContext
from kvstore.util.tasks import Tasks
from kvstore.workers.link import Link, Respond

# The sources of subscriber counts. In a worker, THIS_PROCESS is the worker itself.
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


class _Writes(Pending):
    """A group of a worker's writes."""

    __slots__ = ("_context", "_respond")

    def __init__(self, respond: Respond, context: Sequence[str] | None) -> None:
        self._respond = respond
        self._context = context

    def on_result(self, results: Sequence[SubmitResult], first: int, acks: Acks) -> None:
        shared = None if acks is NO_ACKS else (acks.at_index, acks.required, acks.acked, acks.leader)
        self._respond((results[first : first + self.count], shared))

    def context(self) -> RequestContext | None:
        return None if self._context is None else RequestContext(*self._context)


class _Reads(Pending):
    """A group of a worker's reads."""

    __slots__ = ("_footprint", "_respond")

    def __init__(self, respond: Respond, footprint: Footprint) -> None:
        self._respond = respond
        self._footprint = footprint

    def footprint(self) -> Footprint:
        return self._footprint

    def on_fresh(self) -> None:
        self._respond(None)

    def on_error(self, error: KvError) -> None:
        self._respond(error)


class Feed:
    """Serves the worker at the other end of `link` until that closes. Implements `kvstore.node.node.Subscriber`."""

    def __init__(self, node: Node, link: Link, loop: asyncio.AbstractEventLoop) -> None:
        self.link = link
        self._node = node
        self._loop = loop
        self._unloaded: Iterator[bytes] | None = None
        self._loaded = False
        self._number = next(_WORKER_NUMBERS)
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._unanswered = 0
        """Heartbeats. They are counted, not timed, so that a pause of this process is not held against the worker."""
        self._caught_up = False
        self._auth_revision = node.auth.revision
        self._stamp: Stamp | None = None
        self._status_due = True
        self._tasks = Tasks("backups of a worker", loop)
        self._backups: dict[int, asyncio.Task[Backup]] = {}
        self._timer = loop.call_later(limits.WORKER_HEARTBEAT_S, self._heartbeat)
        link.before_flush = self._send_node_state
        link.closed.add_done_callback(self._release)
        link.handle(
            load=self._load,
            alive=self._alive,
            write=self._write,
            ensure_fresh=self._ensure_fresh,
            observe_stamp=lambda stamp: node.observe_stamp(Stamp(*stamp)),
            subscribers=lambda rows: node.subscriber_counts.update(self._number, rows),
            token_renewals=node.token_renewals.merge,
            close_backup=self._close_backup,
            open_backup=self._open_backup,
        )
        link.serve(
            wait_until_fresh=self._wait_until_fresh,
            wait_for_stamps=self._wait_for_stamps,
            check_fence=self._check_fence,
            keep_alive=lambda leases, timeout_s: node.keep_alive(leases, timeout_s=timeout_s),
            lease=lambda lease, timeout_s: node.lease(lease, timeout_s=timeout_s),
            remaining_ms=lambda leases, timeout_s: node.remaining_ms(leases, timeout_s=timeout_s),
            receipt=lambda text, timeout_s: node.receipt(text, timeout_s=timeout_s),
            trace_lines=node.trace_lines,
            refresh_subscriber_counts=node.refresh_subscriber_counts,
            cluster=node.cluster,
            add_member=self._add_member,
            remove_member=self._remove_member,
            transfer_leader=self._transfer_leader,
            backup_opened=self._backup_opened,
            read_backup=self._read_backup,
        )

    @property
    def responsive(self) -> bool:
        """Whether the worker has loaded the state, and keeps up with its changes."""
        lag_s = self._unanswered * limits.WORKER_HEARTBEAT_S
        return self._caught_up and lag_s < limits.WORKER_RESPONSIVE_S_MAX and not self.link.closed.done()

    def _release(self, _closed: object) -> None:
        self._timer.cancel()
        self._node.unsubscribe(self)
        if self._loaded:
            self._node.subscriber_counts.observers.remove(self._send_subscribers)
            self._node.subscriber_counts.update(self._number, None)
            self._node.token_renewals.observers.remove(self._send_renewals)
        self._unloaded = None
        self._backlog.clear()
        for number in list(self._backups):
            self._close_backup(number)

    # -- the state

    def _load(self) -> None:
        """Sends the next chunk."""
        link, size = self.link, 0
        self._unanswered = 0
        if self._unloaded is None:
            self._unloaded = self._subscribe()
        for message in self._unloaded:
            link.send(message)
            size += len(message)
            if size >= limits.WORKER_CHUNK_BYTES:
                link.notify("chunk_ends")
                return
        self._unloaded, self._loaded = None, True
        self._node.subscriber_counts.observers.append(self._send_subscribers)
        for source, table in self._node.subscriber_counts.tables.items():
            self._send_subscribers(source, [*table.rows()])
        self._node.token_renewals.observers.append(self._send_renewals)
        self._send_renewals([*self._node.token_renewals.expiries.items()])
        link.notify("loaded")
        self._send_heartbeat()

    def _subscribe(self) -> Iterator[bytes]:
        """The messages that lead from nothing to the present state, followed by the backlog."""
        pack = self.link.pack
        frames, entries, hints = self._node.subscribe(self)
        awaited = self._node.awaited_auth_change
        return chain(
            () if awaited is None else [pack("await_auth_change", *awaited)],
            () if frames is None else chain((pack("frame", frame) for frame in frames), [pack("snapshot_ends")]),
            (pack("entry", *entry) for entry in entries),
            (pack("hint_added", *hint) for hint in hints),
            self._drain_backlog(),
        )

    def _drain_backlog(self) -> Iterator[bytes]:
        while self._backlog:
            self._backlog_bytes -= len(self._backlog[0])
            yield self._backlog.popleft()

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
        if self._node.auth.revision != self._auth_revision:
            # Ahead of the response to this change, so that the client's next request finds it in every worker.
            self._auth_revision = self._node.auth.revision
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
        if source != self._number:
            self._send_change(self.link.pack("subscribers", _MAIN_PROCESS if source == THIS_PROCESS else source, rows))

    def _send_renewals(self, renewals: Sequence[Renewal]) -> None:
        self._send_change(self.link.pack("token_renewals", renewals))

    def _send_node_state(self) -> None:
        """Precedes the messages of each flush, so that responses show the present stamp and leader."""
        if not self._loaded:
            return
        if (stamp := self._node.stamp()) is not self._stamp:
            self._stamp = stamp
            self.link.notify_first("stamp", *stamp)
        if self._status_due:
            self._status_due = False
            self.link.notify_first("status", self._status())

    def _status(self) -> NodeStatus:
        node, engine = self._node, self._node.engine
        peers = {name: peer for name in engine.configuration.names if (peer := engine.peer(name)) is not None}
        members = engine.configuration.as_wire()
        sizes = node.journal_bytes, node.data_bytes_max
        return NodeStatus(
            node.ready(),
            engine.status(),
            members,
            peers,
            engine.full,
            *sizes,
            node.why_unhealthy(),
            node.may_be_outdated(),
        )

    def _heartbeat(self) -> None:
        self._timer = self._loop.call_later(limits.WORKER_HEARTBEAT_S, self._heartbeat)
        self._unanswered += 1
        patience_s = limits.WORKER_SILENCE_S_MAX if self._caught_up else limits.WORKER_START_SILENCE_S_MAX
        if self._unanswered * limits.WORKER_HEARTBEAT_S > patience_s:
            self.link.close(f"it has not responded for {patience_s:g} s")
        elif self._loaded:
            self._status_due = True
            self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        machine = self._node.machine
        self.link.notify("expiry_clock", *self._node.expiry_clock.reading_for_workers())
        self.link.notify("heartbeat", machine.applied_index, machine.digest)

    def _alive(self) -> None:
        """Handle the worker's acknowledgment of a heartbeat: it has applied everything sent before it."""
        self._caught_up = True
        self._unanswered = max(self._unanswered - 1, 0)

    # -- reads and writes

    def _write(
        self, respond: Respond, encoded: bytes, name: str, timeout_s: float, auth_revision: int, context: Any
    ) -> None:
        ops, level = decode_ops(encoded), Level(name)
        if level is Level.ONE and self._is_outdated(auth_revision):
            respond(([OpResult(AUTH_OLD, self._node.auth.revision, 0)] * len(ops), None))
        else:
            self._node.submit(_Writes(respond, context), ops, level, self._loop.time() + timeout_s)

    def _is_outdated(self, auth_revision: int) -> bool:
        """Whether a permission check at `auth_revision` no longer counts (rule WK4)."""
        return self._node.auth.enabled and auth_revision != self._node.auth.revision

    def _ensure_fresh(self, respond: Respond, level: str, timeout_s: float, footprint: Footprint) -> None:
        self._node.ensure_fresh(_Reads(respond, footprint), Level(level), self._loop.time() + timeout_s)

    async def _wait_until_fresh(self, name: str, conditions: Sequence[Any], level: str, timeout_s: float) -> None:
        """Waits as for a query with these `conditions`: key, minimum revision, maximum staleness and footprint."""
        query = Query(name, permissions.any_user, lambda _state: None, *conditions)
        await self._node.view(query, level=Level(level), timeout_s=timeout_s)

    async def _wait_for_stamps(self, stamps: Sequence[Any], timeout_s: float) -> None:
        await self._node.wait_for_stamps([Stamp(*stamp) for stamp in stamps], timeout_s=timeout_s)

    async def _check_fence(self) -> None:
        self._node.fence.check(read=True, level=Level.QUORUM)

    # -- members

    def _check_current(self, auth_revision: int) -> None:
        if self._is_outdated(auth_revision):
            raise AuthChanged("users or roles have changed since the request was checked; send it again")

    async def _add_member(self, auth_revision: int, name: str, peer: str, timeout_s: float) -> ClusterView:
        self._check_current(auth_revision)
        return await self._node.add_member(name, peer, timeout_s=timeout_s)

    async def _remove_member(
        self, auth_revision: int, name: str, force: bool, timeout_s: float
    ) -> tuple[ClusterView, int | None]:
        self._check_current(auth_revision)
        return await self._node.remove_member(name, force=force, timeout_s=timeout_s)

    async def _transfer_leader(self, auth_revision: int, name: str | None, timeout_s: float) -> ClusterView:
        self._check_current(auth_revision)
        return await self._node.transfer_leader(name, timeout_s=timeout_s)

    # -- backups. The worker numbers them, so that it can close one whose opening it has given up on.

    def _open_backup(self, number: int, level: str, timeout_s: float) -> None:
        self._backups[number] = self._tasks.start(
            self._node.backup(level=Level(level), timeout_s=timeout_s), awaited=True
        )

    async def _backup(self, number: int) -> Backup:
        if number not in self._backups:
            raise DeadlineExceeded("the backup has been closed", read=True)
        return await self._backups[number]

    async def _backup_opened(self, number: int) -> tuple[int, int]:
        backup = await self._backup(number)
        return backup.index, backup.size

    async def _read_backup(self, number: int, offset: int) -> bytes:
        return await (await self._backup(number)).read(offset)

    def _close_backup(self, number: int) -> None:
        opening = self._backups.pop(number)
        if not opening.cancel() and not opening.cancelled() and opening.exception() is None:
            opening.result().close()
