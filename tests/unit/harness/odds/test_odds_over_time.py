"""Nodes that fail and recover at random: schedules, outages, and the verdict drawn from probe writes."""

import asyncio
from collections.abc import Sequence

import pytest

from kvjepsen.odds.evaluation import Evaluation, evaluate
from kvjepsen.odds.health import Health
from kvjepsen.odds.over_time import (
    FAILOVER_LOSS_S_MAX,
    SIMULATED_PROBES,
    OverTimeRecord,
    Probe,
    ProbeSettings,
    RestartableCluster,
    evaluate_over_time,
    run_over_time,
)
from kvjepsen.odds.plan import (
    LEVELS,
    FailureModel,
    NodeChange,
    NodeFailure,
    Outage,
    draw_schedule,
    find_outages,
    is_available,
)
from kvjepsen.odds.tables import OVER_TIME_COLUMNS, over_time_rows
from kvjepsen.odds.write import CONNECTION_REFUSED, Attempt, WriteOutcome
from kvstore import availability
from kvstore.errors import LocalError
from kvstore.testing.loop import SimLoop, VirtualTime
from tests.support.long_cases import long_except

FAILURE_MODEL = FailureModel(n=3, mttf_s=20.0, mttr_s=10.0, seconds=100.0, seed=1)
# n1 is down from 10 to 30, n2 from 20 to 25: two of three for five seconds.
CHANGES = [
    NodeChange(10, "n1", up=False),
    NodeChange(20, "n2", up=False),
    NodeChange(25, "n2", up=True),
    NodeChange(30, "n1", up=True),
]


class TestSchedule:
    def test_level_has_an_outage_while_too_few_nodes_are_alive(self) -> None:
        assert find_outages(CHANGES, "one", n=3, seconds=100.0) == []
        assert find_outages(CHANGES, "quorum", n=3, seconds=100.0) == [Outage(20, 25)]
        assert find_outages(CHANGES, "all", n=3, seconds=100.0) == [Outage(10, 30)]
        assert find_outages(CHANGES[:2], "quorum", n=3, seconds=100.0) == [Outage(20, 100)]

        together = [NodeChange(0.0, "n1", up=False), NodeChange(0.0, "n2", up=False), NodeChange(0.0, "n2", up=True)]
        assert find_outages(together, "quorum", n=3, seconds=100.0) == []

    def test_schedule_depends_only_on_seed_and_node(self) -> None:
        assert (
            draw_schedule(FAILURE_MODEL)
            == draw_schedule(FAILURE_MODEL)
            != draw_schedule(FAILURE_MODEL._replace(seed=2))
        )

        longer = draw_schedule(FAILURE_MODEL._replace(seconds=200.0))
        assert [change for change in longer if change.at_s < 100.0] == draw_schedule(FAILURE_MODEL)

    def test_each_node_fails_and_comes_back_in_turn(self) -> None:
        for name in ("n1", "n2", "n3"):
            ups = [change.up for change in draw_schedule(FAILURE_MODEL._replace(seconds=1000.0)) if change.node == name]
            assert ups == [place % 2 == 1 for place in range(len(ups))]

    @pytest.mark.parametrize("n", long_except([3, 4], [4]))
    @pytest.mark.parametrize("level", long_except(LEVELS, ["quorum"]))
    def test_long_run_outages_match_the_formulas(self, level: str, n: int) -> None:
        """The schedule is stationary from the start, so many short ones behave like one long one."""
        expected = availability.outages(level, n, mttf_s=20.0, mttr_s=10.0)
        runs = 4_000
        run_s = 30.0

        outages = []
        for seed in range(runs):
            schedule = draw_schedule(FailureModel(n, mttf_s=20.0, mttr_s=10.0, seconds=run_s, seed=seed))
            outages += find_outages(schedule, level, n, run_s)

        total_s = runs * run_s
        down_s = sum(outage.until_s - outage.since_s for outage in outages)
        began = sum(outage.since_s > 0 for outage in outages)
        assert down_s / total_s == pytest.approx(expected.unavailability, rel=0.1)
        assert began / total_s == pytest.approx(expected.per_second, rel=0.1)
        assert down_s / began == pytest.approx(expected.mean_s, rel=0.1)


def probe(since_s: float, served: bool) -> Probe:
    return Probe(since_s, since_s + 0.5, WriteOutcome("k", b"v", "acknowledged" if served else "refused", None))


def over_time_record(quorum: Sequence[Probe]) -> OverTimeRecord:
    others = [probe(50.0, served=True)]
    return OverTimeRecord(
        FAILURE_MODEL, SIMULATED_PROBES, CHANGES, {"one": others, "quorum": list(quorum), "all": others}, []
    )


def evaluate_without_trials(over_time: dict) -> Evaluation:
    return evaluate(observations=[], ps=[], unreached=[], problems=[], over_time=[over_time])


class TestEvaluation:
    def test_probes_are_classified_as_up_down_or_between(self) -> None:
        probes = [(10, True), (19.8, False), (21, False), (24.8, True), (26, False), (27, False), (28, True)]

        found = evaluate_over_time(over_time_record([probe(*each) for each in probes]))

        quorum = found["levels"]["quorum"]
        assert (quorum["up"], quorum["down"], quorum["between"]) == (4, 1, 2)
        assert (quorum["failover_loss"], quorum["longest_loss_s"]) == (2 / 7, 2.0)
        assert quorum["structural"] == {"unavailability": 0.05, "outages": 1, "mean_s": 5.0}
        assert (found["verdict"], found["failures"]) == ("confirmed", 2)
        assert all(len(row) == len(OVER_TIME_COLUMNS) for row in over_time_rows([found]))
        assert evaluate_without_trials(found).verdict == "confirmed"

    def test_write_served_by_too_few_nodes_refutes_the_prediction(self) -> None:
        found = evaluate_over_time(over_time_record([probe(10, served=True), probe(21, served=True)]))
        assert found["wrong"] == ["quorum: 1 write was acknowledged while too few nodes were alive"]
        assert evaluate_without_trials(found).verdict == "refuted"

    def test_level_that_does_not_recover_refutes_the_prediction(self) -> None:
        refused = [probe(40 + second, served=False) for second in range(int(FAILOVER_LOSS_S_MAX) + 1)]

        at_limit = evaluate_over_time(over_time_record(refused[:-1]))
        beyond_limit = evaluate_over_time(over_time_record(refused))

        assert at_limit["wrong"] == []
        assert "not served for 11.0 s in a row" in beyond_limit["wrong"][0]

    def test_run_in_which_no_node_failed_gives_an_incomplete_verdict(self) -> None:
        record = run_virtually(InstantFailoverStore(), FailureModel(n=3, mttf_s=1e9, mttr_s=1.0, seconds=5.0, seed=1))
        found = evaluate_over_time(record)
        assert (found["failures"], found["untried"], found["verdict"]) == (0, [], "incomplete")

    def test_level_that_never_had_enough_nodes_gives_an_incomplete_verdict(self) -> None:
        found = evaluate_over_time(over_time_record([probe(21, served=False)]))
        assert (found["wrong"], found["untried"], found["verdict"]) == ([], ["quorum"], "incomplete")

        overall = evaluate_without_trials(found)
        assert (overall.verdict, overall.notes) == (
            "incomplete",
            ["Over time, with 3 nodes, too few were ever alive for QUORUM."],
        )


class InstantFailoverStore:
    """A fake store that serves a level as soon as enough nodes are alive.

    To simulate a bug, it counts `too_many` dead nodes as alive.
    """

    names = ("n1", "n2", "n3")

    def __init__(self, too_many: int = 0) -> None:
        self.down: set[str] = set()
        self.values: dict[str, bytes] = {}
        self._too_many = too_many

    async def health(self) -> Health:
        return Health(None, "some are down") if self.down else Health("n1")

    async def fail(self, failed: Sequence[str], fault: NodeFailure) -> None:
        assert not self.down & set(failed)
        self.down |= set(failed)

    async def restart(self, name: str) -> None:
        self.down.remove(name)

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        if name in self.down:
            return Attempt("refused", CONNECTION_REFUSED)
        if not is_available(level, 3, max(len(self.down) - self._too_many, 0)):
            return Attempt("refused", "no_quorum")
        self.values[key] = value
        return Attempt("acknowledged")

    async def read(self, name: str, key: str) -> bytes | None:
        return self.values.get(key)

    async def transfer(self, leader: str, to: str) -> None:
        raise NotImplementedError

    async def restore(self, failed: Sequence[str], fault: NodeFailure) -> None:
        raise NotImplementedError

    async def receipt(self, name: str, receipt: str) -> str:
        raise NotImplementedError


def run_virtually(cluster: RestartableCluster, failure_model: FailureModel) -> OverTimeRecord:
    loop = SimLoop(VirtualTime())  # type: ignore[abstract]
    return loop.run_until_complete(
        run_over_time(cluster, failure_model, ProbeSettings(interval_s=0.5, deadline_s=0.5, next_node_after_s=0.1))
    )


class TestRunOverTime:
    @pytest.mark.long
    def test_instant_failover_loses_no_availability(self) -> None:
        failure_model = FAILURE_MODEL._replace(seconds=1000.0)
        found = evaluate_over_time(run_virtually(InstantFailoverStore(), failure_model))

        assert found["wrong"] == []
        assert found["failures"] == sum(not change.up for change in draw_schedule(failure_model))
        for level in LEVELS:
            stats = found["levels"][level]
            assert (stats["probes"], stats["failover_loss"]) == (2000, 0)
            assert stats["not_served"] == pytest.approx(stats["structural"]["unavailability"], abs=0.02)

    def test_store_that_counts_a_dead_node_as_alive_is_detected(self) -> None:
        record = run_virtually(InstantFailoverStore(too_many=1), FAILURE_MODEL._replace(seconds=1000.0))
        found = evaluate_over_time(record)
        assert [line.split(":")[0] for line in found["wrong"]] == ["quorum", "all"]

    def test_store_losing_writes_is_found(self) -> None:
        class Forgetful(InstantFailoverStore):
            async def read(self, name: str, key: str) -> bytes | None:
                await asyncio.sleep(0)
                return None

        found = evaluate_over_time(run_virtually(Forgetful(), FAILURE_MODEL))
        assert "was acknowledged and is gone" in found["wrong"][0]

    def test_failed_restart_raises_and_ends_the_run(self) -> None:
        class Stuck(InstantFailoverStore):
            async def restart(self, name: str) -> None:
                raise LocalError(f"{name} does not start")

        with pytest.raises(LocalError, match="does not start"):
            run_virtually(Stuck(), FAILURE_MODEL)
