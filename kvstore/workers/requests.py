"""Executes one worker's requests in the main process. `kvstore.workers.replica` sends them.

Arguments arrive as plain msgpack values: a level as its name, a named tuple as a tuple.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

from kvstore.errors import AuthChanged, DeadlineExceeded, KvError
from kvstore.model import permissions
from kvstore.model.commands import decode_ops
from kvstore.model.footprints import Footprint
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import AUTH_OLD, ClusterView, OpResult
from kvstore.node.node import Node
from kvstore.node.queries import Query
from kvstore.node.store import NO_ACKS, Acks, Backup, BackupPending, Pending, RemoteWrites, SubmitResult
from kvstore.util.request_context import RequestContext
from kvstore.util.tasks import Tasks
from kvstore.workers.link import Link, Respond


def _write_response(results: Sequence[SubmitResult], acks: Acks) -> tuple[object, object]:
    """The results, and the fields of `acks` or None for NO_ACKS."""
    if acks is NO_ACKS:
        return results, None
    return results, (acks.at_index, acks.required, acks.acked, acks.leader)


class _Writes(RemoteWrites):
    """A group of a worker's writes, which that worker knows by `number`."""

    __slots__ = ("_context", "_link", "_number", "_respond")

    def __init__(self, link: Link, number: int, respond: Respond, context: Sequence[str] | None) -> None:
        self._link = link
        self._number = number
        self._respond = respond
        self._context = context

    def on_result(self, results: Sequence[SubmitResult], first: int, acks: Acks) -> None:
        self._respond(_write_response(results[first : first + self.count], acks))

    def context(self) -> RequestContext | None:
        return None if self._context is None else RequestContext(*self._context)

    async def abandoned_places(self) -> Iterable[int]:
        try:
            # With a timeout of 0, the worker has only WORKER_GRACE_S to respond: others' writes may be waiting too.
            places: Iterable[int] | None = await self._link.call("abandoned_places", self._number, timeout_s=0.0)
        except KvError:
            places = None
        return range(self.count) if places is None else places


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


class WorkerRequests:
    """Registers the handlers of a worker's requests with its `link`."""

    def __init__(self, node: Node, link: Link, loop: asyncio.AbstractEventLoop) -> None:
        self._node = node
        self._link = link
        self._loop = loop
        self._tasks = Tasks("backups of a worker", loop)
        self._backups: dict[int, asyncio.Task[Backup]] = {}
        link.handle(
            write=self._write,
            ensure_fresh=self._ensure_fresh,
            observe_stamp=lambda stamp: node.observe_stamp(Stamp(*stamp)),
            open_backup=self._open_backup,
            close_backup=self._close_backup,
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

    def close(self) -> None:
        """Closes the backups that the worker has left open."""
        for number in list(self._backups):
            self._close_backup(number)

    # -- reads and writes

    def _write(
        self,
        respond: Respond,
        number: int,
        encoded_ops: bytes,
        level: str,
        timeout_s: float,
        auth_revision: int,
        context: Any,
    ) -> None:
        ops = decode_ops(encoded_ops)
        # At the other levels, the auth revision is checked when the write is applied.
        if Level(level) is Level.ONE and self._is_outdated(auth_revision):
            refusal = OpResult(AUTH_OLD, self._node.auth.revision, 0)
            respond(_write_response([refusal] * len(ops), NO_ACKS))
        else:
            writes = _Writes(self._link, number, respond, context)
            self._node.submit(writes, ops, Level(level), self._loop.time() + timeout_s)

    def _is_outdated(self, auth_revision: int) -> bool:
        """Whether a permission check at `auth_revision` no longer counts (rule WK4)."""
        return self._node.auth.enabled and auth_revision != self._node.auth.revision

    def _ensure_fresh(self, respond: Respond, level: str, timeout_s: float, footprint: Footprint) -> None:
        self._node.ensure_fresh(_Reads(respond, footprint), Level(level), self._loop.time() + timeout_s)

    async def _wait_until_fresh(self, name: str, conditions: Sequence[Any], level: str, timeout_s: float) -> None:
        """Waits as for a query with these `conditions`: key, minimum revision, maximum staleness and footprint."""
        # The query reads nothing: the worker runs the real one on its own copy afterwards.
        query = Query(name, permissions.any_user, lambda _state: None, *conditions)
        await self._node.view(query, level=Level(level), timeout_s=timeout_s)

    async def _wait_for_stamps(self, stamps: Sequence[Any], timeout_s: float) -> None:
        await self._node.wait_for_stamps([Stamp(*stamp) for stamp in stamps], timeout_s=timeout_s)

    async def _check_fence(self) -> None:
        self._node.fence.check(read=True, level=Level.QUORUM)

    # -- members

    def _check_auth_revision(self, auth_revision: int) -> None:
        if self._is_outdated(auth_revision):
            raise AuthChanged("users or roles have changed since the request was checked; send it again")

    async def _add_member(self, auth_revision: int, name: str, peer: str, timeout_s: float) -> ClusterView:
        self._check_auth_revision(auth_revision)
        return await self._node.add_member(name, peer, timeout_s=timeout_s)

    async def _remove_member(
        self, auth_revision: int, name: str, force: bool, timeout_s: float
    ) -> tuple[ClusterView, int | None]:
        self._check_auth_revision(auth_revision)
        return await self._node.remove_member(name, force=force, timeout_s=timeout_s)

    async def _transfer_leader(self, auth_revision: int, name: str | None, timeout_s: float) -> ClusterView:
        self._check_auth_revision(auth_revision)
        return await self._node.transfer_leader(name, timeout_s=timeout_s)

    # -- backups. The worker numbers them, so that it can close one whose opening it has given up on.

    def _open_backup(self, number: int, level: str, timeout_s: float, resume: int) -> None:
        self._backups[number] = self._tasks.start(
            self._node.backup(level=Level(level), timeout_s=timeout_s, resume=resume), awaited=True
        )

    async def _backup(self, number: int) -> Backup:
        if number not in self._backups:
            raise DeadlineExceeded("the backup has been closed", read=True)
        return await self._backups[number]

    async def _backup_opened(self, number: int) -> tuple[int, int]:
        """The backup's index and size. The size is 0 while it is pending."""
        try:
            backup = await self._backup(number)
        except BackupPending as pending:
            return pending.index, 0
        return backup.index, backup.size

    async def _read_backup(self, number: int, offset: int) -> bytes:
        backup = await self._backup(number)
        return await backup.read(offset)

    def _close_backup(self, number: int) -> None:
        opening = self._backups.pop(number)
        if not opening.done():
            opening.cancel()
        elif not opening.cancelled() and opening.exception() is None:
            opening.result().close()
