"""Every way in which clients can make the replicated state grow, with the operations that undo it."""

from collections.abc import Callable
from typing import Any, NamedTuple

from kvstore.model import auth, commands, steps, stream_actions
from kvstore.model.commands import Origin
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.idempotency import user_scoped_key
from kvstore.model.results import APPLIED
from kvstore.model.streams import FIRST_ID, event_id
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, apply_hints, hint_put

HOUR_MS = 3_600_000
LARGE = 2_000
ONE = b"__db1__:one"


class Growth(NamedTuple):
    """`add(n)` and `remove(n)` return the operation, or a list of them, for item `n`. Items are removed in order.

    `table` is the entry of `Contents.memory_by_table` that grows. In place of an operation there can be a function of
    the machine. `remove` is None if only a bound on the table removes items.
    """

    add: Callable[[int], Any]
    remove: Callable[[int], Any] | None
    setup: tuple[Any, ...] = ()
    table: str = "data"
    level: int = LEVEL
    overestimate: float | None = None
    """A larger factor by which the count may be too high, for the fixed sizes that released versions have set."""

    def start(self) -> Machine:
        machine = Machine()
        run(machine, [commands.set_setting(FEATURE_LEVEL, self.level), *self.setup])
        return machine


def run(machine: Machine, items) -> None:
    """Apply operations, ten to an entry, and then do what a node does after entries."""
    ops = [op for item in items for op in (item if isinstance(item, list) else [item])]
    for first in range(0, len(ops), 10):
        chunk = ops[first : first + 10]
        clock_ms = 1_000 if machine.feature_level >= 8 else None
        results = apply(machine, *(op for op in chunk if not callable(op)), at=1 << 40, clock_ms=clock_ms)
        assert all(result.status == APPLIED for result in results), results
        for function in filter(callable, chunk):
            function(machine)

    machine.collections.notify(())
    machine.streams.appended.clear()
    assert machine.digest is not None


def word(n, size=16):
    return b"%0*d" % (size, n)


def key(n, size=16):
    return b"__db1__:" + word(n, size)


def batch(*each):
    return commands.atomic_batch((), each)


def push(name, *elements):
    return batch(steps.Push((name,), left=0, elements=elements, only_if_present=0))


def pop(name, count=1, hold_ms=0):
    return batch(steps.Pop((name,), steps.LIST, left=1, count=count, hold_ms=hold_ms))


def score(name, member, value):
    return batch(steps.Score((name,), (member, float(value)), flags=0))


def expire(name):
    return batch(steps.Expire((name,), HOUR_MS, steps.ALWAYS))


def delete(n, size=16):
    return batch(steps.Delete((key(n, size),)))


def remover(kind, size=16):
    return lambda n: batch(steps.Remove((ONE,), kind, (word(n, size),)))


def change(action, name=ONE):
    return commands.stream(name, action)


def add_event(name=ONE, size=16, trim=None, n=None):
    return change(stream_actions.Add(b"" if n is None else event_id(1, n), bytes(size), trim, must_exist=0), name)


def trim_event(_):
    return change(stream_actions.Trim(stream_actions.KeepNewest(length=0, limit=1)))


def create_group(group=b"g"):
    return change(stream_actions.CreateGroup(group, FIRST_ID, read=0, create_stream=1))


def deliver(n, consumer):
    """Leaves a pending event whose fields are deleted already."""
    return [
        add_event(n=n),
        commands.consume(ONE, stream_actions.ReadNew(b"g", consumer, count=1, bytes_max=100, no_ack=0)),
        trim_event(n),
    ]


def revoke(n):
    return commands.revoke(n + 1)


def release(n):
    return batch(steps.Release((), (n + 1,)))


def hint_after_put(n):
    def both(machine):
        apply(machine, commands.put(b"other", b""))  # ends the run of consecutive revisions
        origin = Origin("n2", epoch=1, previous_epoch=0, first_sequence=n + 1)
        apply_hints(machine, origin, hint_put(b"k", b"", machine.last_stamp.ms + 1))

    return both


def at_ms(ms, *ops):
    return lambda machine: apply(machine, *ops, at=(1 << 41) + ms)


def named_hints():
    def put(n):
        hint = hint_put(b"k", b"", ms=1_000 + n, idempotency_key=word(n))
        origin = Origin("n2", epoch=1, previous_epoch=0, first_sequence=n + 1)
        return lambda machine: apply_hints(machine, origin, hint, at=1_000 + n)

    return Growth(put, lambda n: at_ms(601_000 + n), table="idempotency_keys")


def idempotent(make_key):
    return Growth(
        lambda n: at_ms(n, commands.put(b"k", b"", idempotency_token=make_key(n))),
        lambda n: at_ms(600_000 + n),
        table="idempotency_keys",
    )


def cache(policy):
    return commands.set_setting("db1_bytes_max", 1 << 30), commands.set_setting("db1_evict", policy)


def permission(action):
    return lambda n: commands.auth(action, f"role{n % 8}", auth.READ, word(n, 100), word(n + 1, 100))


GROWTH = {
    "strings": Growth(lambda n: commands.put(key(n), word(n, 100)), delete),
    "tiny strings": Growth(lambda n: commands.put(key(n), word(n)), delete, overestimate=1.7),
    # A lease always counts with room for one key and for the leader's timer, which is not part of the state.
    "leases without keys": Growth(lambda _: commands.grant(HOUR_MS), revoke, overestimate=4),
    "large strings": Growth(lambda n: commands.put(key(n), word(n, 5_000)), delete),
    "strings with deadlines": Growth(lambda n: batch(steps.Put((key(n),), word(n), HOUR_MS)), delete),
    "strings that are newer than their values": Growth(
        lambda n: [commands.put(key(n), word(n)), expire(key(n))], delete
    ),
    "strings with their own leases": Growth(lambda n: commands.put(key(n), word(n), ttl_ms=HOUR_MS), delete),
    "long keys that move to a lease": Growth(
        lambda n: [commands.put(key(n, LARGE), b""), commands.put(key(n, LARGE), b"", lease=1)],
        lambda n: delete(n, LARGE),
        setup=(commands.grant(HOUR_MS),),
    ),
    "leases with owners": Growth(
        lambda n: [commands.GrantTo(HOUR_MS, "app"), commands.put(key(n), word(n), lease=n + 1)], revoke
    ),
    "cache entries": Growth(lambda n: batch(steps.Put((key(n),), word(n), HOUR_MS)), delete, setup=cache(policy=1)),
    "locks in a cache": Growth(
        lambda n: batch(steps.Put((key(n),), word(n), HOUR_MS), steps.Pin((key(n),))), delete, setup=cache(policy=1)
    ),
    "locks without deadlines in a cache": Growth(
        lambda n: batch(steps.Put((key(n),), word(n), ttl_ms=0), steps.Pin((key(n),))), delete, setup=cache(policy=1)
    ),
    "lists with long names in a cache": Growth(
        lambda n: [push(key(n, LARGE), word(n)), expire(key(n, LARGE))],
        lambda n: delete(n, LARGE),
        setup=cache(policy=2),
    ),
    "lists": Growth(lambda n: push(key(n), word(n)), delete),
    "hashes": Growth(lambda n: batch(steps.HashSet((key(n),), (word(n), word(n)), only_new=0)), delete),
    "sets": Growth(lambda n: batch(steps.SetAdd((key(n),), (word(n),))), delete),
    "sorted sets": Growth(lambda n: score(key(n), word(n), n), delete),
    "elements of a list": Growth(lambda n: push(ONE, word(n)), lambda _: pop(ONE)),
    "fields of a hash": Growth(
        lambda n: batch(steps.HashSet((ONE,), (word(n), word(n)), only_new=0)), remover(steps.HASH)
    ),
    "members of a set": Growth(lambda n: batch(steps.SetAdd((ONE,), (word(n),))), remover(steps.SET)),
    "members of a sorted set": Growth(
        lambda n: score(ONE, word(n), n), lambda _: batch(steps.RemoveRanks((ONE,), start=0, stop=0))
    ),
    "large members with new scores": Growth(
        lambda n: [score(ONE, word(n, LARGE), each) for each in (0, 1)], remover(steps.SORTED_SET, LARGE)
    ),
    "hand-outs": Growth(
        lambda n: [push(key(n), word(n)), expire(key(n)), pop(key(n), count=1, hold_ms=10_000)], release, overestimate=2
    ),
    "hand-outs of many elements": Growth(
        lambda _: [push(ONE, *map(word, range(40))), pop(ONE, count=40, hold_ms=10_000)], release
    ),
    "streams": Growth(
        lambda n: change(stream_actions.SetBounds(events=0, size=0, ms=HOUR_MS, discard=0), key(n)), delete
    ),
    "streams with long names": Growth(
        lambda n: [add_event(key(n, LARGE)), expire(key(n, LARGE))], lambda n: delete(n, LARGE)
    ),
    "streams with leases": Growth(lambda n: [add_event(key(n)), expire(key(n))], delete, level=7),
    "capped streams": Growth(
        lambda n: [add_event(key(n), LARGE, stream_actions.KeepNewest(length=1, limit=0))] * 3, delete
    ),
    "events": Growth(lambda n: add_event(n=n), lambda n: change(stream_actions.Delete((event_id(1, n),)))),
    "large events": Growth(lambda _: add_event(size=LARGE), trim_event),
    "groups": Growth(lambda n: create_group(word(n)), lambda n: change(stream_actions.DestroyGroup(word(n)))),
    "consumers": Growth(
        lambda n: deliver(n, word(n)),
        lambda n: change(stream_actions.DeleteConsumer(b"g", word(n))),
        setup=(create_group(),),
    ),
    "pending events": Growth(
        lambda n: deliver(n, word(0, 256)),
        lambda n: change(stream_actions.Ack(b"g", (event_id(1, n),))),
        setup=(create_group(),),
    ),
    "history": Growth(lambda n: commands.put(ONE, word(n)), lambda n: commands.compact(n + 1), table="history"),
    "tombstones": Growth(
        lambda n: [commands.put(key(n), b""), delete(n)], lambda n: commands.put(key(n), b""), table="tombstones"
    ),
    "marks of deleted keys": Growth(delete, None, table="delete_marks"),
    "marks of deleted ranges": Growth(lambda n: commands.delete_range(key(n), key(n + 1)), None, table="delete_marks"),
    "names of deleted collections": Growth(
        lambda n: [push(key(n), b""), delete(n)], lambda n: push(key(n), b""), table="tombstones"
    ),
    "sessions": Growth(
        lambda _: commands.open_session("app"), lambda n: commands.close_session(n + 1), table="sessions"
    ),
    "results in a session": Growth(
        lambda n: commands.put(b"k", b"", idempotency_token=(1, n + 1, 1)),
        lambda n: commands.put(b"k", b"", idempotency_token=(1, 1 << 20, n + 2)),
        setup=(commands.open_session(),),
        table="sessions",
    ),
    "idempotency keys": idempotent(word),
    "idempotency keys of users": idempotent(lambda n: user_scoped_key("app", word(n, 100))),
    "named writes at level one": named_hints(),
    "results of level one": Growth(hint_after_put, None, table="hint_results"),
    "users": Growth(
        lambda n: commands.auth(auth.USER_ADD, f"user{n}", word(n, 60)),
        lambda n: commands.auth(auth.USER_DELETE, f"user{n}"),
        table="auth",
    ),
    "roles": Growth(
        lambda n: commands.auth(auth.ROLE_ADD, f"role{n}"),
        lambda n: commands.auth(auth.ROLE_DELETE, f"role{n}"),
        table="auth",
    ),
    "permissions": Growth(
        permission(auth.ROLE_GRANT),
        permission(auth.ROLE_REVOKE),
        setup=tuple(commands.auth(auth.ROLE_ADD, f"role{n}") for n in range(8)),
        table="auth",
    ),
}
