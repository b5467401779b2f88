"""Each rule of an availability trial catches a store that lies, and no other rule notices that lie."""

import asyncio
import re
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest

from kvjepsen.mutants.odds import MUTANTS
from kvjepsen.odds import simulated
from kvjepsen.odds.combinations.plan import plan_combinations
from kvjepsen.odds.combinations.trial import run_combination
from kvjepsen.odds.evaluation import evaluate
from kvjepsen.odds.kinds import BACKUP, DELETE, KINDS, PUT, READ
from kvjepsen.odds.plan import FAULTS, FailureModel, Trial
from kvjepsen.odds.probes import Probes
from kvjepsen.odds.simulated import SimulatedCluster, _ServingCluster, simulate
from kvjepsen.odds.trials import subset
from kvjepsen.odds.trials.injection import FREEZE_THEN_KILL, Failure
from tests.support.harness import lying_stores as lies

BY_NAME = {kind.name: kind for kind in KINDS}
MANY_PUTS = [replace(PUT, name=f"http/put {number}") for number in range(40)]

ALL_ALIVE = Trial(3, (), leader_failed=False)
ONE_DOWN = Trial(3, ("n1",), leader_failed=False)
LEADER_ALONE = Trial(3, ("n1", "n2"), leader_failed=False)
FOLLOWER_ALONE = Trial(3, ("n1", "n2"), leader_failed=True)
ALL_DOWN = Trial(3, ("n1", "n2", "n3"), leader_failed=True)


def observe(trial, fault="kill", rows=(), lie=tuple):
    """Run a trial with the plain put, delete and read, and with the further `rows` of the table."""
    patches = lie()
    with ExitStack() as stack:
        for patch in patches if isinstance(patches, tuple) else [patches]:
            stack.enter_context(patch)
        observation = simulate(
            trial, fault, seed=1, kinds=(PUT, DELETE, READ, *(BY_NAME.get(row, row) for row in rows))
        )
    assert not isinstance(observation, str), observation
    return observation


def case(lie, trial, finding, fault="kill", rows=()):
    return pytest.param(lie, trial, fault, rows, finding, id=getattr(lie, "__name__", finding))


# fmt: off
CASES = [
    case(lies.leader_reads_unconfirmed, LEADER_ALONE, "served http/read at QUORUM right after the fault", "pause"),
    case(lies.reads_locally_without_a_leader, FOLLOWER_ALONE, "served http/read at QUORUM long after", "pause"),
    case(lies.timeout_is_called_committed, LEADER_ALONE, "committed", "pause"),
    case(lies.repetition_needs_only_its_first_level, ONE_DOWN, "served http/repetition of a put at QUORUM at ALL",
         rows=["http/repetition of a put at QUORUM"]),

    case(lies.followers_refuse_deletes, ALL_ALIVE, "did not serve http/delete"),
    case(lies.one_waits_a_second_for_a_leader, FOLLOWER_ALONE, "did not serve http/put at ONE within 0.25 s"),
    case(lies.one_is_committed_if_possible, ALL_ALIVE, "responded to http/(put|delete) at ONE with (200|acked)"),
    case(lies.repetition_is_applied_again, ALL_ALIVE, "http/repetition of a put at ONE",
         rows=["http/repetition of a put at ONE"]),

    case(lies.dead_nodes_are_counted, ONE_DOWN, "at QUORUM with acked 3 and required 2, with 2 of 3 nodes alive"),
    case(lies.only_the_leader_is_counted, ONE_DOWN, "at QUORUM with acked 1 and required 2"),
    case(lies.one_copy_is_called_a_majority, ONE_DOWN, "at QUORUM with acked 2 and required 1"),

    case(lies.else_branch_needs_only_a_majority, ALL_ALIVE, "transaction whose condition fails at ALL",
         rows=["http/transaction whose condition fails"]),

    case(lies.all_is_not_awaited, ALL_ALIVE, r"read at ONE .* after http/\w+ at ALL"),
    case(lies.one_hides_pending_writes, FOLLOWER_ALONE, r"read at ONE .* after http/\w+ at ONE"),
    case(lies.quorum_overtakes_pending_writes, ONE_DOWN, r"read at QUORUM .* after http/\w+ at ONE"),
    case(lies.all_reads_without_handoff, ALL_ALIVE, r"read at ALL .* after http/\w+ at ONE"),
    case(lies.all_overtakes_pending_writes, ALL_ALIVE, "after a put at ONE elsewhere",
         rows=["http/transaction after a put at ONE elsewhere"]),
    case(lies.stamps_are_ignored, ALL_ALIVE, "read with KV-Stamp .* showed", rows=["http/read with KV-Stamp"]),
    case(lies.min_revision_is_ignored, ALL_ALIVE, "min_revision .* showed", rows=["http/read with min_revision"]),
    case(lies.followers_read_without_catching_up, ONE_DOWN, "acknowledged while n1 was down", rows=MANY_PUTS[:7]),

    case(lies.one_is_not_synced, ALL_DOWN, "http/(put|delete) at ONE"),
    case(lies.all_succeeds_if_a_voter_dies, ALL_DOWN, "at ALL", rows=MANY_PUTS),
    case(lies.one_needs_a_leader_after_a_restart, ALL_DOWN, "did not serve http/put at ONE"),
    case(lies.leader_does_not_store_its_commit, ALL_DOWN, r"\(the leader before the fault\) showed nothing .* at ALL"),
    case(lies.one_keeps_only_the_writes_of_its_last_start, ALL_DOWN, "http/(put|delete) at ONE"),
    case(lies.dead_node_blocks_its_client, ALL_DOWN, "did not serve http/(read with KV-Pending|delete with KV-Stamp)"),
    case(lies.pending_write_always_wins, ALL_DOWN, "KV-Stamp .* holds the new value|says committed in the end"),

    case(partial(lies.receipts_say, "committed", "pending"), FOLLOWER_ALONE, "says committed with 1 of 3 nodes alive"),
    case(partial(lies.receipts_say, "unknown", "committed"), ALL_ALIVE, "says unknown in the end"),
    case(lies.all_is_refused_but_applied, ONE_DOWN, "at ALL was refused by n. as not applied, but took effect"),
    case(lies.timeout_is_called_not_applied, LEADER_ALONE, "timeout at QUORUM was refused .* but took effect",
         "pause", rows=["http/put with a short timeout"]),
    case(lies.timeout_at_one_is_called_not_applied, ALL_ALIVE, "put at ONE was refused .* but took effect"),
    case(lies.all_is_called_committed_but_dropped, ONE_DOWN, "at ALL was reported as committed by n., but its key"),
    case(lies.handoff_alters_the_value, ALL_ALIVE, "at ONE was acknowledged by n., but its key holds another value"),
    case(lies.setting_keeps_its_value, ALL_ALIVE, "the setting has none of the new values", rows=["http/setting"]),
]
# fmt: on


@pytest.fixture
def without_invariants(monkeypatch):
    """As on real nodes, only the responses can reveal a lie."""
    monkeypatch.setattr(simulated, "observe_processes", lambda _cluster: None)


@pytest.mark.usefixtures("without_invariants")
@pytest.mark.parametrize(("lie", "trial", "fault", "rows", "finding"), CASES)
def test_a_lie_breaks_only_its_rule(lie, trial, fault, rows, finding):
    observation = observe(trial, fault, rows, lie)

    assert observation.wrong
    assert [line for line in observation.wrong if not re.search(finding, line)] == []
    assert evaluate([observation], [], unreached=[], problems=[]).verdict == "refuted"


@pytest.mark.parametrize("fault", FAULTS)
def test_acked_must_not_count_a_silent_follower(fault):
    wrong = observe(ONE_DOWN, fault, lie=MUTANTS["acked-if-sent"]).wrong

    assert "at QUORUM with acked 3 and required 2, with 2 of 3 nodes alive" in "\n".join(wrong)


def test_puts_that_arrive_together_must_keep_their_levels():
    wrong = observe(ALL_ALIVE, lie=MUTANTS["mixed-levels"]).wrong

    assert re.search(r"at ALL with acked . and required 2|at QUORUM with acked 3 and required 3", "\n".join(wrong))


@pytest.mark.parametrize(
    "run",
    [
        lambda: simulate(ALL_ALIVE, "kill", seed=1, kinds=(PUT, READ)),
        lambda: simulated.simulate_over_time(FailureModel(3, mttf_s=30, mttr_s=15, seconds=10, seed=1)),
        lambda: run_combination(plan_combinations(3, 1, 1, 0)[0], seed=1).problems,
    ],
    ids=["subset", "over time", "combination"],
)
def test_simulated_clusters_run_under_the_invariants_of_the_simulator(run):
    with lies.hints_are_released_early():
        assert "has released its hint" in str(run())


@pytest.mark.parametrize(
    ("lie", "hidden_by"),
    [
        (lies.leader_reads_unconfirmed, Failure("kill", "kill")),
        (lies.reads_locally_just_after_a_close, FREEZE_THEN_KILL),
    ],
)
def test_each_way_to_kill_hides_a_lie_that_the_other_reveals(lie, hidden_by, monkeypatch):
    assert observe(LEADER_ALONE, lie=lie).wrong

    monkeypatch.setattr("kvjepsen.odds.trials.run._ways_to_fail", lambda *_, **__: [hidden_by])
    assert observe(LEADER_ALONE, lie=lie).wrong == []


def test_only_a_long_fault_reveals_a_lie_of_a_node_that_has_disconnected_its_peers(monkeypatch):
    assert observe(LEADER_ALONE, "isolate", lie=lies.reads_locally_without_connections).wrong

    monkeypatch.setattr(subset, "_LONG_FAULT_S", 0.1)
    assert observe(LEADER_ALONE, "isolate", lie=lies.reads_locally_without_connections).wrong == []


@pytest.mark.parametrize(("delayed_faults", "faults", "is_late"), [(0, 1, False), (2, 3, False), (9, 3, True)])
def test_a_trial_whose_first_requests_come_too_late_is_repeated_twice(delayed_faults, faults, is_late, monkeypatch):
    injected = []
    fail = SimulatedCluster.fail

    async def fail_slowly(self, failed, fault):
        injected.append(fault)
        await fail(self, failed, fault)
        await asyncio.sleep(1.0 if len(injected) <= delayed_faults else 0.0)

    monkeypatch.setattr(SimulatedCluster, "fail", fail_slowly)
    observation = observe(LEADER_ALONE, "pause")

    assert (len(injected), observation.late, observation.wrong) == (faults, is_late, [])
    assert evaluate([observation], [], unreached=[], problems=[]).verdict != "refuted"


@pytest.mark.parametrize(("stall_s", "is_refuted"), [(8, False), (12, True)])
def test_a_real_node_has_ten_seconds_to_serve(stall_s, is_refuted, monkeypatch):
    expect_service = Probes.expect_service

    async def stall_and_expect_service(self, *arguments):
        cluster = self._cluster._cluster
        cluster.pause("n2")
        cluster.loop.call_later(stall_s, cluster.resume, "n2")
        await expect_service(self, *arguments)

    monkeypatch.setattr(_ServingCluster, "has_virtual_time", False)
    monkeypatch.setattr(Probes, "expect_service", stall_and_expect_service)
    observation = observe(ALL_ALIVE)

    assert (bool(observation.wrong), observation.mismatch("one")) == (is_refuted, is_refuted)


def test_a_later_read_of_a_client_names_its_write_at_a_dead_node():
    wrong = "\n".join(observe(ALL_DOWN, lie=lies.dead_node_blocks_its_client).wrong)

    assert "did not serve http/read with KV-Pending" in wrong


def test_a_backup_at_one_may_wait_for_a_slow_disk(monkeypatch):
    monkeypatch.setattr(simulated, "_SYNCS_S", (0.2,))  # a put waits for one sync, and a snapshot for two

    assert observe(FOLLOWER_ALONE, rows=[BACKUP]).wrong == []


def test_a_cluster_that_stays_down_is_reported_with_the_first_finding(monkeypatch):
    async def stay_down(*_):
        pass

    monkeypatch.setattr(SimulatedCluster, "restore", stay_down)
    with lies.reads_locally_without_a_leader():
        problem = simulate(FOLLOWER_ALONE, "kill", seed=1, kinds=(PUT, READ))

    assert re.search("served http/read at QUORUM .* Afterwards, the cluster is not healthy", problem)
