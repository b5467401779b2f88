"""The storage quota: the bound on stored data, `data_bytes_max`, and those of single Redis databases.

Bounds are enforced before the log: by the leader for writes at QUORUM and ALL, and by the receiving node for writes at
ONE. Whatever is in the log is applied by every member, so members with different values of `data_bytes_max` never
diverge. Writes that were admitted together can exceed a bound by what the queues hold.

Q1. At a bound, writes that add data are refused. A database that evicts is at its bound only when it has nothing left
    to evict.
Q2. Locks and protected keys (`protection`) are still accepted, until they have used up a reserve above the bound.
Q3. Consumers continue, with a reserve of their own. A library records a job after it has popped it, often on another
    connection. So while a database has hand-outs (popped elements whose delivery is unconfirmed), it accepts changes of
    hashes, sets and sorted sets other than the queues themselves.
Q4. When the consumers' reserve is used up, pops are refused. The writes that record a popped job never are, because the
    job would be lost.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from kvstore import limits, write_failures
from kvstore.errors import KvError
from kvstore.model import commands, steps, stream_actions, transactions, txn_steps
from kvstore.model.commands import KEEP_LEASE, AtomicBatch, Op, PlainOp
from kvstore.model.operations import OPERATIONS, frees_room, op_bytes
from kvstore.model.settings import database_bytes_max
from kvstore.model.step_properties import STEPS, QuotaRole
from kvstore.node.alarms import DATA_FULL, DATA_NEARLY_FULL, Alarm, Alarms
from kvstore.node.protection import has_client_lease
from kvstore.state.databases import database_of
from kvstore.state.eviction.protected_prefixes import protected_prefixes
from kvstore.state.machine import MachineOwner
from kvstore.state.records import KEY_OVERHEAD_BYTES

_WHOLE_STORE_SCOPE: Final = 0
"""The scope of the bound on the whole store; other scopes are database numbers."""
# What the reserve above a reached limit is used for. Each purpose has its own allowance.
_PURPOSE_LOCKS: Final = "locks"
_PURPOSE_CONSUMERS: Final = "consumers"


class _ReserveSpace:
    """Tracks the extra space that locks and queue consumers may still use after a storage limit is reached.

    The space used is the number of bytes admitted since the limit was reached, but at most the amount by which the data
    has actually grown.
    """

    def __init__(self, size: int, bytes_max: int) -> None:
        self.admitted: Counter[str] = Counter()
        self._lowest = size
        self._growth = 0
        self._bytes_max = max(int(bytes_max * limits.RESERVE_SHARE), limits.RESERVE_BYTES_MIN)

    def observe(self, size: int) -> None:
        self._lowest = min(self._lowest, size)
        self._growth = size - self._lowest

    def is_used_up(self, purpose: str) -> bool:
        return min(self.admitted[purpose], self._growth) >= self._bytes_max


class Quota:
    """Enforces the storage bounds on one node. The whole store is unbounded until `bytes_max` is set."""

    def __init__(self, node: str, state: MachineOwner, alarms: Alarms) -> None:
        self.bytes_max = limits.DATA_BYTES_MAX
        self._node = node
        self._state = state
        self._alarms = alarms
        self._reserves: dict[int, _ReserveSpace] = {}  # of the bounds that are reached
        self._protected: tuple[bytes, ...] = ()

    def level_one_put_refusal(self, key: bytes, pending_bytes: int) -> KvError | None:
        """The error for a put of `key` at level ONE if a storage limit is reached, otherwise None.

        `pending_bytes` is the size of this node's unapplied writes, which counts toward the limit of the whole store.
        """
        machine = self._state.machine
        if machine.data_bytes + pending_bytes >= self.bytes_max:
            return self._limit_error(_WHOLE_STORE_SCOPE)
        database = database_of(key)
        return self._limit_error(database) if database and database in machine.full_databases() else None

    def is_any_limit_reached(self) -> bool:
        """Whether any storage limit is reached. Call it before `refusal`, and again after entries were applied."""
        machine = self._state.machine
        reached = machine.full_databases()
        if (size := machine.data_bytes) >= self.bytes_max:
            reached[_WHOLE_STORE_SCOPE] = (size, self.bytes_max)
        if reached or self._reserves:
            self._reserves = {
                scope: self._reserves.get(scope) or _ReserveSpace(*sizes) for scope, sizes in reached.items()
            }
            for scope, reserve in self._reserves.items():
                reserve.observe(reached[scope][0])
            self._protected = protected_prefixes(machine)
        return bool(reached)

    def refusal(self, op: Op) -> KvError | None:
        """The error with which to refuse `op` because a storage limit is reached; None if `op` may proceed."""
        op = commands.plain(op)
        pops = isinstance(op, AtomicBatch) and any(_role(step) is QuotaRole.POP for step in op.steps)
        if OPERATIONS[type(op)].ignores_quota or (frees_room(op) and not pops):
            return None
        is_bookkeeping = is_consuming = False
        if isinstance(op, AtomicBatch):
            added = [step for step in op.steps if _adds_or_pops(step)]
            additions = [(_target(step), _is_redis_lock(step, op.guards)) for step in added]
            is_bookkeeping = not pops and all(map(self._is_job_bookkeeping, added))
            is_consuming = pops and all(_role(step) in (QuotaRole.POP, QuotaRole.BOOKKEEPING) for step in added)
        else:
            additions = list(self._additions(op))
        databases = {database_of(name) for name, _ in additions}
        scopes = [scope for scope in self._reserves if scope == _WHOLE_STORE_SCOPE or scope in databases]
        if not scopes or not additions:
            return None
        if is_bookkeeping or is_consuming:
            purpose = _PURPOSE_CONSUMERS
        elif all(is_lock or name.startswith(self._protected) for name, is_lock in additions):
            purpose = _PURPOSE_LOCKS
        else:
            return self._limit_error(scopes[0])
        for scope in scopes:
            if not is_bookkeeping and self._reserves[scope].is_used_up(purpose):
                return self._limit_error(scope, f", and the reserve for {purpose} is used up")
        for scope in () if frees_room(op) else scopes:
            self._reserves[scope].admitted[purpose] += op_bytes(op) + KEY_OVERHEAD_BYTES * len(additions)
        return None

    def _is_job_bookkeeping(self, step: steps.Step) -> bool:
        """Whether `step` looks like a job library recording a job that it has just popped (rule Q3).

        Such a step changes a key that is not a queue, while the delivery of a popped element in the same
        database is still unconfirmed.
        """
        name, queues = _target(step), self._state.machine.collections.handed_out
        return (
            _role(step) is QuotaRole.BOOKKEEPING
            and name not in queues
            and database_of(name) in map(database_of, queues)
        )

    def _additions(self, op: PlainOp) -> Iterator[tuple[bytes, bool]]:
        """Yield (key name, whether it is a lock) for each write of `op` that may add data (Q2).

        `op` is not an atomic batch, and neither frees room nor ignores the quota.
        """
        for part in transactions.innermost_steps(op) if isinstance(op, commands.Txn | commands.LargeTxn) else (op,):
            if isinstance(part, commands.PutLeased | txn_steps.Put):
                kept = part.lease == KEEP_LEASE and has_client_lease(self._state.machine, part.key)
                yield part.key, (part.lease > 0 or kept) and len(part.value) <= limits.LOCK_VALUE_BYTES_MAX
            elif isinstance(part, commands.Put | commands.PutTtl):
                yield part.key, False
            elif isinstance(part, commands.ChangeStream | txn_steps.ChangeStream):
                if not stream_actions.frees_room(part.action):
                    yield part.stream, False
            else:
                assert part is not op, f"the quota does not know what {type(op).__name__} adds"

    def _limit_error(self, scope: int, more: str = "") -> KvError:
        if scope == _WHOLE_STORE_SCOPE:
            reached = f"stored data has reached 'data_bytes_max' of {self._node} ({_format_mib(self.bytes_max)})"
        else:
            setting = database_bytes_max(scope)
            reached = f"database {scope} has reached {setting!r} ({_format_mib(self._state.machine.settings[setting])})"
        return write_failures.error(write_failures.DATA_FULL, f"{reached}{more}; delete keys or raise the setting")

    def update_alarms(self) -> None:
        """Raise or clear the alarms DATA_NEARLY_FULL and DATA_FULL, according to the size of the stored data."""
        size = self._state.machine.data_bytes
        usage = (
            f"stored data takes {_format_mib(size)} of memory, and 'data_bytes_max' is {_format_mib(self.bytes_max)}"
        )
        full = size >= self.bytes_max
        for code, active, detail in (
            (DATA_NEARLY_FULL, not full and size >= limits.DATA_ALARM_SHARE * self.bytes_max, usage),
            (DATA_FULL, full, f"{usage}; puts are refused"),
        ):
            if active:
                self._alarms.set(Alarm(code, self._node, detail))
            else:
                self._alarms.clear(code, self._node)


def _role(step: steps.Step) -> QuotaRole:
    return STEPS[type(step)].quota_role


def _target(step: steps.Step) -> bytes:
    """The name that `step` writes to: its last one."""
    return [*step.names].pop()


def _adds_or_pops(step: steps.Step) -> bool:
    return _role(step) is QuotaRole.POP or not (_role(step) is QuotaRole.EXEMPT or STEPS[type(step)].frees_room(step))


def _is_redis_lock(step: steps.Step, guards: Sequence[steps.Guard]) -> bool:
    """Whether `step` takes or extends a Redis lock: a small conditional put with a time to live (Q2)."""
    if isinstance(step, steps.Put | steps.Replace):
        conditional = step.ttl_ms > 0 and any(guard.name == step.name for guard in guards)
        return conditional and len(step.value) <= limits.REDIS_LOCK_VALUE_BYTES_MAX
    return isinstance(step, steps.Expire)


def _format_mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB"
