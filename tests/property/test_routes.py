"""A request means the same on every route: random operations, each through another route, agree with one model.

The routes are in tests/support/routes. The levels of all methods and commands are in sim/levels/test_level_table.py.
"""

import json
import random
from contextlib import contextmanager

import pytest

from kvstore.client import txn
from tests.support.routes.commands import CommandRoute, ShellRoute
from tests.support.routes.http import HttpRoute
from tests.support.routes.levels import levels_of_writes
from tests.support.routes.model import (
    ABSENT,
    EXISTS,
    HOUR_S,
    INVALID_TTL_S,
    NULL,
    Batch,
    CreateHash,
    Delete,
    DeleteAllTypes,
    DeleteRange,
    Dump,
    Get,
    Import,
    Increment,
    ListKeys,
    Model,
    Publish,
    Put,
    Scan,
    String,
    Txn,
    hours,
    outcome,
)
from tests.support.routes.python import AsyncRoute, BatchingRoute, BlockingRoute, TableRoute
from tests.support.table_store import TableStore

FOLDERS = ["a/", "b/", "c/"]
KEYS = [folder + name for folder in FOLDERS for name in "1234"]
COUNTER = "counter"
UNUSED_REVISION = 1_000_000  # no run gets this far

KINDS = [
    *("put", "delete", "get", "delete_range", "delete_all_types", "batch", "txn", "increment", "publish"),
    *("create_hash", "import_", "scan", "list_keys", "dump", "batch_with_null", "batch_with_invalid_ttl"),
]
LISTS = ("scan", "list_keys", "dump")
ROUTES = [HttpRoute, AsyncRoute, BlockingRoute, TableRoute, CommandRoute, ShellRoute]


def method_of(kind):
    """The name of the method with which a route sends this kind of operation."""
    return kind.partition("_with_")[0]


PAIRS = [
    *((route, kind) for route in ROUTES for kind in KINDS if hasattr(route, method_of(kind))),
    *((BatchingRoute, kind) for kind in ("put", "delete", "get")),
]
# The operations with the most cases come up more often.
DECK = PAIRS + 2 * [(route, kind) for route, kind in PAIRS if kind in ("put", "delete", "batch", "txn")]

# So small that a dozen keys take several pages, and a few large values several requests and parts.
LARGE_VALUE_BYTES = 1_000
SMALL_LIMITS = {
    "kvstore.limits.RANGE_LIMIT_DEFAULT": 3,
    "kvstore.limits.DUMP_ELEMENTS_MAX": 3,
    "kvstore.limits.DELETE_PART_KEYS_MAX": 2,
    "kvstore.limits.BATCH_PART_BYTES_MAX": 3 * LARGE_VALUE_BYTES,
    "kvstore.limits.CLIENT_BATCH_BYTES_MAX": 5 * LARGE_VALUE_BYTES,
    "kvcli.limits.IMPORT_BATCH_OPS_MAX": 3,
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for name, value in SMALL_LIMITS.items():
        monkeypatch.setattr(name, value)


class Operations:
    """Draws operations that `route` can express, on a store with the keys of `model`."""

    def __init__(self, rng, route, model):
        self._rng = rng
        self._route = route
        self._model = model

    def _sometimes(self, probability, *choices):
        return self._rng.choice(choices) if self._rng.random() < probability else None

    def _value(self):
        """A new value, which is also a row of a table."""
        padding = "x" * LARGE_VALUE_BYTES * (self._rng.random() < 0.4)
        return json.dumps({"text": f"{self._rng.random():.9f}{padding}"}, separators=(",", ":"))

    def _revision(self, key, *, may_be_null=True):
        """Mostly the current revision of `key`. Otherwise a wrong one, or none at all."""
        current = self._model.strings[key].revision if key in self._model.strings else UNUSED_REVISION
        # The next revision might be right, because an earlier item of the same batch can get it.
        wrong = current - 1 if current > 1 else UNUSED_REVISION
        return self._rng.choice([current] * 5 + [wrong] * 2 + [NULL] * may_be_null)

    def _ttl_s(self):
        return self._sometimes(0.3, HOUR_S, 2 * HOUR_S)

    def put(self):
        key = self._rng.choice(KEYS)
        if self._route is TableRoute:
            return Put(key, self._value(), self._sometimes(0.4, ABSENT, self._revision(key)))

        condition = self._sometimes(0.4, ABSENT, EXISTS, self._revision(key))
        level = None if condition else self._sometimes(0.3, "one")
        return Put(key, self._value(), condition, self._sometimes(0.05, INVALID_TTL_S) or self._ttl_s(), level)

    def delete(self):
        key = self._rng.choice(KEYS)
        condition = self._sometimes(0.3, self._revision(key))
        return Delete(key, condition, None if condition or self._route is TableRoute else self._sometimes(0.3, "one"))

    def get(self):
        return Get(self._rng.choice(KEYS))

    def delete_range(self):
        return DeleteRange(self._rng.choice(FOLDERS), strings_only=self._rng.random() < 0.4)

    def delete_all_types(self):
        return DeleteAllTypes(self._rng.choice(FOLDERS))

    def batch(self):
        """Many items for few keys."""
        keys = self._rng.sample(KEYS, self._rng.randint(1, 5))
        is_mixed = self._rng.random() < 0.7
        items = []
        for key in self._rng.choices(keys, k=self._rng.randint(1, 20)):
            put = Put(key, self._value())
            revision = self._revision(key, may_be_null=False)
            choices = [
                put._replace(ttl_s=self._ttl_s()),
                put._replace(condition=self._rng.choice([ABSENT, revision])),
                put._replace(level="all"),
                Delete(key, self._sometimes(0.2, revision)),
                Get(key),
            ]
            items.append(self._rng.choice(choices) if is_mixed else put)
        return Batch(items)

    def _batch_with(self, item):
        items = self.batch().items
        items.insert(self._rng.randint(0, len(items)), item)
        return Batch(items)

    def batch_with_null(self):
        key = self._rng.choice(KEYS)
        return self._batch_with(self._rng.choice([Put(key, self._value(), NULL), Delete(key, NULL)]))

    def batch_with_invalid_ttl(self):
        return self._batch_with(Put(self._rng.choice(KEYS), self._value(), ttl_s=INVALID_TTL_S))

    def txn(self):
        compared = self._rng.sample(KEYS, self._rng.randint(0, 2))
        compare = [(key, self._sometimes(0.3, ABSENT, EXISTS) or self._revision(key)) for key in compared]

        steps = [self.delete_range()] if self._rng.random() < 0.3 else []
        free_keys = [key for key in KEYS if not any(key.startswith(step.prefix) for step in steps)]
        for key in self._rng.sample(free_keys, self._rng.randint(1, 3)):
            put = Put(key, self._value(), ttl_s=self._ttl_s())
            steps.append(self._rng.choice([put, put, Delete(key), Get(key)]))
        return Txn(compare, steps)

    def increment(self):
        return Increment(COUNTER)

    def publish(self):
        return Publish(self._rng.choice(KEYS))

    def create_hash(self):
        return CreateHash(self._rng.choice([key for key in KEYS if key not in self._model.streams]))

    def import_(self):
        has_ttls = self._rng.random() < 0.5
        keys = self._rng.choices(KEYS, k=self._rng.randint(1, 10))
        return Import([Put(key, self._value(), ttl_s=self._ttl_s() if has_ttls else None) for key in keys])

    def _move(self):
        """A transaction that deletes the last string, and writes the first and the last name that can hold one.

        It spares strings that expire: their leases have no history, so a later page shows them as they are then.
        """
        strings = self._model.strings
        names = [key for key in KEYS if key not in self._model.hashes and not (key in strings and strings[key].hours)]
        last = max((key for key in names if key in strings), default=None)
        targets = [key for key in names if key != last]
        puts = [Put(key, self._value()) for key in sorted({*targets[:1], *targets[-1:]})]
        return Txn([], [*puts, Delete(last)] if last else puts)

    def scan(self):
        return Scan(self._move())

    def list_keys(self):
        return ListKeys(self._move())

    def dump(self):
        return Dump(self._move())


def stored(store):
    """The keys of `store`, read from its state machine."""
    machine = store.cluster.node(store.leader).machine
    model = Model()
    for key in [*KEYS, COUNTER]:
        name = key.encode()
        if (record := machine.get(name)) is not None:
            ttl_ms = machine.leases.remaining_ms(record.lease) if record.lease else machine.remaining_ms(name)
            model.strings[key] = String(record.value.decode(), hours(ttl_ms and ttl_ms / 1_000), record.mod_revision)
        if machine.collections.get(name) is not None:
            model.hashes.add(key)
        if (stream := machine.streams.get(name)) is not None:
            model.streams[key] = len(stream)
    return model


def without_new_revisions(model, before):
    """`model` without the revisions that `before` does not have, which no model can predict."""
    strings = {
        key: string if string == before.strings.get(key) else string._replace(revision=None)
        for key, string in model.strings.items()
    }
    return Model(strings, model.hashes, model.streams)


@contextmanager
def between_pages(store, move):
    """Commit `move` while the first request with a cursor is held back. Yields the moves that were committed."""
    committed = []
    wiretap = store.wiretap
    usual = wiretap.on_request

    async def commit_and_send(data, socket):
        steps = [txn.Put(op.key, op.value) if isinstance(op, Put) else txn.Delete(op.key) for op in move.steps]
        async with store.client() as kv:
            await kv.txn(then=steps)
        committed.append(move)
        socket.write(data)

    def hold(data, socket):
        if b"cursor=" not in data.partition(b"\r\n")[0]:
            return True
        wiretap.on_request = usual
        store.cluster.tasks.start(commit_and_send(data, socket))
        return False

    wiretap.on_request = hold
    try:
        yield committed
    finally:
        wiretap.on_request = usual


def disagreements(store, rng, route, kind):
    """Send one operation through `route`, and yield each way in which the store differs from the model."""
    before = stored(store)
    model = stored(store)
    op = getattr(Operations(rng, route, before), kind)()
    default = "quorum" if kind in LISTS else rng.choice(["quorum", "all"])  # a range cannot be read at level all
    send = getattr(route(store, default), method_of(kind))
    expected = model.apply(op)

    store.wiretap.requests.clear()
    if kind in LISTS:
        with between_pages(store, op.meanwhile) as committed:
            result = outcome(send, op)
        for move in committed:
            model.apply(move)
    else:
        result = outcome(send, op)
    store.cluster.run_for(0.1)  # for the handoff of a write at level one

    where = f"{route.__name__}, default level {default}: {op}"
    if result != expected:
        yield f"{where}\n  gave {result!r}\n  not {expected!r}"
    if (left := without_new_revisions(stored(store), before)) != model:
        yield f"{where}\n  left {left}\n  not {model}"
    allowed = {getattr(op, "level", None) or default} | ({"all"} if isinstance(op, Batch) else set())
    if not (levels := levels_of_writes(store.wiretap.requests)) <= allowed:
        yield f"{where}\n  wrote at {levels}"


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))])
def test_every_route_agrees_with_the_model(seed):
    rng = random.Random(seed)

    with TableStore(nodes=3 if seed % 4 == 3 else 1) as store:
        found = [each for pair in rng.sample(DECK, len(DECK)) for each in disagreements(store, rng, *pair)]

    assert not found, "\n".join(found).replace("x" * LARGE_VALUE_BYTES, "...")
