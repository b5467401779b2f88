"""A worker's copy of the state and its link to the main process, on virtual time."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from kvjepsen.simulator.running.workers import MUTANTS, run_with_workers, simulate_workers
from kvstore import limits
from kvstore.errors import AuthChanged, DeadlineExceeded, NoLeader, NoQuorum
from kvstore.model import auth, commands
from kvstore.model.primitives import Stamp
from kvstore.node import queries
from kvstore.testing import NodeFailed
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.harness import plans
from tests.support.long_cases import long_after
from tests.support.store.sim_levels import ALL, NODES, ONE, QUORUM, heal, isolate, others, running
from tests.support.store.sim_workers import cluster_with_workers


@pytest.fixture
def single_node() -> Iterator[SimClusterWithWorkers]:
    yield from cluster_with_workers(("n1",))


@pytest.fixture
def three_nodes() -> Iterator[SimClusterWithWorkers]:
    yield from cluster_with_workers()


def put(key: bytes, value: bytes = b"v", level=QUORUM) -> Any:
    return lambda store: store.put(key, value, level=level, timeout_s=1.0)


def get(key: bytes, level=QUORUM, **options: Any) -> Any:
    return lambda store: store.get(key, level=level, timeout_s=1.0, **options)


def call_in_main_process(cluster: SimClusterWithWorkers, request: Any, name: str = "n1") -> Any:
    return cluster.run(cluster.call(name, request))


def call_in_worker(cluster: SimClusterWithWorkers, request: Any, name: str = "n1") -> Any:
    return cluster.run(cluster.call_worker(cluster.workers[name], request))


@pytest.mark.parametrize("level", [ONE, QUORUM, ALL])
def test_a_worker_that_is_behind_serves_no_old_value(single_node: SimClusterWithWorkers, level) -> None:
    call_in_worker(single_node, put(b"k", b"old"))
    feed = single_node.workers["n1"].to_worker
    feed.stall(True)
    call_in_main_process(single_node, put(b"k", b"new"))

    single_node.loop.call_later(0.5, feed.stall, False)
    assert call_in_worker(single_node, get(b"k", level)).record.value == b"new"


def test_requests_of_one_iteration_are_batched_to_main_process(single_node: SimClusterWithWorkers) -> None:
    worker = single_node.workers["n1"]
    engine = running(single_node, "n1").engine
    index_before = engine.applied_index
    reads_before = engine.reads_served()[1]

    written = single_node.run(
        asyncio.gather(*(single_node.call_worker(worker, put(b"k%d" % each)) for each in range(20)))
    )
    read = single_node.run(asyncio.gather(*(single_node.call_worker(worker, get(b"k%d" % each)) for each in range(20))))

    assert [each.record.mod_revision for each in read] == [each.revision for each in written] == list(range(1, 21))
    assert (engine.applied_index - index_before, engine.reads_served()[1] - reads_before) == (1, 1)


def test_level_one_writes_are_visible_in_all_processes_while_isolated(
    three_nodes: SimClusterWithWorkers,
) -> None:
    isolate(three_nodes, "n1")
    three_nodes.run_for(2.0)
    call_in_main_process(three_nodes, put(b"a", level=ONE))
    receipt = call_in_worker(three_nodes, put(b"b", level=ONE)).receipt

    for _ in ("the first worker", "its replacement"):
        page = call_in_worker(three_nodes, lambda store: store.range(b"", None, level=ONE, limit=10, timeout_s=1.0))
        assert [(key, record.mod_revision) for key, record in page.records] == [(b"a", 0), (b"b", 0)]
        three_nodes.kill_worker("n1")
        three_nodes.run_for(0.5)

    with pytest.raises(NoQuorum) as refused:
        call_in_worker(three_nodes, put(b"c"))
    assert refused.value.outcome == "not_applied"
    assert three_nodes.workers["n1"].replica.ready() == running(three_nodes, "n1").ready() is not None

    heal(three_nodes, seconds=6.0)
    assert call_in_worker(three_nodes, lambda store: store.receipt(receipt, timeout_s=1.0)).state == "committed"
    assert call_in_worker(three_nodes, get(b"b", ONE)).record.mod_revision == 2


def test_worker_ends_waits_when_its_node_cannot_serve(three_nodes: SimClusterWithWorkers) -> None:
    follower = others(three_nodes.leader())[0]
    notices = []
    three_nodes.workers[follower].replica.on_unavailable(notices.append)

    for other in others(follower):
        three_nodes.network.block_dialing(follower, other)
    three_nodes.run_for(4.5)
    assert notices[-1] == running(three_nodes, follower).ready()


def test_broken_link_gives_in_flight_write_unknown_outcome(single_node: SimClusterWithWorkers) -> None:
    worker = single_node.workers["n1"]
    worker.to_worker.stall(True)
    writing = single_node.call_worker(worker, put(b"k"))
    single_node.run_for(0.1)

    worker.process.loop.call_soon(worker.replica.link.close, "broken")
    with pytest.raises(DeadlineExceeded) as lost:
        single_node.run(writing)
    assert (lost.value.outcome, lost.value.retry_safe) == ("unknown", False)

    with pytest.raises(NoLeader, match="main process has ended") as refused:
        single_node.run(single_node.call_worker(worker, put(b"later")))
    assert refused.value.outcome == "not_applied"
    assert call_in_main_process(single_node, get(b"k")).record is not None


def test_worker_of_paused_main_process_survives_but_serves_nothing(single_node: SimClusterWithWorkers) -> None:
    worker = single_node.workers["n1"]
    single_node.pause("n1")
    for request, outcome in ((put(b"k"), "unknown"), (get(b"k", ONE), None)):
        with pytest.raises(DeadlineExceeded) as late:
            call_in_worker(single_node, request)
        assert late.value.outcome == outcome

    single_node.run_for(2 * limits.WORKER_SILENCE_S_MAX)
    assert "lost contact" in worker.replica.ready()

    single_node.resume("n1")
    single_node.run_for(2.0)
    assert (single_node.workers["n1"], worker.replica.ready()) == (worker, None)


def test_a_silent_worker_gets_no_clients_and_is_replaced(single_node: SimClusterWithWorkers) -> None:
    worker = single_node.workers["n1"]
    assert worker.feed.responsive

    worker.process.loop.pause()
    single_node.run_for(limits.WORKER_RESPONSIVE_S_MAX + 0.3)
    assert (single_node.workers["n1"], worker.feed.responsive) == (worker, False)

    single_node.run_for(limits.WORKER_SILENCE_S_MAX)
    assert "has not responded" in worker.feed.link.closed.result()
    assert single_node.workers["n1"].feed.responsive
    assert running(single_node, "n1")._subscribers == (single_node.workers["n1"].feed,)


def test_a_worker_that_is_too_far_behind_is_replaced(
    single_node: SimClusterWithWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WORKER_BEHIND_BYTES_MAX", 3_000)
    worker = single_node.workers["n1"]
    worker.to_worker.stall(True)
    for _ in range(4):
        call_in_main_process(single_node, put(b"k", bytes(1_000)))
    assert "bytes behind" in worker.feed.link.closed.result()


def test_a_new_worker_loads_snapshot_log_and_backlog(
    single_node: SimClusterWithWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WORKER_CHUNK_BYTES", 1)
    node = running(single_node, "n1")
    for number in range(30):
        call_in_main_process(single_node, put(b"k%d" % number))
        if number == 20:
            call_in_main_process(single_node, lambda node: node.backup(level=ONE, timeout_s=1.0)).close()

    single_node.kill_worker("n1")
    while "n1" not in single_node.workers or not single_node.workers["n1"].feed.responsive:
        call_in_main_process(single_node, put(b"busy"))
        single_node.run_for(0.004)
    call_in_worker(single_node, get(b"busy"))

    copy = single_node.workers["n1"].replica.machine
    assert (len(copy), copy.digest, single_node.worker_starts_total) == (31, node.machine.digest, 2)


def test_diverging_worker_state_is_detected(single_node: SimClusterWithWorkers) -> None:
    single_node.workers["n1"].replica.machine.contents.digest += 1
    with pytest.raises(NodeFailed, match="differs from the node's"):
        single_node.run_for(0.3)


def test_unreplicated_state_comes_from_the_main_process(three_nodes: SimClusterWithWorkers) -> None:
    async def requests(store: Any) -> list[Any]:
        lease = (await store.write(commands.grant(60_000), timeout_s=1.0)).result.revision
        await store.put(b"k", b"v", level=QUORUM, lease=lease, timeout_s=1.0)
        backup = await store.backup(level=QUORUM, timeout_s=1.0)
        size = len(await backup.read(0))
        backup.close()

        view = await store.transfer_leader("n2", timeout_s=2.0)
        return [
            await store.keep_alive([lease, lease + 1], timeout_s=1.0),
            (await store.lease(lease, timeout_s=1.0)).keys,
            size == backup.size,
            (view.leader, store.consensus.leader, [member.name for member in view.members]),
            b'"members"' in await store.trace_lines(0, 100),
        ]

    assert call_in_worker(three_nodes, requests) == [[60_000, 0], (b"k",), True, ("n2", "n2", list(NODES)), True]
    assert running(three_nodes, "n1").backups._open == 0


def test_backup_abandoned_by_the_worker_is_closed(single_node: SimClusterWithWorkers) -> None:
    single_node.workers["n1"].to_worker.stall(True)
    with pytest.raises(DeadlineExceeded):
        call_in_worker(single_node, lambda store: store.backup(level=QUORUM, timeout_s=0.1))
    single_node.run_for(0.1)
    assert running(single_node, "n1").backups._open == 0


def test_client_stamp_advances_the_nodes_clock(single_node: SimClusterWithWorkers) -> None:
    ahead = Stamp(running(single_node, "n1").clock.wall_ms() + 200, counter=7, node="other", sequence=0)

    async def write(store: Any) -> Any:
        store.observe_stamp(ahead)
        await store.put(b"k", b"v", level=ONE, timeout_s=1.0)
        return (await store.view(queries.get(b"k"), level=ONE, timeout_s=1.0)).record.stamp, store.stamp()

    written, highest = call_in_worker(single_node, write)
    assert ahead[:2] < written[:2] <= highest[:2]


def test_membership_change_checked_against_stale_roles_is_refused(three_nodes: SimClusterWithWorkers) -> None:
    feed = three_nodes.workers["n1"].to_worker
    feed.stall(True)
    enable = commands.auth(auth.AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), b"record")
    call_in_main_process(three_nodes, lambda node: node.write(enable, timeout_s=1.0))
    call_in_main_process(three_nodes, get(b"k"))

    three_nodes.loop.call_later(0.1, feed.stall, False)
    with pytest.raises(AuthChanged):
        call_in_worker(three_nodes, lambda store: store.remove_member("n3", force=True, timeout_s=1.0))


# Each read follows a write at another node.
WRITES_AND_READS = plans.plan([plans.put(0.1, "n1"), plans.get(0.0001, "n2")] * 50)


def test_a_run_with_workers_passes() -> None:
    result = run_with_workers(WRITES_AND_READS)
    assert (result.problem, result.counts["worker_requests"] > 50) == (None, True)


@pytest.mark.parametrize("mutant", long_after(1, MUTANTS))
def test_worker_mutant_is_detected(mutant: str) -> None:
    assert run_with_workers(WRITES_AND_READS, mutant).problem.startswith("Violation")


@pytest.mark.long
def test_many_runs_with_workers_pass_and_can_be_repeated() -> None:
    results = [simulate_workers(seed) for seed in range(30)]
    assert [(result.seed, result.problem) for result in results if result.problem] == []
    assert simulate_workers(0).trace_hash == results[0].trace_hash
