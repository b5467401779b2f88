"""The storage quota: the bound on stored data, `data_bytes_max`, and those of single Redis databases.

Bounds are enforced before the log: by the leader for writes at QUORUM and ALL, and by the receiving node for writes at
ONE. Whatever is in the log is applied by every member, so members with different values of `data_bytes_max` never
diverge. Writes that were admitted together can exceed a bound by what the queues hold.

Q1. At a bound, writes that add data are refused. A database that evicts is at its bound only when it has nothing left
    to evict.
Q2. Locks and protected keys (`protection`) are still accepted, until they have used up a reserve above the bound.
Q3. Consumers continue, with a reserve of their own. When it is used up, pops and new deliveries of events are refused.
    Acknowledgements never are, nor are rereads and claims of pending events by an existing consumer.
Q4. A library records a job after it has popped it, often on another connection. So while a database has hand-outs
    (popped elements whose delivery is unconfirmed), it accepts changes of hashes, sets and sorted sets other than the
    queues themselves. Refusing such a record can lose the job. So records may exceed the consumers' reserve by a half,
    plus the size of the hand-outs. So may a new consumer that takes over pending events.
Q5. While a member is low on memory (`low_memory`), the whole store counts as being at its bound.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import Flag, auto
from typing import Final, NamedTuple

from kvstore import limits, write_failures
from kvstore.errors import KvError
from kvstore.model import commands, steps, stream_actions, transactions, txn_steps
from kvstore.model.commands import KEEP_LEASE, AtomicBatch, Op, PlainOp
from kvstore.model.operations import OPERATIONS, frees_room, op_bytes
from kvstore.model.settings import database_bytes_max
from kvstore.model.step_properties import STEPS, QuotaRole
from kvstore.node.admission.protection import has_client_lease
from kvstore.node.base.alarms import DATA_FULL, DATA_NEARLY_FULL, Alarm, Alarms
from kvstore.state.base.databases import database_of
from kvstore.state.base.records import KEY_OVERHEAD_BYTES
from kvstore.state.datatypes.stream_types import CONSUMER_BYTES, PENDING_EVENT_BYTES
from kvstore.state.lifetimes.leases import LEASE_BYTES
from kvstore.state.lifetimes.protected_prefixes import protected_prefixes
from kvstore.state.machine import MachineOwner

# Above a bound on stored data, locks and consumers each have a reserve of this share of it.
RESERVE_SHARE: Final = 0.03
RESERVE_BYTES_MIN: Final = 4 << 20
RESERVE_JOB_RECORDS_FACTOR: Final = 1.5  # records of jobs that were popped already may exceed it

_WHOLE_STORE_SCOPE: Final = 0
"""The scope of the bound on the whole store; other scopes are database numbers."""
# Upper estimates of what a step adds beyond its own bytes: for a new collection, and for each of its elements.
_COLLECTION_BYTES: Final = 1_300
_ELEMENT_BYTES: Final = 120


class _Exemption(Flag):
    """The reasons for which a write may exceed a bound, in the order in which they are tried."""

    NONE = 0
    JOB_RECORD = auto()
    DELIVERY = auto()
    LOCK = auto()


class _Addition(NamedTuple):
    """A write that may add data under `name`: at most `overhead_bytes` more than its own size."""

    name: bytes
    exemptions: _Exemption = _Exemption.NONE
    overhead_bytes: int = KEY_OVERHEAD_BYTES


class _ReserveSpace:
    """Tracks the extra space that locks and queue consumers may still use after a storage limit is reached.

    The space used is the number of bytes admitted since the limit was reached, but at most the amount by which the data
    has actually grown.
    """

    def __init__(self, size: int, bytes_max: int) -> None:
        self._bytes_max = max(int(bytes_max * RESERVE_SHARE), RESERVE_BYTES_MIN)  # of each of the two reserves
        self._record_bytes_max = 0  # the consumers' reserve, as extended for job records (Q4)

        # The bytes that were admitted.
        self._lock_bytes = 0
        self._consumer_bytes = 0
        self._new_record_bytes = 0  # job records since `observe`, which `_growth` does not show yet

        self._lowest = size  # the smallest size of the data since the limit was reached
        self._growth = 0  # above `_lowest`

    def observe(self, size: int, handout_bytes: int) -> None:
        """Take in the current `size` of the data, and that of the hand-outs (Q4)."""
        self._lowest = min(self._lowest, size)
        self._growth = size - self._lowest
        self._new_record_bytes = 0
        self._record_bytes_max = int(self._bytes_max * RESERVE_JOB_RECORDS_FACTOR) + handout_bytes

    def admits(self, exemption: _Exemption, size: int) -> bool:
        """Whether the reserve for `exemption` accepts another write, of `size` bytes."""
        if exemption is _Exemption.LOCK:
            # Growth that consumers may have caused does not count against locks.
            growth = self._growth - min(self._consumer_bytes, self._record_bytes_max)
            return min(self._lock_bytes, growth) < self._bytes_max

        used = min(self._consumer_bytes, self._growth + self._new_record_bytes)
        if exemption is _Exemption.DELIVERY:
            return used < self._bytes_max
        return used + size <= self._record_bytes_max  # a job record

    def add(self, exemption: _Exemption, size: int) -> None:
        if exemption is _Exemption.LOCK:
            self._lock_bytes += size
        else:
            self._consumer_bytes += size
        if exemption is _Exemption.JOB_RECORD:
            self._new_record_bytes += size


class Quota:
    """Enforces the storage bounds on one node. The whole store is unbounded until `bytes_max` is set.

    `low_on_memory` returns the name of a member that is close to its memory limit, or None.
    """

    def __init__(
        self, node: str, state: MachineOwner, alarms: Alarms, low_on_memory: Callable[[], str | None] = lambda: None
    ) -> None:
        self.bytes_max = limits.DATA_BYTES_MAX
        self._node = node
        self._state = state
        self._alarms = alarms
        self._low_on_memory = low_on_memory
        self._reserves: dict[int, _ReserveSpace] = {}  # by scope, for the bounds that are reached
        self._protected: tuple[bytes, ...] = ()  # the prefixes of protected keys, as of `is_any_limit_reached`

    def level_one_put_refusal(self, key: bytes, pending_bytes: int) -> KvError | None:
        """The error for a put of `key` at level ONE if a storage limit is reached, otherwise None.

        `pending_bytes` is the size of this node's unapplied writes, which counts toward the limit of the whole store.
        """
        machine = self._state.machine
        if machine.contents.data_bytes() + pending_bytes >= self.bytes_max or self._low_on_memory():
            return self._limit_error(_WHOLE_STORE_SCOPE)
        database = database_of(key)
        return self._limit_error(database) if database and database in machine.full_databases() else None

    def is_any_limit_reached(self) -> bool:
        """Whether any storage limit is reached. Call it before `refusal`, and again after entries were applied."""
        machine = self._state.machine
        reached = machine.full_databases()  # scope -> (size, bound)
        if (size := machine.contents.data_bytes()) >= self.bytes_max or self._low_on_memory():
            reached[_WHOLE_STORE_SCOPE] = (size, min(size, self.bytes_max))  # low memory makes the size the bound (Q5)

        if reached or self._reserves:
            self._update_reserves(reached)
            self._protected = protected_prefixes(machine.contents)
        return bool(reached)

    def _update_reserves(self, reached: dict[int, tuple[int, int]]) -> None:
        """Keep a reserve for each scope that has `reached` its bound, and drop the others."""
        handouts = self._state.machine.collections.handout_bytes
        reserves = {}
        for scope, (size, bound) in reached.items():
            reserve = self._reserves.get(scope) or _ReserveSpace(size, bound)
            handout_bytes = sum(handouts) if scope == _WHOLE_STORE_SCOPE else handouts[scope]
            reserve.observe(size, handout_bytes)
            reserves[scope] = reserve
        self._reserves = reserves

    def refusal(self, op: Op) -> KvError | None:
        """The error with which to refuse `op` because a storage limit is reached; None if `op` may proceed."""
        op = commands.plain(op)
        if OPERATIONS[type(op)].ignores_quota:
            return None

        additions = list(self._batch_additions(op) if isinstance(op, AtomicBatch) else self._additions(op))
        databases = {database_of(addition.name) for addition in additions}
        scopes = [scope for scope in self._reserves if scope == _WHOLE_STORE_SCOPE or scope in databases]
        if not scopes or not additions:
            return None

        exemptions = self._common_exemptions(additions)
        size = op_bytes(op) + sum(addition.overhead_bytes for addition in additions)

        # The write is charged to the first exemption whose reserve has room in every scope.
        full_scopes = scopes
        remark = ""
        for exemption in exemptions:
            full_scopes = [scope for scope in scopes if not self._reserves[scope].admits(exemption, size)]
            if not full_scopes:
                for scope in scopes:
                    self._reserves[scope].add(exemption, size)
                return None
            users = "locks" if exemption is _Exemption.LOCK else "consumers"
            remark = f", and the reserve for {users} is used up"
        return self._limit_error(full_scopes[0], remark)

    def _common_exemptions(self, additions: list[_Addition]) -> _Exemption:
        """The exemptions that every addition has. A protected key counts as a lock (Q2)."""
        common = ~_Exemption.NONE  # all of them
        for addition in additions:
            exemptions = addition.exemptions
            if addition.name.startswith(self._protected):
                exemptions |= _Exemption.LOCK
            common &= exemptions
        return common

    def _batch_additions(self, batch: AtomicBatch) -> Iterator[_Addition]:
        has_pop = any(_role(step) is QuotaRole.POP for step in batch.steps)
        for step in batch.steps:
            if isinstance(step, steps.ChangeStream | steps.Consume):
                yield from self._stream_additions(step.name, step.action)
            elif _role(step) is QuotaRole.POP:
                yield _Addition(_target(step), _Exemption.DELIVERY, _COLLECTION_BYTES)
            elif _role(step) is not QuotaRole.EXEMPT and not STEPS[type(step)].frees_room(step):
                exemptions = _Exemption.LOCK if _is_redis_lock(step, batch.guards) else _Exemption.NONE
                if _role(step) is QuotaRole.BOOKKEEPING:
                    if has_pop:
                        exemptions |= _Exemption.DELIVERY
                    elif self._may_record_job(_target(step)):
                        exemptions |= _Exemption.JOB_RECORD
                yield _Addition(_target(step), exemptions, self._overhead_bytes(step))

    def _overhead_bytes(self, step: steps.Step) -> int:
        is_new = self._state.machine.kind_of(_target(step)) is None
        elements = len(getattr(step, "elements", ()))
        return (_COLLECTION_BYTES if is_new else KEY_OVERHEAD_BYTES) + _ELEMENT_BYTES * elements

    def _may_record_job(self, name: bytes) -> bool:
        """Whether `name` is not a queue, while a pop in its database is still unconfirmed (Q4)."""
        collections = self._state.machine.collections
        return name not in collections.handed_out and collections.handout_bytes[database_of(name)] > 0

    def _additions(self, op: PlainOp) -> Iterator[_Addition]:
        """The writes of `op`, which is not an atomic batch, that may add data."""
        parts = transactions.innermost_steps(op) if isinstance(op, commands.Txn | commands.LargeTxn) else (op,)
        for part in parts:
            if isinstance(part, commands.PutLeased | txn_steps.Put):
                keeps_client_lease = part.lease == KEEP_LEASE and has_client_lease(self._state.machine, part.key)
                is_lock = (part.lease > 0 or keeps_client_lease) and len(part.value) <= limits.LOCK_VALUE_BYTES_MAX
                yield _Addition(part.key, _Exemption.LOCK if is_lock else _Exemption.NONE)
            elif isinstance(part, commands.Put | commands.PutTtl):
                yield _Addition(part.key)
            elif isinstance(part, commands.Grant | commands.GrantTo):
                yield _Addition(b"", _Exemption.LOCK, LEASE_BYTES)  # a lease has no name
            elif isinstance(part, commands.ChangeStream | commands.Consume | txn_steps.ChangeStream):
                yield from self._stream_additions(part.stream, part.action)
            else:
                # What remains adds nothing: the other steps of a transaction, and operations that free room.
                assert part is not op or frees_room(op), f"the quota does not know what {type(op).__name__} adds"

    def _stream_additions(self, name: bytes, action: stream_actions.Action) -> Iterator[_Addition]:
        stream = self._state.machine.streams.get(name)
        if not isinstance(action, stream_actions.Request):
            creates_stream = stream is None and isinstance(action, stream_actions.SetBounds)
            if creates_stream or not stream_actions.frees_room(action):
                yield _Addition(name)
        elif events := _new_pending_events_max(action):
            yield _Addition(name, _Exemption.DELIVERY, CONSUMER_BYTES + PENDING_EVENT_BYTES * events)
        else:
            # A reread or a claim adds data only if it creates its consumer (Q3, Q4).
            group = None if stream is None else stream.groups.get(action.group)
            if group is not None and action.consumer not in group.consumers:
                yield _Addition(name, _Exemption.JOB_RECORD | _Exemption.DELIVERY, CONSUMER_BYTES)

    def _limit_error(self, scope: int, remark: str = "") -> KvError:
        machine = self._state.machine
        advice = "delete keys or raise the setting"
        if scope != _WHOLE_STORE_SCOPE:
            setting = database_bytes_max(scope)
            reached = f"database {scope} has reached {setting!r} ({format_mib(machine.settings[setting])})"
        elif member := self._low_on_memory():
            reached = f"{member} is close to its memory limit"
            advice = "delete keys or give it more memory"
        else:
            reached = f"stored data has reached 'data_bytes_max' of {self._node} ({format_mib(self.bytes_max)})"

        if scope == _WHOLE_STORE_SCOPE:
            advice += self._history_advice()
        return write_failures.error(write_failures.DATA_FULL, f"{reached}{remark}; {advice}")

    def _history_advice(self) -> str:
        """A clause for messages while the history counts: deleting keys then only moves their values there."""
        machine = self._state.machine
        history_bytes = machine.contents.counted_history_bytes()
        if not history_bytes:
            return ""
        return f"; 'kv compact {machine.revision}' frees {format_mib(history_bytes)} of old values"

    def update_alarms(self) -> None:
        """Raise or clear the alarms DATA_NEARLY_FULL and DATA_FULL, according to the size of the stored data."""
        size = self._state.machine.contents.data_bytes()
        usage = f"stored data takes {format_mib(size)} of memory, and 'data_bytes_max' is {format_mib(self.bytes_max)}"
        usage += self._history_advice()

        is_full = size >= self.bytes_max
        is_nearly_full = not is_full and size >= limits.DATA_ALARM_SHARE * self.bytes_max
        self._update_alarm(DATA_NEARLY_FULL, usage, is_active=is_nearly_full)
        self._update_alarm(DATA_FULL, f"{usage}; puts are refused", is_active=is_full)

    def _update_alarm(self, code: str, detail: str, *, is_active: bool) -> None:
        if is_active:
            self._alarms.set(Alarm(code, self._node, detail))
        else:
            self._alarms.clear(code, self._node)


def _role(step: steps.Step) -> QuotaRole:
    return STEPS[type(step)].quota_role


def _target(step: steps.Step) -> bytes:
    """The name that `step` writes to: its last one."""
    names: list[bytes] = list(step.names)
    return names[-1]


def _new_pending_events_max(request: stream_actions.Request) -> int:
    """By how many events `request` can lengthen its group's pending list."""
    if isinstance(request, stream_actions.ReadNew):
        return 0 if request.no_ack else request.count
    if isinstance(request, stream_actions.Claim) and request.options.force:
        return len(request.ids)
    return 0


def _is_redis_lock(step: steps.Step, guards: Sequence[steps.Guard]) -> bool:
    """Whether `step` takes or extends a Redis lock: a small conditional put with a time to live (Q2)."""
    if isinstance(step, steps.Put | steps.Replace):
        conditional = step.ttl_ms > 0 and any(guard.name == step.name for guard in guards)
        return conditional and len(step.value) <= limits.REDIS_LOCK_VALUE_BYTES_MAX
    return isinstance(step, steps.Expire)


def format_mib(size: int) -> str:
    """`size` bytes as text for a message."""
    return f"{size / (1 << 20):,.1f} MiB"
