"""Workload requests over the etcd protocol (gRPC), with one connection per client and no retries.

Revisions and leases are recorded in the store's own numbering, so that both protocols report the same order. etcd's
revisions are higher by one: the store's revision 7 is etcd's revision 8.
"""

import json
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, ReadResult, Worker
from kvstore.client import LevelName, WriteResult
from kvstore.client.txn import TxnResult
from kvstore.errors import Compacted, KvError, LocalError, NotFound, PreconditionFailed
from kvstore.etcd.proto.lock_pb2 import LockRequest
from kvstore.etcd.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
)
from kvstore.etcd.records import LEASES_FROM
from kvstore.model.primitives import Level, prefix_end
from kvstore.model.results import Change, Record

if TYPE_CHECKING:
    from kvstore.etcd.client import EtcdClient

_PREV_KV_PROBABILITY: Final = 0.3


class EtcdRegister:
    """A register client for the etcd protocol. Its compare-and-set is a transaction that compares revisions."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    async def read(self, key: str, level: LevelName, timeout_s: float) -> ReadResult | None:
        """Read the key. Level `one` maps to etcd's serializable read."""
        recorded_level = "one" if level == "one" else "quorum"
        send = partial(read_record, self._worker, key, timeout_s, serializable=level == "one")
        record = await self._worker.read(key, send, level=recorded_level)
        return ReadResult.of(record) if self._worker.succeeded else None

    async def write(self, key: str, value: int, level: LevelName) -> None:
        put = PutRequest(key=key.encode(), value=_encode(value))
        # A put that returns the previous value takes a different code path in the server.
        put.prev_kv = self._worker.rng.random() < _PREV_KV_PROBABILITY

        async def send() -> WriteResult:
            response = await _call(self._worker, "Put", put)
            version = response.prev_kv.version + 1 if put.prev_kv else None
            return _write_result(response.header.revision, version)

        await self._worker.write("write", key, value, send, level="quorum")

    async def delete(self, key: str, level: LevelName) -> None:
        async def send() -> WriteResult:
            response = await _call(self._worker, "DeleteRange", DeleteRangeRequest(key=key.encode()))
            if not response.deleted:
                raise NotFound("there was nothing to delete")
            return _write_result(response.header.revision)

        await self._worker.write("delete", key, None, send, level="quorum")

    async def cas(self, key: str, seen: ReadResult, new: int, level: LevelName) -> None:
        """Write `new` if the key's revision is still that of `seen`, or if the key is still absent."""
        revision = seen.revision or 0
        etcd_revision = revision + 1 if revision else 0  # 0 means "absent" in both numberings
        unchanged = Compare(key=key.encode(), target=Compare.MOD, mod_revision=etcd_revision)
        put = RequestOp(request_put=PutRequest(key=key.encode(), value=_encode(new)))

        async def send() -> WriteResult:
            response = await _call(self._worker, "Txn", TxnRequest(compare=[unchanged], success=[put]))
            if not response.succeeded:
                raise PreconditionFailed("it has changed")
            return _write_result(response.header.revision)

        await self._worker.write("cas", key, [seen.value, new], send, level="quorum", revision=revision)


async def read_record(worker: Worker, key: str, timeout_s: float = READ_S_MAX, *, serializable: bool = False) -> Any:
    """Return the key's record, or None if it is absent. Raises KvError, LocalError."""
    request = RangeRequest(key=key.encode(), serializable=serializable)
    response = await _client(worker).call("Range", request, timeout_s=timeout_s, read=True)
    if not response.kvs:
        return None
    (kv,) = response.kvs
    return _to_record(kv)


class EtcdLock:
    """A lock from etcd's Lock service, held under a lease that is never renewed."""

    def __init__(self, worker: Worker, name: str, ttl_s: float) -> None:
        self._worker = worker
        self._name = name.encode()
        self._ttl_s = int(ttl_s)
        self._lease = 0
        self.key = b""

    async def acquire(self, wait_s: float) -> None:
        """Acquire the lock. Raises KvError, LocalError, or DeadlineExceeded after `wait_s`."""
        self._lease = (await _call(self._worker, "LeaseGrant", LeaseGrantRequest(TTL=self._ttl_s))).ID
        request = LockRequest(name=self._name, lease=self._lease)
        self.key = (await _client(self._worker).call("Lock", request, timeout_s=wait_s)).key

    async def release(self) -> None:
        """Release the lock by revoking its lease. If that fails, the lease expires later."""
        if self._lease:
            with suppress(KvError, LocalError):
                await _call(self._worker, "LeaseRevoke", LeaseRevokeRequest(ID=self._lease))

    async def put(self, key: str, value: bytes) -> TxnResult:
        """Write a key, on condition that this lock is still held."""
        held = Compare(key=self.key, target=Compare.CREATE, result=Compare.NOT_EQUAL, create_revision=0)
        put = RequestOp(request_put=PutRequest(key=key.encode(), value=value))
        response = await _call(self._worker, "Txn", TxnRequest(compare=[held], success=[put]))
        return TxnResult(response.succeeded, response.header.revision - 1, [])


async def watch_changes(
    client: EtcdClient, prefix: bytes, start: int, *, previous: bool
) -> AsyncIterator[list[Change]]:
    """Yield lists of the changes under `prefix`, from revision `start` on. A revision is never split across lists.

    Raises Compacted, KvError or LocalError.
    """
    end = prefix_end(prefix) or b"\0"
    create = WatchCreateRequest(key=prefix, range_end=end, start_revision=start + 1, prev_kv=previous)
    async for response in client.watch(WatchRequest(create_request=create)):
        if response.compact_revision:
            raise Compacted.at(response.compact_revision, "it is forgotten")
        yield [_to_change(event) for event in response.events]


def _to_change(event: Any) -> Change:
    is_delete = bool(event.type)
    record = None if is_delete else _to_record(event.kv)
    previous = _to_record(event.prev_kv) if event.HasField("prev_kv") else None
    return Change(event.kv.mod_revision - 1, event.kv.key, record, previous)


def _to_record(kv: Any) -> Record:
    lease = kv.lease - LEASES_FROM if kv.lease else 0
    return Record(kv.value, kv.create_revision - 1, kv.mod_revision - 1, kv.version, lease, None)  # type: ignore[arg-type]


async def _call(worker: Worker, name: str, request: Any) -> Any:
    return await _client(worker).call(name, request, timeout_s=WRITE_S_MAX)


def _client(worker: Worker) -> EtcdClient:
    assert worker.etcd is not None
    return worker.etcd


def _encode(value: int) -> bytes:
    return json.dumps(value).encode()


def _write_result(revision: int, version: int | None = None) -> WriteResult:
    """Build a WriteResult, converting etcd's revision to the store's numbering."""
    return WriteResult(b"", revision - 1, version, Level.QUORUM, 0, 0, "committed", None)
