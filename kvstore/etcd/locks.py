"""The services Lock and Election, built from keys as in etcd's own clients: each waiter for NAME has a key NAME/LEASE,
with the lease in hexadecimal, and the oldest key holds the lock. `kv lock` and `etcdctl lock` use the same queue.

A call that waits for its turn is cancelled when its client disconnects, and leaves the queue.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvstore import limits
from kvstore.errors import Compacted, NotFound
from kvstore.etcd.errors import LEASE_NOT_FOUND, STOPPED, Code, EtcdError
from kvstore.etcd.kv import KeyValues
from kvstore.etcd.lease import Leases
from kvstore.etcd.proto.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
)
from kvstore.etcd.proto.kv_pb2 import KeyValue
from kvstore.etcd.proto.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvstore.etcd.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.etcd.records import span
from kvstore.etcd.service import Call, retry_without_leader, unavailable_error
from kvstore.etcd.transactions import check_put
from kvstore.model import commands, permissions
from kvstore.model.auth import READ
from kvstore.model.commands import MUST_BE_ABSENT
from kvstore.model.primitives import prefix_end

_TTL_S: Final = 60
"""The TTL of the lease that is granted for a lock request without one."""

_NOT_LEADER: Final = (Code.UNKNOWN, "election: not leader")
_NO_LEADER: Final = (Code.UNKNOWN, "election: no leader")
_NO_KEY: Final = (Code.INVALID_ARGUMENT, '"leader" field must be provided')


class Locks(KeyValues, Leases):
    """Locks and elections, implemented with keys and leases only."""

    async def lock(self, request: LockRequest, call: Call) -> LockResponse:
        """Wait for the lock. The returned key exists as long as the lock is held."""
        waiter = await self._acquire(request.name, request.lease, b"", call)
        return LockResponse(header=self.header(), key=waiter.key)

    @retry_without_leader
    async def unlock(self, request: UnlockRequest, call: Call) -> UnlockResponse:
        """Release a lock."""
        span(request.key, b"")  # validates it
        try:
            deleted = await self.store(call).write(commands.delete(request.key), timeout_s=call.left_s)
        except NotFound:
            return UnlockResponse(header=await self.caught_up(call))
        return UnlockResponse(header=await self.written(deleted.result.revision, call))

    async def campaign(self, request: CampaignRequest, call: Call) -> CampaignResponse:
        """Waits to be the leader."""
        waiter = await self._acquire(request.name, request.lease, request.value, call)
        leader = LeaderKey(name=request.name, key=waiter.key, rev=waiter.create_revision, lease=waiter.lease)
        return CampaignResponse(header=self.header(), leader=leader)

    async def proclaim(self, request: ProclaimRequest, call: Call) -> ProclaimResponse:
        """Change the leader's value without an election."""
        key, lease = request.leader.key, request.leader.lease
        put = RequestOp(request_put=PutRequest(key=key, value=request.value, lease=lease))
        done = await self._txn_if_leader(request.leader, put, call)
        if not done.succeeded:
            raise EtcdError(*_NOT_LEADER)
        return ProclaimResponse(header=done.header)

    async def resign(self, request: ResignRequest, call: Call) -> ResignResponse:
        """Give up leadership. Does nothing if the caller no longer leads."""
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=request.leader.key))
        return ResignResponse(header=(await self._txn_if_leader(request.leader, delete, call)).header)

    async def _txn_if_leader(self, leader: LeaderKey, then: RequestOp, call: Call) -> TxnResponse:
        if not leader.key:
            raise EtcdError(*_NO_KEY)
        same = Compare(key=leader.key, target=Compare.CREATE, create_revision=leader.rev)
        return await self.txn(TxnRequest(compare=[same], success=[then]), call)

    async def leader(self, request: LeaderRequest, call: Call) -> LeaderResponse:
        """The current leader."""
        first = await self._oldest_waiter(request.name + b"/", call)
        if not first.kvs:
            raise EtcdError(*_NO_LEADER)
        return LeaderResponse(header=first.header, kv=first.kvs[0])

    async def observe(self, request: LeaderRequest, call: Call) -> AsyncIterator[LeaderResponse]:
        """The current leader, and each change of the leader or its value."""
        prefix, sent_revision = request.name + b"/", 0
        while True:
            first = await self._oldest_waiter(prefix, call)
            if first.kvs and first.kvs[0].mod_revision != sent_revision:
                sent_revision = first.kvs[0].mod_revision
                yield LeaderResponse(header=first.header, kv=first.kvs[0])
            await self._wait(first.kvs[0].key if first.kvs else prefix, not first.kvs, first.header.revision, call)

    # -- the queue of waiters

    async def _acquire(self, name: bytes, lease: int, value: bytes, call: Call) -> KeyValue:
        """Join the queue for `name`, and return the waiter's key once it is the oldest."""
        own = 0
        if not lease:
            lease = own = (await self.lease_grant(LeaseGrantRequest(TTL=_TTL_S), _with_default_deadline(call))).ID
        prefix = name + b"/"
        key = prefix + b"%x" % lease
        put = PutRequest(key=key, value=value, lease=lease)
        enqueuing, waits = asyncio.ensure_future(self._enqueue(put, _with_default_deadline(call))), False
        try:
            own_key, _ = await asyncio.shield(enqueuing)
            while before := await self._predecessor(prefix, own_key, call):
                waits = True
                await self._wait(before.kvs[0].key, False, before.header.revision, call)
                # A key that was deleted and created again is at the end of the queue.
                same_key = RangeRequest(key=key, max_create_revision=own_key.create_revision)
                if not (await self.range(same_key, _with_default_deadline(call))).kvs:
                    raise EtcdError(*LEASE_NOT_FOUND)
        except BaseException:
            # Also when the client has disconnected: its key would block all later waiters.
            await asyncio.shield(self._dequeue(enqueuing, key, own, call, waits=waits))
            raise
        return own_key

    @retry_without_leader
    async def _enqueue(self, put: PutRequest, call: Call) -> tuple[KeyValue, bool]:
        """The waiter's key, and whether it is new: a repeated request finds the existing one."""
        check_put(put)
        self.store(call).check(permissions.on_key(READ, put.key))
        while (revision := await self._write(put, put.value, MUST_BE_ABSENT, call)) is None:
            if existing := (await self.range(RangeRequest(key=put.key), call)).kvs:
                return existing[0], False
        header = await self.written(revision, call)
        return KeyValue(key=put.key, create_revision=header.revision, lease=put.lease), True

    async def _predecessor(self, prefix: bytes, own_key: KeyValue, call: Call) -> RangeResponse | None:
        """The waiter just before `own_key`; None if that is the oldest.

        A local read is enough: this node has applied `own_key`, and no waiter can join ahead of it any more.
        """
        found = await self.range(
            RangeRequest(
                key=prefix,
                range_end=prefix_end(prefix) or b"\0",
                limit=1,
                sort_target=RangeRequest.CREATE,
                sort_order=RangeRequest.DESCEND,
                max_create_revision=own_key.create_revision - 1,
                serializable=True,
            ),
            _with_default_deadline(call),
        )
        return found if found.kvs else None

    async def _oldest_waiter(self, prefix: bytes, call: Call) -> RangeResponse:
        """The oldest key with `prefix`."""
        end = prefix_end(prefix) or b"\0"
        return await self.range(
            RangeRequest(key=prefix, range_end=end, limit=1, sort_target=RangeRequest.CREATE),
            _with_default_deadline(call),
        )

    async def _wait(self, key: bytes, prefix: bool, after_revision: int, call: Call) -> None:
        """Wait until `key` (with `prefix`, any key that starts with it) changes after `after_revision`, in etcd's
        numbering. Wakeups may be spurious: the caller checks again.
        """
        loop = asyncio.get_running_loop()
        store = self.store(call, lasting=True)
        try:
            watch = await store.watch(
                key, prefix=prefix, start=after_revision, timeout_s=_with_default_deadline(call).left_s
            )
        except Compacted:
            return
        try:
            with store.on_unavailable(lambda _reason: watch.close()):
                while True:
                    self.check_authenticated(store)
                    if await watch.changes(loop.time() + limits.WATCH_PROGRESS_S):
                        break
        finally:
            watch.close()
        if self.stopping:
            raise EtcdError(*STOPPED)
        if store.ready() is not None:
            raise unavailable_error(call)

    async def _dequeue(
        self, enqueuing: asyncio.Future[tuple[KeyValue, bool]], key: bytes, own: int, call: Call, *, waits: bool
    ) -> None:
        """Deletes the waiter's key. A key that existed before and was not waiting may hold the lock, and is kept."""
        new = False
        with suppress(Exception):  # the caller has received that error
            _, new = await enqueuing
        if new or waits:
            await self.delete_range(DeleteRangeRequest(key=key), _with_default_deadline(call))
        if own:
            await self.lease_revoke(LeaseRevokeRequest(ID=own), _with_default_deadline(call))


def _with_default_deadline(call: Call) -> Call:
    """A copy of `call` with the default deadline, for one step of it, including cleanup after a disconnect."""
    return replace(call, deadline=None, disconnected=None)
