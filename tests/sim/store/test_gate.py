"""An invalid operation that a handler lets through is refused alone, wherever it is submitted, and enters no log."""

import asyncio
from contextlib import closing

import msgspec
import pytest

from kvstore.errors import BadRequest
from kvstore.model import commands, operations, steps, stream_actions
from kvstore.model.auth import ROLE_ADD
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED
from kvstore.node.admission import gate
from kvstore.node.writes.awaited_writes import submit_future
from kvstore.state import machine
from kvstore.testing import SimCluster
from tests.golden.releases.frames import OPERATIONS, STEPS
from tests.support.long_cases import long_except
from tests.support.store.sim_workers import cluster_with_workers

VALID = commands.put(b"k", b"v")
INVALID = (
    commands.auth(ROLE_ADD, "app\n"),  # is not well formed
    commands.put(b"k", b"v", idempotency_token=b""),
    commands.put(b"k", b"v", condition=-3),  # cannot be decoded
    commands.put(b"k", b"v", condition=1 << 64),  # cannot be encoded
    commands.open_session("\udcff"),
    commands.set_setting("later_setting", 1),
    commands.set_setting("feature_level", 1_000),
)


@pytest.fixture(autouse=True)
def _stop_at_invalid_entries(monkeypatch):
    """As versions before 0.15 do, so that a refusal can come only from the gate."""
    monkeypatch.setattr(machine, "InvalidOperation", ())


@pytest.fixture
def cluster():
    yield from cluster_with_workers()


async def submit_together(node, requests, level=Level.QUORUM):
    """The results of requests that arrive in one turn of the loop."""
    deadline = asyncio.get_running_loop().time() + 5
    outcomes = await asyncio.gather(*(submit_future(node, ops, level, deadline) for ops in requests))
    return [result for results, _ in outcomes for result in results]


@pytest.mark.parametrize("in_worker", [False, True])
@pytest.mark.parametrize("at_leader", [True, False])
def test_invalid_write_is_refused_without_those_that_arrive_with_it(cluster, at_leader, in_worker):
    name = next(name for name in cluster.names if (name == cluster.leader()) == at_leader)

    async def write(node):
        for level in Level:
            for op in INVALID:
                results = await submit_together(node, [[VALID], [op], [VALID, op], [VALID]], level)
                assert [isinstance(each, Exception) for each in results] == [False, True, False, True, False], op
                assert {(type(each), each.outcome) for each in results[1::2]} == {(BadRequest, "not_applied")}

    cluster.run(cluster.call_worker(cluster.workers[name], write) if in_worker else cluster.call(name, write))
    cluster.run_for(1)

    assert cluster.converged()
    assert cluster.node(name).machine.get(b"k").version == 3 * len(Level) * len(INVALID)
    assert cluster.node(name).writes_pending == (0, 0)


@pytest.mark.parametrize("level", [Level.ONE, Level.QUORUM])
def test_follower_refuses_only_the_write_that_is_beyond_the_leaders_limits(cluster, level):
    follower = next(name for name in cluster.names if name != cluster.leader())
    requests = [[commands.put(key=b"", value=b"v")], [VALID]]

    refused, _ = cluster.run(cluster.call(follower, lambda node: submit_together(node, requests, level)))
    cluster.run_for(1)

    assert isinstance(refused, BadRequest)
    assert cluster.node(cluster.leader()).machine.get(b"k").value == b"v"


def test_invalid_proposals_of_the_leader_itself_are_refused(cluster):
    async def propose(node):
        with pytest.raises(BadRequest):
            await node._proposals.add(commands.expire_keys(-1))
        with pytest.raises(BadRequest):
            await node._proposals.add_hints(
                [commands.HintedDelete(b"k", ms=1, counter=0, idempotency_key=b"")],
                commands.Origin("n2", epoch=1, previous_epoch=0, first_sequence=1),
            )
        return await node.write(VALID, timeout_s=5)

    assert cluster.run(cluster.call(cluster.leader(), propose)).result.status == APPLIED


def test_long_group_name_is_refused_unless_an_earlier_version_has_stored_it(cluster):
    create = commands.stream(b"s", stream_actions.CreateGroup(b"g" * 257, after=b"", read=-1, create_stream=1))

    async def write(node):
        with pytest.raises(BadRequest, match="group name may have at most 256"):
            await node.write(create, timeout_s=5)

        await node._proposals.add(create)
        with pytest.raises(BadRequest, match="consumer name"):
            await node.write(commands.stream(b"s", stream_actions.CreateConsumer(b"g" * 257, b"c" * 257)), timeout_s=5)

        await node.write(commands.stream(b"s", stream_actions.DestroyGroup(b"g" * 257)), timeout_s=5)
        assert not node.machine.streams.get(b"s").groups

    cluster.run(cluster.call(cluster.leader(), write))


def variants(part):
    """`part` with one value replaced by an odd one of the same type."""
    if isinstance(part, msgspec.Struct):
        for name in part.__struct_fields__:
            yield from (msgspec.structs.replace(part, **{name: each}) for each in variants(getattr(part, name)))
    elif type(part) is tuple:
        for at, item in enumerate(part):
            yield from ((*part[:at], each, *part[at + 1 :]) for each in variants(item))
    else:
        odd = {int: (-3, 99, 1 << 63, 1 << 64), bytes: (b"", b"odd"), str: ("",), float: (float("nan"),)}
        yield from odd.get(type(part), ())


@pytest.mark.parametrize("full", long_except([False, True], [True]))
def test_no_invalid_argument_fails_the_estimates_that_precede_the_gate(full):
    samples = [op for op in OPERATIONS if type(op) is not commands.AtomicBatch or len(op.steps) < len(STEPS)]
    samples += [commands.atomic_batch([steps.Guard(b"k", revision=5, version=7, mark=b"")], [step]) for step in STEPS]
    data = [op for op in OPERATIONS if type(op) is commands.ChangeStream and not operations.frees_room(op)]
    data += [commands.atomic_batch([], [step for step in STEPS if isinstance(step, steps.Push | steps.Score)])]
    invalid = [[op] for sample in samples for op in variants(sample) if gate.refusal(op)]
    assert len(invalid) > 500

    with closing(SimCluster(["n1"])) as cluster:
        cluster.start_all()
        cluster.run_for(2)
        cluster.run(cluster.call("n1", lambda node: submit_together(node, [data])))
        if full:
            cluster.node("n1").quota.bytes_max = 1

        for ops in invalid:
            (result,) = cluster.run(cluster.call("n1", lambda node, ops=ops: submit_together(node, [ops])))
            assert result.outcome == "not_applied"
