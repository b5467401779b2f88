"""The enumeration of fault combinations: its plan, a slice of its trials, and faults of the store that it must find."""

import asyncio
import json
from copy import copy
from unittest import mock

import pytest
from click.testing import CliRunner

from kvcli.commands.chaos_odds import odds
from kvjepsen.mutants.health import never_ready_again, no_step_down, ready_on_contact
from kvjepsen.odds.combinations.plan import Combination, ComponentFault, plan_combinations, predict
from kvjepsen.odds.combinations.trial import _Trial, run_combination
from kvjepsen.odds.plan import LEVELS
from kvstore.model.primitives import Level
from kvstore.node.health.overdue_syncs import OverdueSyncs
from kvstore.node.hinted.hints import HintLog
from kvstore.node.hinted.local_writes import _SyncWait
from kvstore.testing.cluster import SimNode
from tests.support.long_cases import long_after, long_except


def combination(n, text):
    """Parse a text like "0 hung, 01 cut", in which each digit is a node."""
    words = (each.split() for each in text.split(", "))
    return Combination(n, tuple(ComponentFault(tuple(map(int, nodes)), kind) for nodes, kind in words))


def test_plan_has_every_set_of_faults_once():
    # Burnside's lemma: the mean of all sets, and of those that swapping the two followers leaves unchanged.
    plan = plan_combinations(3, 3, seed=1)
    sizes = [len(each.faults) for each in plan if each.together]
    assert [sizes.count(size) for size in (1, 2, 3)] == [(30 + 8) // 2, (363 + 17) // 2, (2_260 + 80) // 2]
    assert len({each.id for each in plan}) == len(plan) == 19 + 3 * 190 + 2 * 1_170


def test_larger_sample_contains_the_smaller_one():
    assert plan_combinations(3, 2, seed=1, sample=20)[:10] == plan_combinations(3, 2, seed=1, sample=10)


@pytest.mark.parametrize(
    ("n", "faults", "served", "quorum_pause_s"),
    [
        (3, "1 slow", [True, True, True], 10),
        (3, "0 killed, 1 slow", [True, True, False], 15),
        (3, "0 crawling, 01 cut", [True, True, None], 10),
        (3, "0 hung, 12 one-way", [True, None, False], None),
        (3, "0 hung, 1 frozen, 2 full", [None, False, False], None),
        (4, "0 killed, 1 killed", [True, False, False], None),
    ],
    ids=["slow", "killed and slow", "crawling and cut", "hung and one-way", "all sick", "half killed"],
)
def test_prediction(n, faults, served, quorum_pause_s):
    assert [predict(combination(n, faults), level).served for level in LEVELS] == served
    assert predict(combination(n, faults), "quorum").pause_s_max == quorum_pause_s


CHOSEN = [
    combination(3, "0 killed, 1 slow"),
    combination(3, "0 crawling, 01 cut"),
    combination(3, "0 behind, 1 slow"),
    combination(3, "0 full, 01 one-way"),
    combination(5, "1 hung, 03 cut, 04 cut"),
]
SAMPLES = [*plan_combinations(3, 2, seed=1, sample=5), *plan_combinations(3, 3, seed=1, sample=5)]


@pytest.mark.parametrize("faults", long_except([*CHOSEN, *SAMPLES], CHOSEN[:2]), ids=lambda each: each.id)
def test_combination_passes(faults):
    assert run_combination(faults, seed=1).problems == []


def hints_forgotten():
    def only_acknowledge(hints, hint):
        hints.synced_position = hint.position

    return mock.patch.object(HintLog, "_add_pending", only_acknowledge)


@pytest.mark.parametrize(
    ("mutant", "faults", "problem"),
    long_after(
        2,
        [
            (no_step_down, "0 full", "level quorum was not served"),
            (ready_on_contact, "1 full", "F1 is ready, but answers no read"),
            (never_ready_again, "01 cut", "has not recovered"),
            (never_ready_again, "0 hung, 01 cut", "F1 answers reads, but is not ready"),
            (
                lambda: mock.patch.object(OverdueSyncs, "check"),
                "1 crawling",
                "F1 is ready although its syncs are overdue",
            ),
            (lambda: mock.patch.object(_SyncWait, "set_exception"), "1 hung", "level one outlasted its deadline at F1"),
            (hints_forgotten, "1 killed", "lacks a write that was acknowledged"),
        ],
    ),
    ids=["level", "readiness", "recovery", "false alarm", "overdue syncs", "deadline", "contents"],
)
def test_each_check_finds_its_mutant(mutant, faults, problem):
    with mutant():
        assert problem in "; ".join(run_combination(combination(3, faults), seed=1).problems)


def test_command_resumes_and_draws_a_bar_for_each_combination(tmp_path):
    options = ["--simulate", "--combinations", "1", "--nodes", "1", "--jobs", "1", "--out", str(tmp_path)]
    for more in (["--trials", "2"], ["--budget", "inf"]):
        assert CliRunner().invoke(odds, [*options, *more], standalone_mode=False).return_value == 0

    _header, *lines = (tmp_path / "trials.jsonl").read_text().splitlines()
    document = json.loads((tmp_path / "odds.json").read_text())
    assert document["verdict"] == "confirmed"
    assert len(lines) == len(document["combinations"]) == (tmp_path / "odds.html").read_text().count("<rect") == 7


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "needs --simulate"),
        (["--simulate", "--nodes", "7"], "at most 5 nodes"),
        (["--simulate", "--fault", "pause"], "--fault cannot be used"),
        (["--simulate", "--nodes", "1", "--trials", "1"], "no combination"),
    ],
    ids=["not simulated", "too many nodes", "with a fault", "too few nodes"],
)
def test_command_refuses_options_that_do_not_fit(options, message):
    result = CliRunner().invoke(odds, ["--combinations", "2", *options])
    assert result.exit_code == 2
    assert message in result.output


def test_contents_are_checked_only_after_every_write_has_ended(monkeypatch):
    put = SimNode.put
    check_contents = _Trial._check_contents
    writes_at_check = []

    async def slow_put(node, **options):
        if options["level"] is Level.QUORUM:
            await asyncio.sleep(1)
        return await put(node, **options)

    def record_and_check(trial):
        writes_at_check.extend(map(copy, trial._writes))
        check_contents(trial)

    monkeypatch.setattr(SimNode, "put", slow_put)
    monkeypatch.setattr(_Trial, "_check_contents", record_and_check)

    assert run_combination(combination(3, "12 cut"), seed=1).problems == []
    assert writes_at_check
    assert [write for write in writes_at_check if write.ended_s is None] == []


@pytest.mark.parametrize("seed", long_after(1, [1, 2, 3]))
def test_node_that_has_led_between_two_reads_may_still_be_ready(monkeypatch, seed):
    get = SimNode.get
    inject = _Trial._inject
    kills = []

    def impatient_get(node, **options):
        return get(node, **options | {"timeout_s": 0.1})

    def kill_only_after_handover(trial, fault, hung_until_s):
        f2 = trial._node(2)
        if fault.kind != "killed":
            inject(trial, fault, hung_until_s)
        elif f2.engine.leads and f2.machine.applied_term == f2.engine.term:
            kills.append(fault)
            inject(trial, fault, hung_until_s)
        else:
            trial._cluster.loop.call_later(0.001, trial._inject, fault, hung_until_s)

    monkeypatch.setattr(SimNode, "get", impatient_get)
    monkeypatch.setattr(_Trial, "_inject", kill_only_after_handover)

    # The leader hands over to F2, which reaches both others. F2 commits, and loses its majority before the next read.
    faults = combination(3, "01 cut, 0 behind, 1 killed")._replace(together=False)
    assert run_combination(faults, seed).problems == []
    assert kills
