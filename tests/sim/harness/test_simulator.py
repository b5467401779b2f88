"""The simulator itself: a seed determines its history, and all invariants hold."""

import asyncio
import gc
import json
import os
import re
import signal
import subprocess
import sys
import weakref
from types import SimpleNamespace

import pytest

from kvjepsen.mutants.rules import TRIGGERS
from kvjepsen.simulator.faults.disks import SlowSync
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.faults.network import CutLink
from kvjepsen.simulator.invariants.redis import _repeated_after_ms
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import FOLLOWER, PUT, RESTORED, Operation, PlannedFault, Schedule, Shape
from kvjepsen.simulator.running.campaigns import campaign, deferred_gc, write_report
from kvjepsen.simulator.running.run import Result, Run, run, simulate
from kvjepsen.simulator.running.shrink import shrink
from kvjepsen.simulator.running.workers import run_with_workers
from kvstore.errors import MembersUnreachable
from kvstore.model import commands
from kvstore.model.features import LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.model.primitives import Stamp
from kvstore.raft.core import LEADER
from kvstore.raft.step import Stepper
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.disk import LOST
from kvstore.testing.invariants import Invariants, NodeMonitor
from kvstore.testing.loop import SimLoop
from tests.support.commands import SOURCES, environment
from tests.support.harness.plans import fault, get, plan, put

# Cheaper than most drawn plans, and its cost does not change with the generator.
MIXED_PLAN = plan(
    [put(0.1, "n1"), get(0.05, "n2"), put(0.05, "n3", "one"), put(0.05, "n2", "all")] * 10,
    fault(1.2, 2.0, "isolate", "n1"),
    fault(2.2, 2.6, "crash", "n2", amount=5),
    fault(2.8, 3.0, "power", "n3"),
)
HELD_PLAN = MIXED_PLAN.with_faults([fault(0.0, 1.1, "hold", "n3", amount=LEVEL - 1)])


def problems(results: list[Result]) -> dict[int, str]:
    return {result.seed: result.problem for result in results if result.problem is not None}


def in_another_process(*lines: str) -> list[str]:
    """The output of a program that runs with another hash seed."""
    code = "\n".join(lines)
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": SOURCES}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


def test_a_seed_gives_the_same_plan_and_a_plan_the_same_history_in_every_process():
    probed = MIXED_PLAN._replace(probers=True)
    *drawn, trace_hash = in_another_process(
        "from math import inf",
        "from kvjepsen.simulator.planning.plan import Operation, PlannedFault, Schedule, Shape",
        "from kvjepsen.simulator.running.run import make_schedule, run",
        "for seed in range(10): print(make_schedule(seed, members=True))",
        f"print(run({probed}).trace_hash)",
    )

    assert drawn == [str(make_schedule(seed, members=True)) for seed in range(10)]
    assert trace_hash == run(probed).trace_hash


@pytest.mark.long
def test_the_same_seed_gives_the_same_history_in_every_process():
    hashes = in_another_process(
        "from kvjepsen.simulator.running.campaigns import campaign",
        "for result in campaign(range(4), members=True): print(result.trace_hash)",
    )
    assert hashes == [result.trace_hash for result in campaign(range(4), members=True)]
    assert len(set(hashes)) == 4


def test_tracing_does_not_change_the_history():
    lines: list[str] = []
    assert run(MIXED_PLAN, trace=lines.append).counts == run(MIXED_PLAN).counts
    assert any("leads term" in line for line in lines)


@pytest.mark.parametrize("seeds", [range(0), pytest.param(range(12), marks=pytest.mark.long)], ids=str)
def test_fast_path_of_the_raft_step_is_equivalent_to_the_full_step(monkeypatch, seeds):
    """A lean step is `Stepper`'s fast path for client entries and reads.

    Nodes must send the same bytes at the same times with and without it.
    """
    decide = Stepper._allows_lean_step
    lean = []

    def decided(*arguments) -> bool:
        lean.append(decide(*arguments))
        return lean[-1]

    monkeypatch.setattr(Stepper, "_allows_lean_step", decided)
    plans = [MIXED_PLAN, *(make_schedule(seed, members=True) for seed in seeds)]
    mixed = [run(each) for each in plans]
    assert problems(mixed) == {}
    assert sum(lean) > len(lean) / 4

    monkeypatch.setattr(Stepper, "_allows_lean_step", lambda *_: False)
    assert [run(each).trace_hash for each in plans] == [each.trace_hash for each in mixed]


@pytest.mark.parametrize("seeds", [[0], pytest.param(range(1, 40), marks=pytest.mark.long)])
def test_run_is_freed(seeds) -> None:
    """The tasks of a killed node never end, so a global reference to one would keep the whole run in memory."""
    for seed in seeds:
        with deferred_gc():
            simulate(seed, members=True)
            # While older objects are frozen, only the run's objects are listed.
            loops = weakref.WeakSet(each for each in gc.get_objects() if type(each) is SimLoop)
            assert loops

        assert not loops, seed


def test_every_workload_checks_something() -> None:
    busy = MIXED_PLAN._replace(cache=True, order=True, expiry=True, probers=True, redis=("one",))
    with deferred_gc():
        result = run(busy.with_faults([fault(6.0, 8.0, "cannot-dial", FOLLOWER)]))

    assert result.problem is None
    for counted in ("acknowledged", "probes", "ordered", "evicted", "expired", "probed_reads", "redis_replies"):
        assert result.counts[counted] > 0, counted


@pytest.mark.long
def test_all_checks_pass_under_all_faults() -> None:
    seeds = range(100)
    results = list(campaign(seeds))
    assert problems(results) == {}
    # A run that did nothing proves nothing.
    with_clients = [seed for seed in seeds if make_schedule(seed).clients]  # random requests are not counted
    assert sum(result.counts["acknowledged"] for result in results) > 50 * len(with_clients)
    assert sum(result.counts["crashes"] for result in results) > len(seeds)
    assert sum(result.counts["elections"] for result in results) > 2 * len(seeds)
    assert sum(result.counts["probes"] for result in results) > len(seeds)
    assert sum(result.counts["ordered"] for result in results) > len(seeds)
    assert sum(result.counts["evicted"] for result in results) > 0


@pytest.mark.long
def test_all_checks_pass_under_membership_changes() -> None:
    assert problems(list(campaign(range(20_000, 20_030), members=True))) == {}


def test_slow_syncs_of_a_starting_node_end_with_their_fault() -> None:
    silence_logs()
    cluster = SimCluster(("n1",), seed=1)
    SimNemesis(cluster, cluster.first_names).inject(PlannedFault(0.0, 1.0, SlowSync.name, ("n1",), amount=600))
    cluster.start_all()

    cluster.run_for(1.1)
    assert cluster.leader() is None, "its second sync has not returned"

    cluster.run_for(1.0)
    assert cluster.leader() == "n1"
    cluster.close()


def test_pause_ends_although_a_disk_fault_lasts() -> None:
    silence_logs()
    cluster = SimCluster(("n1",), seed=1)
    faults = [PlannedFault(0.5, 1.0, "pause", ("n1",)), PlannedFault(0.6, 9.0, "disk-full", ("n1",))]
    SimNemesis(cluster, cluster.first_names).schedule(faults)
    cluster.start_all()
    cluster.run_for(1.1)
    assert cluster.run(cluster.call("n1", lambda node: node.cluster()), timeout_s=1.0).leader == "n1"
    cluster.close()


def test_node_restarts_even_if_stopping_outlasts_the_fault() -> None:
    silence_logs()
    cluster = SimCluster(("n1", "n2", "n3"), seed=1)
    faults = SimNemesis(cluster, cluster.first_names)
    cluster.start_all()
    cluster.run_for(2.0)

    leader = str(cluster.leader())
    faults.inject(PlannedFault(2.0, 2.001, "stop", (leader,), amount=0))
    cluster.run_for(0.002)
    assert leader in cluster.processes, "it hands over first"
    assert cluster.starts[leader] == 1

    cluster.run_for(3.0)
    assert cluster.starts[leader] == 2
    assert cluster.converged()
    cluster.close()


def test_after_a_node_ran_twice_the_disk_with_the_later_vote_is_kept() -> None:
    silence_logs()
    cluster = SimCluster(("n1", "n2", "n3"), seed=1)
    faults = SimNemesis(cluster, cluster.first_names)
    cluster.start_all()
    cluster.run_for(2.0)

    leader = str(cluster.leader())
    duplicated, away = [name for name in cluster.names if name != leader]
    cluster.kill(away)
    for other in cluster.names:
        cluster.network.block(f"{duplicated}-copy", other)

    faults.inject(PlannedFault(2.0, 6.0, "twin", (duplicated,)))
    cluster.kill(leader)
    cluster.start(away)
    cluster.run_for(3.0)
    vote = cluster.monitors[duplicated].durable()[:2]
    assert vote != cluster.monitors[f"{duplicated}-copy"].durable()[:2]

    cluster.kill(duplicated)
    cluster.run_for(1.1)
    assert not cluster.twins
    assert cluster.monitors[duplicated].durable()[:2] == vote
    cluster.close()


def directed_run(*faults: PlannedFault, trace: list[str]) -> Run:
    """A run of three nodes in which n1 takes the lead, and then acknowledges a write."""
    silence_logs()
    write = Operation(1.5, PUT, "k0", "n1", "quorum", condition=None, size=20, timeout_s=1.0)
    faults = (PlannedFault(1.0, 1.3, "transfer", ("n1", "n1")), *faults)
    return Run(
        Schedule(seed=1, tight=False, nodes=("n1", "n2", "n3"), spares=(), faults=faults, clients=((write,),)),
        trace.append,
    )


def run_in_which_a_majority_diverges(trace: list[str]) -> Run:
    simulation = directed_run(
        PlannedFault(2.0, 2.5, "old-copy", ("n3",)), PlannedFault(4.5, 4.6, "slow", (), amount=1), trace=trace
    )
    cluster = simulation.cluster
    for name in ("n2", "n3"):
        cluster.loop.call_later(4.0, lambda name: cluster.node(name).fence.on_diverged("other entries"), name)
    return simulation


# n1 reaches only n2, and n3 only a copy of n2.
SPLIT_BY_A_TWIN = (
    *(PlannedFault(2.0, 6.0, CutLink.name, pair) for pair in (("n1", "n3"), ("n2", "n3"), ("n1", "n2-copy"))),
    PlannedFault(2.15, 6.0, "twin", ("n2",)),
)
RESTART_OF_ALL = PlannedFault(2.0, 2.1, "blackout", ("n1", "n2", "n3"))


def test_run_ends_early_if_a_majority_diverges() -> None:
    trace: list[str] = []
    result = run_in_which_a_majority_diverges(trace).execute()
    assert result.problem is None
    assert result.counts["cut_short"] == 1
    assert trace[-1] == "the run ends: n2, n3 have diverged, and no quorum is left"


def test_run_ends_early_if_two_leaders_have_a_quorum() -> None:
    trace: list[str] = []
    assert directed_run(*SPLIT_BY_A_TWIN, trace=trace).execute().problem is None
    assert trace[-1] == "the run ends: n1 still has a quorum, although a later term has a leader"


def test_run_ends_early_if_a_member_votes_twice() -> None:
    trace: list[str] = []
    assert directed_run(RESTART_OF_ALL, *SPLIT_BY_A_TWIN, trace=trace).execute().problem is None
    assert trace[-1].startswith("the run ends: one vote a term: ")


@pytest.mark.parametrize("cause", ["divergence", "double vote"])
def test_responses_are_checked_if_a_run_ends_early(cause) -> None:
    simulation = (
        run_in_which_a_majority_diverges([])
        if cause == "divergence"
        else directed_run(RESTART_OF_ALL, *SPLIT_BY_A_TWIN, trace=[])
    )

    def acknowledge_write_that_is_not_in_the_log() -> None:
        simulation.history.operations[0].revision = 1000

    simulation.cluster.loop.call_later(1.9, acknowledge_write_that_is_not_in_the_log)
    assert str(simulation.execute().problem).startswith("Violation: an acknowledged write was lost")


def test_divergence_without_a_disk_copy_is_a_violation() -> None:
    silence_logs()
    simulation = Run(plan(put(3.0, "n2")))
    cluster = simulation.cluster
    cluster.loop.call_later(2.0, lambda: cluster.node("n1").fence.on_diverged("a false alarm"))
    assert simulation.execute().problem == "Violation: n1 reports a divergence, but no data directory was copied"


@pytest.mark.long
@pytest.mark.parametrize("trigger", TRIGGERS)
def test_fault_settings_of_a_mutant_break_nothing_without_the_mutant(trigger):
    assert problems([simulate(seed, mutant=trigger) for seed in range(10)]) == {}


@pytest.mark.long
def test_failing_plan_shrinks_and_still_fails():
    schedule = HELD_PLAN
    shorter = shrink(schedule, lambda each: run(each, "hold-ignored").problem, runs_max=60, seconds_max=float("inf"))
    assert len(shorter.faults) < len(schedule.faults)
    assert sum(map(len, shorter.clients)) < sum(map(len, schedule.clients)) / 4
    assert "the held level has risen" in str(run(shorter, "hold-ignored").problem)


def test_failure_report_has_replay_command_and_trace(tmp_path, monkeypatch):
    monkeypatch.setattr("kvjepsen.simulator.running.campaigns.make_schedule", lambda *_, **__: HELD_PLAN)
    path = write_report(0, tmp_path, mutant="hold-ignored", runs_max=5)
    text = path.read_text(encoding="utf-8")

    assert text.startswith("replay: kv chaos simulate --seeds 1 --seed 0 --mutant hold-ignored\n")
    assert "breaks: Violation: the held level has risen" in text
    assert "leads term" in text


@pytest.mark.parametrize(
    ("jobs", "sent"), [("1", signal.SIGINT), pytest.param("2", signal.SIGTERM, marks=pytest.mark.long)]
)
def test_campaign_reports_failures_at_once_and_progress_on_interrupt(jobs: str, sent: int) -> None:
    command = [sys.executable, "-m", "kvcli", "chaos", "simulate", "--seeds", "100000", "--jobs", jobs, "-o", "json"]
    with subprocess.Popen(
        [*command, "--mutant", "vote-forgotten"],
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as campaign_of_many:
        assert campaign_of_many.stderr is not None
        failed = next(line for line in campaign_of_many.stderr if line.startswith("kv: seed "))
        campaign_of_many.send_signal(sent)
        stdout, stderr = campaign_of_many.communicate(timeout=300)

    seed = int(failed.split()[2].rstrip(":"))
    summary = json.loads(stdout)
    assert campaign_of_many.returncode == 130
    assert seed in summary["failed"]
    assert len(summary["failed"]) <= summary["seeds"] < 100
    assert f"--seed {min(summary['failed'])} --mutant vote-forgotten" in stderr
    assert f"interrupted after {summary['seeds']} of 100,000 runs" in stderr
    assert "Traceback" not in stderr


def test_a_campaign_that_is_killed_leaves_no_process() -> None:
    command = [sys.executable, "-m", "kvcli", "chaos", "simulate", "--seeds", "100000", "--jobs", "2"]
    with subprocess.Popen(
        [*command, "--mutant", "vote-forgotten"], env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    ) as killed:
        assert killed.stderr is not None
        next(line for line in killed.stderr if line.startswith(b"kv: seed "))
        killed.kill()
        killed.communicate(timeout=60)  # ends with the last process that holds the pipe


def test_whole_plan_is_executed():
    simulation = Run(MIXED_PLAN)
    assert simulation.execute().problem is None
    assert simulation.faults.total == len(simulation.schedule.faults)
    requests = len(simulation.history.operations)
    assert requests >= sum(map(len, simulation.schedule.clients))


def test_entry_on_a_lost_disk_counts_only_for_that_disks_member_identity():
    """Entry 5 is durable on n1 and on n2's lost first disk. It is on n2's second disk only in the last case."""

    def disk_monitor(name: str, identity: str, durable: int, configuration: Configuration) -> NodeMonitor:
        monitor = NodeMonitor.__new__(NodeMonitor)
        monitor.name = name
        monitor.member_name = name
        monitor.identity = identity
        monitor.journal = SimpleNamespace(
            durable_index=durable,
            entries=[LogEntry(b"", index=5, term=1)],
            log=SimpleNamespace(term_at=lambda _: 1),
            configuration=configuration,
        )
        monitor._disks = lambda: disks
        return monitor

    def members_with_n2_as(identity: str) -> Configuration:
        pairs = (("n1", "one"), ("n2", identity), ("n3", "three"))
        return Configuration(
            2, tuple(Member(name, peer="", http="", voter=True, identity=bound) for name, bound in pairs)
        )

    for identity, second_disk_index, has_problem in (
        ("old", 1, False),
        ("", 1, False),
        ("new", 1, True),
        ("new", 5, False),
    ):
        disks: list[NodeMonitor] = []
        configuration = members_with_n2_as(identity)
        disks += [disk_monitor("n1", "one", 5, configuration), disk_monitor("n2", "old", 5, configuration)]
        disks += [
            disk_monitor("n2", "new", second_disk_index, configuration),
            disk_monitor("n3", "three", 4, configuration),
        ]
        assert (disks[0]._why_not_durable(LogEntry(b"", index=5, term=1)) is not None) == has_problem


@pytest.mark.parametrize(
    ("voters", "durable_term", "log_terms", "leader"),
    [
        pytest.param(("n1",), 1, [1, 2], None, id="only its no-op"),
        pytest.param(("n1",), 1, [1, 2, 2], "n1", id="a proposal"),
        pytest.param(("n1",), 2, [1, 2], "n1", id="a durable vote"),
        pytest.param(("n1", "n2"), 1, [1, 2], "n1", id="another voter"),
    ],
)
def test_election_is_forgotten_only_if_nothing_depended_on_it(voters, durable_term, log_terms, leader):
    invariants = Invariants()
    invariants.record_leader("n1", incarnation=1, term=2)
    monitor = NodeMonitor.__new__(NodeMonitor)
    monitor.member_name = "n1"
    monitor._invariants = invariants
    monitor._core = SimpleNamespace(role=LEADER, term=2)
    monitor.journal = SimpleNamespace(
        configuration=SimpleNamespace(voters=voters),
        durable_term=durable_term,
        last_index=len(log_terms),
        log=SimpleNamespace(term_at=lambda index: log_terms[index - 1]),
    )

    monitor.on_restart()
    assert invariants.leader_of(2) == leader


def test_receipt_query_is_retried_until_its_node_is_reachable() -> None:
    """Two followers converge without a connection between them, so that link may recover last."""
    simulation = Run(plan())
    cluster = simulation.cluster
    history = simulation.history
    names = simulation.schedule.nodes
    cluster.start_all()
    cluster.run_for(2.0)
    recorded = history.invoke("put", b"k", b"v", names[0], "one", cluster.time.now)
    history.record_level_one_write(recorded, f"{names[0]}.1.1", cluster.time.now)

    for source, target in (names[:2], names[1::-1]):
        cluster.network.block(source, target)
        cluster.network.reset(source, target)
    cluster.run_for(0.1)
    with pytest.raises(MembersUnreachable):
        cluster.run(cluster.call(names[1], lambda node: node.receipt(recorded.receipt, timeout_s=1.0)), timeout_s=10.0)

    cluster.loop.call_later(1.0, cluster.network.heal_all)
    cluster.run(simulation.clients.query_receipts((names[1],)), timeout_s=10.0)
    assert history.receipts[recorded].state == "unknown"
    cluster.close()


def test_keyboard_interrupt_is_not_a_node_failure():
    cluster = SimCluster(("n1", "n2", "n3"), seed=1)

    def interrupted() -> None:
        raise KeyboardInterrupt

    async def begin() -> None:
        cluster.processes["n1"].loop.call_later(0.1, interrupted)
        await asyncio.sleep(1.0)

    for name in cluster.names:
        cluster.start(name)
    with pytest.raises(KeyboardInterrupt):
        cluster.run(begin())
    cluster.close()


@pytest.mark.long
def test_run_with_workers_passes_in_a_restored_cluster():
    lines = []
    assert run_with_workers(MIXED_PLAN._replace(shape=Shape(RESTORED)), trace=lines.append).problem is None
    assert any(re.search(r"revision \d{10}", line) for line in lines)


def test_name_ages_from_the_stamp_of_its_entry():
    """A hint from a node whose clock is ahead advances log time, and so can end the window of its own name."""
    stamp = Stamp(ms=1_000, counter=0, node="n1", sequence=0)
    hint = commands.HintedPut(b"k", b"v", ms=stamp.ms + 150, counter=0, idempotency_key=b"name")
    encoded = (
        commands.encode_hints(
            [hint], stamp, commands.Origin("n2", epoch=1, previous_epoch=0, first_sequence=1, wall_ms=stamp.ms)
        ),
        commands.encode([commands.put(b"k", b"v", idempotency_token=b"name")], stamp),
    )
    log = CommittedLog(
        [LogEntry(REGULAR_ENTRY + command, index=index, term=1) for index, command in enumerate(encoded, 2)]
    )
    assert _repeated_after_ms(log) == {b"name": 150}


def test_only_voter_may_win_a_term_again_if_its_vote_was_lost():
    cluster = SimCluster(("n1",))
    cluster.sync_s["n1"] = 0.1
    cluster.start_all()
    while cluster.leader() is None:
        cluster.run_for(0.01)

    cluster.power_off("n1", LOST)
    cluster.start_all()
    cluster.run_for(5.0)
    assert cluster.invariants.elections_total == 2
    assert cluster.invariants.last_elected_term == 1
    cluster.close()


def test_member_of_an_earlier_founding_is_replaced_after_an_old_copy_of_a_disk():
    """Two nodes found the cluster. One of them forgets that, and founds it again with the third."""
    schedule = Schedule(
        seed=1,
        tight=False,
        nodes=("n1", "n2", "n3"),
        spares=(),
        faults=(PlannedFault(5.0, 5.1, "slow", (), amount=1),),
        clients=(),
    )
    simulation = Run(schedule)
    cluster = simulation.cluster

    async def lose_the_founding():
        while (leader := cluster.leader()) is None:
            await asyncio.sleep(1e-4)
        bystander, voter = [name for name in cluster.names if name != leader]
        simulation.faults.inject(PlannedFault(0.0, 1.0, "power", (bystander,)))

        while cluster.monitors[voter].journal.durable_index < 2:  # the leader's no-op, which precedes the founding
            await asyncio.sleep(1e-4)
        simulation.faults.inject(PlannedFault(0.0, 1.0, "old-copy", (voter,)))
        await asyncio.sleep(0.8)
        simulation.faults.inject(PlannedFault(0.0, 3.0, "power", (leader,)))
        return leader

    first_leader = cluster.tasks.start(lose_the_founding())
    result = simulation.execute()

    assert result.problem is None
    assert "cut_short" not in result.counts
    assert cluster.wiped == {first_leader.result()}


def test_time_to_recover_counts_from_the_last_of_many_queued_replacements(monkeypatch):
    monkeypatch.setattr("kvjepsen.simulator.running.run.HEAL_S_MAX", 5.0)
    simulation = Run(
        Schedule(
            seed=1,
            tight=False,
            nodes=("n1", "n2", "n3"),
            spares=(),
            faults=(PlannedFault(1.0, 1.1, "slow", (), amount=1),),
            clients=(),
        )
    )
    members = simulation.faults.shared.members

    async def replace_at(at_s):
        await asyncio.sleep(at_s)
        await members.replace("n3", at_s)

    for at_s in (4.0, 8.0, 12.0):
        members.begin(replace_at(at_s))
    assert simulation.execute().problem is None
    assert simulation.cluster.wiped_at_s["n3"] >= 12.0
