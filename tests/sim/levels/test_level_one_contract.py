"""An acknowledged write at level ONE takes effect, unless a later request sets, changes or deletes that key's value.

An isolated node acknowledges a put or a delete. The majority then executes an operation on that key, and the node hands
off its write. Two twins of the key get both requests at QUORUM, in either order. They supply the expected results.
"""

import asyncio
from contextlib import closing
from itertools import product
from typing import get_args
from urllib.parse import quote

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator.redis.environment import deterministic
from kvstore.errors import WrongType
from kvstore.model import commands, steps
from kvstore.redis.commands import COMMANDS
from kvstore.storage.entry import REGULAR_ENTRY
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.servers.simulated_protocols import Protocols
from tests.support.store import key_operations
from tests.support.store.key_operations import (
    DELETE_UNCONDITIONALLY,
    END_THE_OLD_VALUE,
    OLD,
    ON_ALL_KEYS,
    ON_ONE_KEY,
    SET_THE_OLD_VALUE,
    Target,
    redis,
)
from tests.support.store.sim_levels import ALL, NODES, ONE, heal, isolate, leader_and_followers, value, write_one

NEW = "70"
EARLIER_STATES = {
    "absent": redis("PING"),
    "deleted": redis(f"SET K {OLD}; DEL K"),
    "string": redis(f"SET K {OLD}"),
    "ttl": redis(f"SET K {OLD} EX 600"),
    "lease": key_operations.put_with_lease(OLD),
    "hash": redis("HSET K f 1"),
    "stream": redis("XADD K 1-1 f 1"),
}

# The kinds of operations and steps that no row of ON_ONE_KEY has to put into the log.
WITHOUT_A_ROW = {
    # They change no string.
    *(commands.OpenSession, commands.OpenSessionOf, commands.CloseSession, commands.ChangeAuth, commands.GrantTo),
    *(commands.Checkpoint, commands.Consume, steps.Consume, steps.Pin, steps.Touch, steps.Release, steps.Return),
    *(commands.Ticket, commands.ConfirmOffset),
    *(commands.Compact, steps.MarkDeleted),  # in ON_ALL_KEYS
    commands.LargeTxn,  # a Txn with higher limits
    steps.Put,  # what Replace was below feature level 9
}


class Case:
    """One operation, after a write of `new` (None: a delete) to a key in one of the EARLIER_STATES."""

    def __init__(self, protocols, number, operation, earlier, new):
        self.operation = operation
        self.earlier = earlier
        self.new = new
        self.targets = [Target(protocols, protocols.cluster.leader(), f"case{number}.{twin}") for twin in range(3)]
        self.tested, self.write_first, self.write_last = self.targets
        self.replies = [None] * 3

    async def _write(self, target, query="", node=None):
        reply = await target.http("PUT" if self.new else "DELETE", target.path + query, self.new or "", node=node)
        return reply.status

    async def prepare(self):
        for target in self.targets:
            await EARLIER_STATES[self.earlier](target)
        self.before = await contents(self.write_last)
        self.status_at_quorum = await self._write(self.write_first)

    async def write_at_one(self, node):
        self.status = await self._write(self.tested, "?level=one", node)

    async def operate(self):
        if self.operation in ON_ONE_KEY:
            self.replies = await asyncio.gather(*map(ON_ONE_KEY[self.operation], self.targets))
        self.after = await contents(self.write_last)
        await self._write(self.write_last)

    def _has_written_the_value(self):
        if self.operation in (*END_THE_OLD_VALUE, "eviction"):
            return False
        if self.operation in ("delete", "txn: delete") and self.earlier == "stream":
            return False  # they are refused while the name holds no string
        if self.operation in (*DELETE_UNCONDITIONALLY, "FLUSHDB", "FLUSHALL"):
            return True
        if self.operation == "EXPIRE K 0":  # it deletes a key of any type, if there is one
            return bool(self.before)
        if self.operation in SET_THE_OLD_VALUE and string(self.after):
            return True
        return string(self.before) != string(self.after) or has_collection(self.before) < has_collection(self.after)

    async def violation(self):
        # 202 acknowledges a write at ONE, and 409 refuses a key of another type.
        if self.status != 202 or self.status_at_quorum == 409:
            return None if self.status == self.status_at_quorum else "not refused as at QUORUM"

        final_contents = [await contents(target) for target in self.targets]
        if self._has_written_the_value():
            return None if final_contents[0] == self.after else "undone"
        if string(final_contents[0]) != self.new:
            return "lost"

        tested, *serial_orders = zip(self.replies, final_contents, strict=True)
        return None if tested in serial_orders else "in neither serial order"


async def contents(target):
    """Map the name (K or T) and the type of each key to its value, and to whether it has a time to live."""
    parts = (await target.json("GET", f"/v1/dump?prefix={quote(target.prefix)}"))["parts"]
    return {
        (part["key"][-1], part["type"]): (part["value"], bool(part.get("ttl_ms") or part.get("lease")))
        for part in parts
    }


def string(keys):
    return "".join(map(str, keys["K", "string"][0])) if ("K", "string") in keys else None


def has_collection(keys):
    return any(name == "K" and kind not in ("string", "stream") for name, kind in keys)


@pytest.fixture
def protocols():
    pytest.importorskip("lupa")
    silence_logs()
    with closing(SimCluster(NODES, seed=1, segment_bytes=1 << 20)) as cluster, deterministic(cluster):
        cluster.redis = Protocols(cluster)
        cluster.start_all()
        cluster.run_for(2.0)
        yield cluster.redis


def violations(protocols, operations, earlier_states, new_values=(NEW, None)):
    """Run all combinations side by side, and return {(operation, earlier state, new value): violation}."""
    cluster = protocols.cluster
    _, holder, _ = leader_and_followers(cluster)
    kinds = list(product(operations, earlier_states, new_values))
    cases = [Case(protocols, number, *kind) for number, kind in enumerate(kinds)]

    def for_all(step):
        return cluster.run(asyncio.gather(*(cluster.loop.create_task(step(case)) for case in cases)))

    for_all(Case.prepare)
    cluster.run_for(0.5)

    isolate(cluster, holder)
    for_all(lambda case: case.write_at_one(holder))
    cluster.run_for(1.0)  # more than the clocks differ

    for name in ON_ALL_KEYS.keys() & operations:
        cluster.run(ON_ALL_KEYS[name](cases[0].tested))
    for_all(Case.operate)

    heal(cluster)
    assert cluster.node(holder).hints_pending == 0

    for case in cases:
        if case.operation in ("expiry", "expiry of the lease", "eviction", "FLUSHDB") and case.earlier == "ttl":
            assert not case.after, f"{case.operation} has removed nothing"
    return {kind: violation for kind, violation in zip(kinds, for_all(Case.violation), strict=True) if violation}


def kinds_in_the_log(cluster):
    entries = (entry.command for entry in cluster.invariants.committed if entry.command[:1] == REGULAR_ENTRY)
    ops = [commands.plain(op) for entry in entries for op in commands.decode(entry[1:]).ops]
    return {*map(type, ops), *(type(step) for op in ops if type(op) is commands.AtomicBatch for step in op.steps)}


def test_every_redis_command_that_writes_has_a_row():
    used = {command.split()[0] for row in (*ON_ONE_KEY, *ON_ALL_KEYS) for command in row.split(";")}
    assert {command.name for command in COMMANDS if command.writes} - used == set()


def test_every_kind_of_operation_has_a_row_and_keeps_the_contract(protocols):
    assert violations(protocols, ON_ONE_KEY, earlier_states=["lease"], new_values=[NEW]) == {}

    kinds = {*get_args(commands.PlainOp), *get_args(steps.Step)}
    assert kinds - kinds_in_the_log(protocols.cluster) - WITHOUT_A_ROW == set(), "add a row to ON_ONE_KEY"


def test_delete_that_finds_nothing_supersedes_a_pending_put(protocols):
    assert violations(protocols, DELETE_UNCONDITIONALLY, earlier_states=["absent"], new_values=[NEW]) == {}


@pytest.mark.parametrize("template", ["{}", "MULTI; {}; EXEC"], ids=["plain", "in MULTI"])
@pytest.mark.parametrize(
    ("database", "command", "left"),
    [
        (0, "FLUSHDB", {b"__db1__:k", b"__db10__:k"}),
        (1, "FLUSHDB", {b"a", b"z", b"__db10__:k"}),
        (1, "FLUSHALL", set()),
    ],
    ids=["FLUSHDB of 0", "FLUSHDB of 1", "FLUSHALL"],
)
def test_flush_supersedes_pending_puts_except_of_keys_that_it_spares(protocols, template, database, command, left):
    cluster = protocols.cluster
    leader, holder, _ = leader_and_followers(cluster)
    keys = (b"a", b"z", b"__db1__:k", b"__db10__:k", b"fleet/k")
    isolate(cluster, holder)
    for key in keys:
        write_one(cluster, holder, key, b"v")
    cluster.run_for(1.0)  # more than the clocks differ

    cluster.run(Target(protocols, leader, "unused").redis(f"SELECT {database}; {template.format(command)}"))
    heal(cluster)
    assert {key for key in keys if value(cluster, leader, key, ALL)} == left | {b"fleet/k"}


@pytest.mark.long
@pytest.mark.parametrize("earlier", EARLIER_STATES)
def test_operations_on_one_key(protocols, earlier):
    assert violations(protocols, ON_ONE_KEY, earlier_states=[earlier]) == {}


@pytest.mark.long
@pytest.mark.parametrize("operation", ON_ALL_KEYS)
def test_operations_on_all_keys(protocols, operation):
    assert violations(protocols, [operation], earlier_states=EARLIER_STATES) == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "operation", "violation"),
    [
        ("renewal-supersedes", "PERSIST K", "lost"),
        ("expiry-supersedes", "expiry", "lost"),
        ("never-superseded", "SET K 5", "undone"),
    ],
)
def test_broken_contract_is_found(protocols, mutant, operation, violation):
    with MUTANTS[mutant]():
        assert violations(protocols, [operation], earlier_states=["ttl"], new_values=[NEW]) == {
            (operation, "ttl", NEW): violation
        }


def test_put_over_a_collection_is_refused_unless_it_is_a_retry(cluster):
    write_one(cluster, "n1", b"k", b"v", idempotency_token=b"first")
    to_set = commands.atomic_batch((), [steps.Delete((b"k",)), steps.SetAdd((b"k",), (b"a",))])
    cluster.run(cluster.call("n1", lambda node: node.write(to_set, level=ALL, timeout_s=2)))

    for idempotency_key in (None, b"second"):
        with pytest.raises(WrongType):
            write_one(cluster, "n1", b"k", b"v", idempotency_token=idempotency_key)

    write_one(cluster, "n1", b"k", b"v", idempotency_token=b"first")
    assert value(cluster, "n1", b"k", ONE) is None
