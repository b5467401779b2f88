"""Consecutive GETs of a connection go to the node as one batch, and so do consecutive SETs.

Reads of one state are indistinguishable, and the writes of a batch are applied in order. A batch needs no task: the
node calls back, but never before `begin` has returned.

    GET: `begin` -> the node -> `_read_done` -> `_reply_to_reads` -> the connection's `resume`
    SET: `begin` -> the node -> `_reply_to_writes` -> the connection's `resume`

The connection is passed along instead of being kept, because old objects are rarely scanned for cycles of references
(`kvstore.runtime.garbage`).
"""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import permissions
from kvstore.model.auth import READ, WRITE
from kvstore.model.commands import ANY_TYPE, Op, Put, PutTtl, plain
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.node.store import SubmitResult
from kvstore.redis.command import Client, Command, Services, Session
from kvstore.redis.commands import BY_NAME, find
from kvstore.redis.commands.strings import put_at_one
from kvstore.redis.connections.access import Access
from kvstore.redis.connections.input import EndOfInput
from kvstore.redis.connections.output import Output
from kvstore.redis.connections.retries import RetryPolicy
from kvstore.redis.wire.error_replies import CommandError, error_reply, prefix_of, wrong_type
from kvstore.redis.wire.replies import NIL_BYTES, OK_BYTES, Error, Reply, bulk
from kvstore.redis.wire.requests import Item
from kvstore.util import slices
from kvstore.util.tasks import Tasks

_GET: Final = BY_NAME[b"GET"]
_SET: Final = BY_NAME[b"SET"]
_SETS_AT_ONE: Final = frozenset({"SET", "SETEX", "PSETEX"})
_WRONG_TYPE: Final = wrong_type().reply
_GET_OK: Final = ("GET", "ok")  # the labels of its metric
_OP_OVERHEAD_BYTES: Final = 32  # what a SET adds to a batch beyond its key and value
_UNSLICED_READS_MAX: Final = 16  # a batch of this many GETs is answered without waiting for a slice


class BatchClient(Client, Protocol):
    """The connection that waits for a batch."""

    def send(self, reply: Reply, command: Command | None = None) -> None:
        """Queue a reply."""

    def resume(self) -> None:
        """Continue with the next command."""

    def is_abandoned(self) -> bool:
        """Whether the client has closed the connection, or its sending side."""


class _Batches:
    """The parts of a connection that its batches use. It runs one batch at a time."""

    def __init__(
        self,
        services: Services,
        session: Session,
        queue: deque[Item | EndOfInput],
        output: Output,
        access: Access,
        retries: RetryPolicy,
        tasks: Tasks,
    ) -> None:
        self._services = services
        self._session = session
        self._queue = queue
        self._output = output
        self._out = output.replies
        self._access = access
        self._retries = retries
        self._tasks = tasks

    def _can_batch(self, verb: int, item: list[bytes]) -> bool:
        """Whether a GET or SET takes the fast path. Otherwise the general path reports what is wrong."""
        key = self._session.prefix + item[1]
        if not 0 < len(key) <= limits.KEY_BYTES_MAX:
            return False
        if self._services.authenticator.enabled and not self._session.login.allows(permissions.on_key(verb, key)):
            return False
        return verb != WRITE or not self._holds_other_type(key)

    def _holds_other_type(self, key: bytes) -> bool:
        machine = self._services.store.machine
        has_other_type = machine.collections.get(key) is not None or machine.streams.get(key) is not None
        return has_other_type and machine.get(key) is None


class GetBatches(_Batches):
    """The batches of GET of one connection."""

    # Of the running batch.
    _keys: list[bytes]
    _auth_revision: int

    def begin(self, client: BatchClient) -> bool:
        """Begin the GETs at the head of the queue. Returns whether it took any."""
        level = self._session.read_level
        if level is Level.ALL:
            return False  # the voters compare each key by itself

        queue = self._queue
        keys: list[bytes] = []
        while queue and len(keys) < limits.REDIS_RUN_COMMANDS_MAX:
            item = queue[0]
            if type(item) is not list or len(item) != 2:
                break
            if keys and item[0] not in (b"GET", b"get"):  # the caller has recognized the first one
                break
            if not self._can_batch(READ, item):
                break
            keys.append(self._session.prefix + item[1])
            queue.popleft()
        if not keys:
            return False

        if self._session.watched:
            self._retries.on_data_read()
        self._keys = keys
        self._auth_revision = self._services.service.auth_revision
        self._services.batcher.when_fresh(level, partial(self._read_done, client), keys)
        return True

    def _read_done(self, client: BatchClient, failure: KvError | None) -> None:
        keys = self._keys
        meter = self._services.meter
        if failure is not None:
            for key in keys:
                client.send(error_reply(failure))
                self._access.audit(_GET, [b"GET", key], error_reply(failure))
            meter.done(("GET", prefix_of(failure)), len(keys))
            client.resume()
            return

        meter.done(_GET_OK, len(keys))
        if len(keys) <= _UNSLICED_READS_MAX:
            self._begin_read_replies(client)
        else:
            slices.call(partial(self._begin_read_replies, client), len(keys))

    def _begin_read_replies(self, client: BatchClient) -> None:
        next_value_bytes = self._reply_to_reads(client, limits.BUFFER_SMALL_BYTES)
        if next_value_bytes:
            self._tasks.start(self._reply_to_large_reads(client, next_value_bytes))
        else:
            client.resume()

    def _reply_to_reads(self, client: BatchClient, room: int) -> int:
        """Reply to the GETs of the batch while their values fit into `room` bytes. Returns the size of the next value,
        0 if none is left.
        """
        keys = self._keys
        out = self._out
        protocol = self._session.protocol
        level = self._session.read_level
        read = self._services.executor.cache_reads.reader()
        auth_changed = self._services.service.auth_revision != self._auth_revision
        audited = self._services.service.audits("read", refused=auth_changed)

        for position, key in enumerate(keys):
            failure = self._read_refusal(key) if auth_changed else None
            if failure is not None:
                client.send(failure)
            elif (record := read(key, level)) is not None:
                room -= len(record.value)
                if room < 0:
                    del keys[:position]
                    return len(record.value)
                out.append(bulk(record.value))
            elif self._holds_other_type(key):
                failure = _WRONG_TYPE
                client.send(failure)
            else:
                out.append(NIL_BYTES[protocol])
            if audited:
                self._access.audit(_GET, [b"GET", key], failure)
        return 0

    def _read_refusal(self, key: bytes) -> Error | None:
        try:
            self._access.permit(permissions.on_key(READ, key))
        except CommandError as refused:
            return refused.reply
        return None

    async def _reply_to_large_reads(self, client: BatchClient, next_value_bytes: int) -> None:
        """Reply to the rest of the batch as fast as the client reads. Later parts may see a newer state."""
        while next_value_bytes and await self._output.wait_to_send(next_value_bytes + limits.BUFFER_SMALL_BYTES):
            next_value_bytes = self._reply_to_reads(client, next_value_bytes + limits.BUFFER_SMALL_BYTES)
            self._output.flush()
        client.resume()


class SetBatches(_Batches):
    """The batches of SET of one connection."""

    # Of the running batch.
    _command: Command
    _ops: list[Op]

    def begin(self, client: BatchClient) -> bool:
        """Begin the SETs without options at the head of the queue. Returns whether it took any."""
        if self._retries.refusal:
            return False
        level = self._session.write_level
        queue = self._queue
        ops: list[Op] = []
        size = 0
        condition = None if level is Level.ONE else ANY_TYPE

        while queue and len(ops) < limits.REDIS_RUN_COMMANDS_MAX:
            item = queue[0]
            if type(item) is not list or len(item) != 3:
                break
            if ops and item[0] not in (b"SET", b"set"):  # the caller has recognized the first one
                break
            if not self._can_batch(WRITE, item):
                break

            _, key, value = item
            key = self._session.prefix + key
            op_size = _OP_OVERHEAD_BYTES + len(key) + len(value)
            if ops and size + op_size > limits.REDIS_RUN_BYTES_MAX:
                break
            ops.append(self._services.batcher.with_auth_revision(level, Put(key, value, condition)))
            size += op_size
            queue.popleft()

        return self._submit(client, _SET, level, ops)

    def begin_with_options(self, client: BatchClient, command: Command) -> bool:
        """Like `begin`, for puts at ONE with options or a time to live. Returns whether it took any."""
        if command.name not in _SETS_AT_ONE or self._retries.refusal:
            return False
        queue = self._queue
        ops: list[Op] = []
        size = 0
        while queue and len(ops) < limits.REDIS_RUN_COMMANDS_MAX:
            item = queue[0]
            if type(item) is not list or (BY_NAME.get(item[0]) or find(item[0])) is not command:
                break
            if not (command.fits(len(item)) and self._can_batch(WRITE, item)):
                break
            try:
                op = put_at_one(item, self._session.prefix)
            except CommandError:
                break  # the general path reports it
            size += _OP_OVERHEAD_BYTES + len(op.key) + len(op.value)
            if ops and size > limits.REDIS_RUN_BYTES_MAX:
                break
            ops.append(op)
            queue.popleft()

        return self._submit(client, command, Level.ONE, ops)

    def _submit(self, client: BatchClient, command: Command, level: Level, ops: list[Op]) -> bool:
        if not ops:
            return False
        self._command = command
        self._ops = ops
        self._services.batcher.submit(level, ops, partial(self._reply_to_writes, client), client.is_abandoned)
        return True

    def _reply_to_writes(self, client: BatchClient, results: Sequence[SubmitResult]) -> None:
        meter = self._services.meter
        command = self._command
        out = self._out
        failure_count = 0
        for result in results:
            if isinstance(result, OpResult):
                out.append(OK_BYTES)
            elif isinstance(result, KvError):
                if not failure_count and any(map(_may_be_applied, results)):
                    # How the first error is sent depends on whether any SET, even a later one, may have written.
                    self._retries.has_written = True
                failure_count += 1
                meter.done((command.name, prefix_of(result)))
                client.send(error_reply(result))
            else:  # a write at level ONE results in a receipt
                self._session.receipt = result
                out.append(OK_BYTES)

        if self._services.service.audited:
            for op, result in zip(self._ops, results, strict=True):
                reply = error_reply(result) if isinstance(result, KvError) else None
                self._access.audit(command, [command.name.encode(), _put_of(op).key], reply)

        if failure_count < len(results):
            self._retries.has_written = True
            meter.done((command.name, "ok"), len(results) - failure_count)
        self._ops = []  # an idle connection must not keep their values
        client.resume()


def _may_be_applied(result: SubmitResult) -> bool:
    return not isinstance(result, KvError) or result.outcome in ("unknown", "committed")


def _put_of(op: Op) -> Put | PutTtl:
    """The put in an operation of a batch of SETs."""
    put = plain(op)
    assert isinstance(put, Put | PutTtl)
    return put
