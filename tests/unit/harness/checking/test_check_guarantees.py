"""The checkers other than linearizability: which histories each finds invalid, valid or unknown."""

from typing import Any

import pytest

from kvjepsen.checking import (
    agreement,
    appends,
    counter,
    durability,
    levels,
    replicas,
    sessions,
    set_full,
    staleness,
    written,
)
from kvjepsen.checking.verdict import FINDINGS_MAX, Findings, Result, Verdict, first_findings, worst_verdict
from kvjepsen.records import Observation, Operation
from tests.support.harness.histories import history, op

VALID = Verdict.VALID
INVALID = Verdict.INVALID
UNKNOWN = Verdict.UNKNOWN


def finding_kinds(result: Result) -> list[str]:
    return [finding.kind for finding in result.findings]


def final_read(value: Any, at: tuple[int, int], **fields: Any) -> Operation:
    return op("read", value, at, client="final", **fields)


class TestDurability:
    WRITES = (op("write", 1, (0, 3), revision=5), op("write", 2, (1, 2), revision=4), op("write", 3, (4, None)))

    @pytest.mark.parametrize(
        ("read", "kind"),
        [
            pytest.param(final_read(1, (6, 7), revision=5), None, id="newest write"),
            pytest.param(final_read(3, (6, 7), revision=8), None, id="unanswered write"),
            pytest.param(final_read(None, (6, 7)), "lost", id="absent"),
            pytest.param(final_read(2, (6, 7), revision=4), "stale", id="older write"),
            pytest.param(final_read(9, (6, 7), revision=8), "altered", id="unwritten value"),
            pytest.param(final_read(3, (6, 7), revision=5), "altered", id="wrong value at the revision"),
            pytest.param(final_read(1, (6, 7), revision=5, key="stranger"), "invented", id="unwritten key"),
        ],
    )
    def test_final_read_is_compared_with_newest_write(self, read: Operation, kind: str | None) -> None:
        """Of concurrent writes, the highest revision wins, regardless of the order of the responses."""
        result = durability.check(history(*self.WRITES, read))

        assert finding_kinds(result) == ([] if kind is None else [kind])
        assert result.verdict is (VALID if kind is None else INVALID)
        assert (result.acknowledged, result.unknown, result.judged) == (2, 1, 1)
        if kind not in (None, "invented"):
            assert result.witness == (0, 6)

    def test_refused_write_must_not_be_visible(self) -> None:
        refused = op("write", 9, (4, 5), fail="no_quorum")
        result = durability.check(history(*self.WRITES[:2], refused, final_read(9, (6, 7), revision=6)))
        assert (finding_kinds(result), result.refused) == (["altered"], 1)

    def test_delete_and_cas_count_as_writes(self) -> None:
        writes = (op("write", 1, (0, 1), revision=5), op("cas", [1, 2], (2, 3), revision=6))
        assert durability.check(history(*writes, final_read(2, (6, 7), revision=6))).verdict is VALID

        deletion = op("delete", None, (4, 5), revision=7)
        assert durability.check(history(*writes, deletion, final_read(None, (6, 7)))).verdict is VALID

        undeleted = history(*writes, deletion, final_read(2, (6, 7), revision=6))
        assert finding_kinds(durability.check(undeleted)) == ["stale"]

    def test_duplicate_write_revision_is_found_without_a_read(self) -> None:
        writes = (op("write", 1, (0, 1), revision=5), op("write", 1, (2, 3), key="y", revision=5))
        assert finding_kinds(durability.check(history(*writes))) == ["repeated revision"]

    def test_verdict_is_unknown_without_revisions_or_final_reads(self) -> None:
        assert durability.check(history(*self.WRITES)).verdict is UNKNOWN
        result = durability.check(history(op("write", 1, (0, 1)), final_read(None, (2, 3))))
        assert (result.verdict, result.unjudged) == (UNKNOWN, 1)


class TestSessions:
    WRITES = (op("write", 1, (0, 1), revision=5, client="a"), op("write", 2, (2, 3), revision=6, client="a"))

    def check(self, *operations: Operation) -> list[str]:
        return finding_kinds(sessions.check(history(*self.WRITES, *operations)))

    def test_monotonic_reads(self) -> None:
        new = op("read", 2, (4, 5), revision=6, client="b")
        old = op("read", 1, (6, 7), revision=5, client="b")
        assert self.check(new, old) == ["monotonic reads"]

        old.client = "c"
        assert self.check(new, old) == []

    def test_read_your_writes(self) -> None:
        assert self.check(op("read", 1, (4, 5), revision=5, client="a")) == ["read your writes"]
        assert self.check(op("read", None, (4, 5), client="a")) == ["read your writes"]
        assert self.check(op("read", None, (4, 5), client="a"), op("delete", None, (6, None))) == ["read your writes"]

    def test_session_guarantees_span_a_clients_process_changes(self) -> None:
        assert self.check(op("read", 1, (4, 5), revision=5, client="a", process=99)) == ["read your writes"]

    def test_revision_seen_on_another_key_constrains_later_reads_of_the_session(self) -> None:
        known = op("read", 1, (4, 5), key="y", revision=9, client="b")
        assert self.check(known, op("read", 1, (6, 7), revision=5, client="b")) == ["monotonic reads"]

    def test_monotonic_writes(self) -> None:
        assert self.check(op("write", 3, (4, 5), key="y", revision=2, client="a")) == ["monotonic writes"]

    def test_writes_follow_reads(self) -> None:
        read = op("read", 2, (4, 5), revision=6, client="b", level="one")
        assert self.check(read, op("write", 3, (6, 7), key="y", revision=3, client="b")) == ["writes follow reads"]
        assert self.check(read, op("write", 3, (6, 7), key="y", revision=7, client="b")) == []

    def test_level_one_read_guarantees_only_its_minimum_revision(self) -> None:
        def old(min_revision: int | None) -> Operation:
            return op("read", 1, (4, 5), revision=5, client="a", level="one", asked_revision=min_revision)

        assert self.check(old(None)) == []
        assert self.check(old(5)) == []
        assert self.check(old(6)) == ["minimal revision"]

    def test_overlapping_operations_of_a_session_are_unordered(self) -> None:
        new = op("read", 2, (4, 7), revision=6, client="b")
        old = op("read", 1, (5, 6), revision=5, client="b")
        assert self.check(new, old) == []

    def test_unknown_delete_may_explain_an_absent_key(self) -> None:
        assert self.check(op("delete", None, (4, None)), op("read", None, (5, 6), client="a")) == []

    def test_counts_sessions_reads_and_writes(self) -> None:
        result = sessions.check(history(*self.WRITES, op("read", 1, (4, 5), revision=5, client="b", level="one")))
        assert (result.verdict, result.sessions, result.reads, result.writes) == (VALID, 2, 0, 2)
        assert sessions.check(history()).verdict is UNKNOWN


class TestLevels:
    ALL = (op("write", 1, (0, 1), revision=5, level="all"), op("write", 2, (2, 3), revision=6, level="all"))

    def test_level_all_write_must_be_visible_at_level_one(self) -> None:
        stale = op("read", 1, (4, 5), revision=5, level="one")
        result = levels.check(history(*self.ALL, stale))
        assert (finding_kinds(result), result.witness, result.one_after_all) == (["all then one"], (2, 4), 1)
        assert levels.check(history(*self.ALL, op("read", 3, (4, 5), revision=9, level="one"))).verdict is VALID

    def test_read_that_began_before_the_acknowledgement_may_miss_the_write(self) -> None:
        early = op("read", 1, (4, 7), revision=5, level="one")
        late = op("write", 3, (5, 6), revision=9, level="all")
        assert levels.check(history(self.ALL[0], early, late)).verdict is VALID

    def test_pending_local_write_may_hide_a_level_all_write(self) -> None:
        assert levels.check(history(*self.ALL, op("read", 9, (4, 5), level="one"))).verdict is VALID

    def test_level_one_write_must_be_visible_at_level_all(self) -> None:
        accepted = op("write", 1, (0, 9), revision=5, level="one", answered=1)
        missed = op("read", None, (2, 3), level="all")
        assert finding_kinds(levels.check(history(accepted, missed))) == ["one then all"]

        shown = op("read", 1, (2, 3), revision=5, level="all")
        result = levels.check(history(accepted, shown))
        assert (result.verdict, result.all_after_one) == (VALID, 1)

    def test_superseded_write_need_not_be_visible(self) -> None:
        superseded = op("write", 1, (0, 9), fail="superseded", level="one", answered=1)
        assert levels.check(history(superseded, op("read", None, (2, 3), level="all"))).verdict is UNKNOWN

    def test_other_levels_are_ignored(self) -> None:
        quorum = op("write", 1, (0, 1), revision=5, level="quorum")
        assert levels.check(history(quorum, op("read", None, (2, 3), level="one"))).verdict is UNKNOWN


class TestStaleness:
    WRITES = (
        op("write", 1, (0, 1), revision=5),
        op("write", 2, (2, 10), revision=6),
        op("write", 3, (12, 13), revision=7),
    )

    def check(self, *reads: Operation, writes: tuple[Operation, ...] = WRITES) -> staleness.Staleness:
        return staleness.check(history(*writes, *reads))

    def test_staleness_counts_from_first_newer_acknowledgement(self) -> None:
        result = self.check(op("read", 1, (40, 41), revision=5, level="one"))
        assert (result.reads, result.stale, result.worst_ms, result.verdict) == (1, 1, 30.0, UNKNOWN)

    def test_unacknowledged_write_does_not_make_a_read_stale(self) -> None:
        assert self.check(op("read", 1, (4, 5), revision=5, level="one")).stale == 0
        assert self.check(op("read", 3, (40, 41), revision=7, level="one")).stale == 0

    def test_requested_staleness_bound_is_enforced(self) -> None:
        def bounded(limit_ms: int) -> Operation:
            return op("read", 1, (40, 41), revision=5, level="one", max_staleness_ms=limit_ms)

        assert self.check(bounded(30)).verdict is VALID
        result = self.check(bounded(29))
        assert (finding_kinds(result), result.witness, result.bounded) == (["too stale"], (2, 40), 1)

    def test_staleness_of_an_absent_key_accounts_for_deletes(self) -> None:
        absent = op("read", None, (40, 41), level="one", max_staleness_ms=10)
        assert self.check(absent).worst_ms == 39.0
        assert self.check(absent, writes=(*self.WRITES, op("delete", None, (20, 21), revision=8))).worst_ms == 0
        assert self.check(absent, writes=(*self.WRITES, op("delete", None, (20, None)))).worst_ms == 0

        newer = (*self.WRITES, op("delete", None, (20, 21), revision=8), op("write", 4, (22, 23), revision=9))
        assert self.check(absent, writes=newer).worst_ms == 17.0

    def test_other_reads_are_ignored(self) -> None:
        assert self.check(op("read", 1, (40, 41), revision=5), op("read", 9, (42, 43), level="one")).reads == 0

    def test_reports_quantiles_of_age(self) -> None:
        reads = [op("read", 1, (40 + 2 * n, 41 + 2 * n), revision=5, level="one") for n in range(100)]
        result = self.check(*reads)
        assert (result.median_ms, result.p99_ms, result.worst_ms) == (130.0, 228.0, 228.0)


class TestReplicas:
    def check(self, *reads: tuple[str, Any, int | None]) -> replicas.Replicas:
        """Check final reads at level ONE, each given as a node, a value and a revision."""
        final_reads = [
            final_read(value, (2 * at, 2 * at + 1), node=node, revision=revision, level="one")
            for at, (node, value, revision) in enumerate(reads)
        ]
        return replicas.check(history(*final_reads))

    def test_equal_replicas_are_valid(self) -> None:
        result = self.check(("n1", 5, 7), ("n2", 5, 7), ("n3", 5, 7))
        assert (result.verdict, result.keys, result.nodes, result.missing) == (VALID, 1, 3, 0)

    @pytest.mark.parametrize("other", [(6, 7), (5, 8), (None, None)], ids=["value", "revision", "absent"])
    def test_differing_replica_is_a_divergence(self, other: tuple[Any, int | None]) -> None:
        result = self.check(("n1", 5, 7), ("n2", *other), ("n3", 5, 7))
        assert (finding_kinds(result), result.witness) == (["divergence"], (0, 2))
        assert "n2" in result.findings[0].problem

    def test_the_last_read_of_a_node_counts(self) -> None:
        assert self.check(("n1", 5, 7), ("n2", 4, 6), ("n2", 5, 7)).verdict is VALID

    def test_verdict_is_unknown_with_one_node_or_partly_read_keys(self) -> None:
        assert self.check(("n1", 5, 7)).verdict is UNKNOWN

        lonely = final_read(1, (20, 21), node="n1", revision=1, level="one", key="lonely")
        both = [final_read(5, (2 * n, 2 * n + 1), node=f"n{n}", revision=7, level="one") for n in range(2)]
        result = replicas.check(history(*both, lonely))
        assert (result.verdict, result.missing) == (UNKNOWN, 1)

    def test_quorum_read_does_not_represent_its_replica(self) -> None:
        reads = [final_read(5, (2 * n, 2 * n + 1), node=f"n{n}", revision=7, level="quorum") for n in range(3)]
        assert replicas.check(history(*reads)).verdict is UNKNOWN


class TestSetFull:
    ADDS = (op("add", 1, (0, 1)), op("add", 2, (2, 3)), op("add", 3, (4, None)), op("add", 4, (5, 6), fail="no_quorum"))

    def check(self, *reads: Operation) -> set_full.SetFull:
        return set_full.check(history(*self.ADDS, *reads))

    def test_complete_set_is_valid(self) -> None:
        result = self.check(op("read", [1, 2, 3], (10, 11)))
        assert (result.verdict, result.attempted, result.acknowledged) == (VALID, 4, 2)
        assert (result.stable, result.recovered, result.never_read) == (3, 1, 0)

    def test_element_that_disappears_is_lost(self) -> None:
        result = self.check(op("read", [1, 2], (10, 11)), op("read", [2], (12, 13)))
        assert (finding_kinds(result), result.lost, result.witness) == (["lost"], 1, (0, 10, 12))

    def test_acknowledged_element_that_no_read_shows_is_lost(self) -> None:
        result = self.check(op("read", [2], (10, 11)))
        assert (finding_kinds(result), result.witness) == (["lost"], (0, 10))

    def test_element_missing_from_an_earlier_read_is_stale(self) -> None:
        result = self.check(op("read", [2], (10, 11)), op("read", [1, 2], (12, 13)))
        assert (finding_kinds(result), result.stale, result.stable) == (["stale"], 1, 2)

    def test_element_once_read_must_stay_visible(self) -> None:
        result = self.check(
            op("read", [1, 2, 3], (10, 11)), op("read", [1, 2], (12, 13)), op("read", [1, 2, 3], (14, 15))
        )
        assert finding_kinds(result) == ["stale"]

    def test_level_one_read_may_be_stale_but_a_final_read_may_not(self) -> None:
        behind = op("read", [2], (12, 13), level="one")
        assert self.check(op("read", [1, 2], (10, 11)), behind).verdict is VALID

        behind.client = "final"
        assert finding_kinds(self.check(op("read", [1, 2], (10, 11)), behind)) == ["lost"]

    def test_element_without_a_successful_add_is_unexpected(self) -> None:
        assert finding_kinds(self.check(op("read", [1, 2, 4], (10, 11)))) == ["unexpected"]
        assert finding_kinds(self.check(op("read", [1, 2, 99], (10, 11)))) == ["unexpected"]

    def test_element_read_twice_is_duplicated(self) -> None:
        assert finding_kinds(self.check(op("read", [1, 2, 2], (10, 11)))) == ["duplicated"]

    def test_concurrent_add_may_or_may_not_be_visible(self) -> None:
        for shown in ([1, 2], [1, 2, 5]):
            assert self.check(op("read", shown, (10, 13)), op("add", 5, (11, 12))).verdict is VALID

    def test_element_without_a_later_read_is_classified_as_never_read(self) -> None:
        assert self.check().verdict is UNKNOWN


class TestCounter:
    ADDS = (op("increment", 1, (0, 1)), op("increment", 5, (2, 9)), op("increment", 2, (10, None)))

    def check(self, *reads: Operation, **options: bool) -> list[str]:
        return finding_kinds(counter.check(history(*self.ADDS, *reads), **options))

    @pytest.mark.parametrize(("shown", "right"), [(None, False), (0, False), (1, True), (6, True), (7, False)])
    def test_concurrent_read_must_be_within_bounds(self, shown: int | None, right: bool) -> None:
        assert (self.check(op("read", shown, (4, 5))) == []) is right

    @pytest.mark.parametrize(("shown", "right"), [(5, False), (6, True), (7, False), (8, True), (9, False)])
    def test_final_counter_value_is_the_sum_of_increments(self, shown: int, right: bool) -> None:
        assert (self.check(final_read(shown, (20, 21))) == []) is right

    def test_counter_with_at_least_once_increments_may_be_too_high(self) -> None:
        assert self.check(final_read(13, (20, 21)), exactly_once=False) == []
        assert self.check(final_read(5, (20, 21)), exactly_once=False) == ["too low"]

    def test_increments_may_be_negative_or_omit_their_amount(self) -> None:
        adds = (
            op("increment", None, (0, 1)),
            op("increment", -3, (2, None)),
            op("increment", 4, (4, 5), fail="no_quorum"),
        )
        for shown, right in ((1, True), (-2, True), (0, False), (-3, False), (5, False)):
            assert (finding_kinds(counter.check(history(*adds, final_read(shown, (6, 7))))) == []) is right

    @pytest.mark.parametrize(
        ("stands", "wrong"),
        [(0, ["too low"]), (2, ["too low"]), (3, []), (8, []), (9, ["too high"]), (None, [])],
        ids=str,
    )
    def test_increment_result_includes_the_increment_itself(self, stands: int | None, wrong: list[str]) -> None:
        increment = op("increment", 2, (3, 4), shown={"stands": stands})
        adds = (op("increment", 1, (0, 1)), op("increment", 5, (2, 9)), increment)
        assert finding_kinds(counter.check(history(*adds))) == wrong

    def test_two_increments_cannot_return_the_same_value(self) -> None:
        increments = [op("increment", 1, at, shown={"stands": 2}) for at in ((0, 5), (1, 6))]
        assert finding_kinds(counter.check(history(*increments))) == ["told twice"]

        # Allowed if the counter also decreases, or if the protocol may repeat increments.
        fallen = [*increments, op("increment", -1, (2, 7))]
        assert finding_kinds(counter.check(history(*fallen))) == []
        assert finding_kinds(counter.check(history(*increments), exactly_once=False)) == []

    def test_refused_increment_that_took_effect_is_found(self) -> None:
        refused = op("increment", 1, (0, 1), fail="no_quorum")
        assert "too high" in finding_kinds(counter.check(history(refused, final_read(1, (2, 3)))))

    def test_other_keys_are_ignored_and_a_huge_unknown_sum_is_not_decided(self) -> None:
        wide = (op("increment", 1 << 21, (0, None)), op("write", 5, (1, 2), key="y"), op("read", 5, (3, 4), key="y"))
        result = counter.check(history(*wide, final_read(77, (6, 7))))
        assert (result.verdict, result.reads) == (UNKNOWN, 1)

    def test_level_one_reads_are_ignored_and_no_reads_give_an_unknown_verdict(self) -> None:
        assert self.check(op("read", 99, (4, 5), level="one")) == []
        result = counter.check(history(*self.ADDS))
        assert (result.verdict, result.acknowledged, result.unknown, result.reads) == (UNKNOWN, 6, 2, 0)


class TestWritten:
    """A read at ONE shows only values that a client has tried to write."""

    WRITES = (
        op("write", "a", (0, 1)),
        op("cas", ["a", "b"], (2, None)),
        op("write", "c", (3, 4), fail="no_quorum"),
        op("write", "late", (20, 21)),
    )

    @pytest.mark.parametrize(
        ("shown", "wrong"),
        [
            ("a", []),
            ("b", []),
            (None, []),
            ("c", ["refused"]),
            ("z", ["never asked for"]),
            ("late", ["never asked for"]),
        ],
        ids=str,
    )
    def test_value_must_come_from_an_earlier_unrefused_write(self, shown: str | None, wrong: list[str]) -> None:
        assert finding_kinds(written.check(history(*self.WRITES, op("read", shown, (7, 8), level="one")))) == wrong

    def test_value_written_to_another_key_is_invalid(self) -> None:
        read = op("read", "a", (7, 8), key="y", level="one")
        assert finding_kinds(written.check(history(*self.WRITES, read))) == ["never asked for"]

    def test_other_levels_are_ignored(self) -> None:
        result = written.check(history(*self.WRITES, op("read", "z", (7, 8), level="quorum")))
        assert (result.verdict, result.reads) == (UNKNOWN, 0)


class TestAppends:
    ADDS = (
        op("append", "a", (0, 1)),
        op("append", "b", (2, 5)),
        op("append", "c", (3, 4)),
        op("append", "d", (6, None)),
    )

    def check(self, *reads: Operation) -> list[str]:
        return finding_kinds(appends.check(history(*self.ADDS, *reads)))

    def test_consistent_list_is_valid(self) -> None:
        reads = (op("read", ["a"], (7, 8), level="one"), op("read", ["a", "c", "b"], (9, 10)))
        result = appends.check(history(*self.ADDS, *reads))
        assert (result.verdict, result.lists, result.appends, result.reads, result.shown) == (VALID, 1, 4, 2, 3)

    @pytest.mark.parametrize(
        ("shown", "kind"),
        [
            (["a", "b"], "lost"),
            (None, "lost"),
            (["a", "b", "c", "a"], "duplicated"),
            (["a", "b", "c", "x"], "unexpected"),
            (["b", "a", "c"], "order"),
        ],
        ids=str,
    )
    def test_single_read_reveals_each_anomaly(self, shown: list[str] | None, kind: str) -> None:
        assert kind in self.check(op("read", shown, (9, 10)))

    def test_reads_with_conflicting_orders_are_invalid(self) -> None:
        reads = (op("read", ["a", "c", "b"], (9, 10)), op("read", ["a", "b", "c", "d"], (11, 12)))
        assert "order" in self.check(*reads)

    def test_shorter_read_after_longer_one_is_stale(self) -> None:
        longer = op("read", ["a", "b", "c", "d"], (9, 10))
        assert self.check(longer, op("read", ["a", "b", "c"], (11, 12))) == ["stale"]
        assert self.check(longer, op("read", ["a", "b", "c"], (11, 12), level="one")) == []

    def test_element_read_before_its_append_is_invalid(self) -> None:
        early = op("read", ["z"], (0, 1), key="y")
        assert finding_kinds(appends.check(history(early, op("append", "z", (2, 3), key="y")))) == ["too early"]

    def test_refused_append_must_not_be_visible(self) -> None:
        refused = op("append", "z", (0, 1), key="y", fail="no_quorum")
        assert finding_kinds(appends.check(history(refused, op("read", ["z"], (2, 3), key="y")))) == ["unexpected"]

    def test_duplicate_append_values_raise_an_error(self) -> None:
        with pytest.raises(ValueError, match="append the same element"):
            appends.check(history(op("append", 1, (0, 1)), op("append", 1, (2, 3)), op("read", [1], (4, 5))))

    def test_history_without_reads_is_unknown(self) -> None:
        assert appends.check(history(*self.ADDS)).verdict is UNKNOWN


class TestAgreement:
    @staticmethod
    def observation(i: int, node: str, **view: Any) -> Observation:
        return Observation(i, None, node, view)

    def test_consistent_observations_are_valid(self) -> None:
        result = agreement.check(
            [
                self.observation(0, "n1", term=1, role="leader", digest={"index": 8, "value": "aa"}),
                self.observation(1, "n2", term=1, role="follower", digest={"index": 8, "value": "aa"}),
                self.observation(2, "n2", term=2, role="leader", digest={"index": 16, "value": "bb"}),
                self.observation(3, "n1", term=1, role="leader"),
            ]
        )

        assert (result.verdict, result.observations, result.leaders, result.compared) == (VALID, 4, 2, 1)

    def test_two_leaders_in_one_term_are_invalid(self) -> None:
        result = agreement.check(
            [self.observation(0, "n1", term=1, role="leader"), self.observation(5, "n2", term=1, role="leader")]
        )
        assert (finding_kinds(result), result.witness) == (["two leaders"], (0, 5))

    def test_decreasing_term_is_invalid(self) -> None:
        result = agreement.check(
            [self.observation(0, "n1", term=2), self.observation(1, "n2", term=1), self.observation(2, "n1", term=1)]
        )
        assert (finding_kinds(result), result.witness) == (["term went back"], (0, 2))

    def test_only_a_wiped_node_may_reset_its_term(self) -> None:
        views = [
            self.observation(0, "n1", term=2),
            self.observation(1, "n2", term=2),
            self.observation(2, "n1", wiped=True),
        ]

        restarted_terms = [self.observation(3, "n1", term=0), self.observation(4, "n1", term=2)]
        assert agreement.check([*views, *restarted_terms]).verdict is VALID
        assert finding_kinds(agreement.check([*views, self.observation(3, "n2", term=0)])) == ["term went back"]

    @pytest.mark.parametrize("other", ["n1", "n2"])
    def test_two_digests_at_one_index_are_invalid(self, other: str) -> None:
        views = [
            self.observation(0, "n1", digest={"index": 8, "value": "aa"}),
            self.observation(1, other, digest={"index": 8, "value": "b"}),
        ]
        assert finding_kinds(agreement.check(views)) == ["divergence"]

    @pytest.mark.parametrize(
        "view",
        [None, {"role": None}, {"role": "follower", "term": 3}],
        ids=["no observations", "all down", "only followers"],
    )
    def test_verdict_is_unknown_without_comparable_observations(self, view: dict[str, Any] | None) -> None:
        views = [] if view is None else [self.observation(at, f"n{at}", **view) for at in range(3)]
        assert agreement.check(views).verdict is UNKNOWN


class TestVerdicts:
    def test_worst_verdict_wins(self) -> None:
        assert worst_verdict([VALID, UNKNOWN, INVALID]) is INVALID
        assert worst_verdict([VALID, UNKNOWN]) is UNKNOWN
        assert worst_verdict([VALID]) is VALID
        assert worst_verdict([]) is UNKNOWN

    def test_all_findings_are_counted_but_only_a_few_are_kept(self) -> None:
        found = Findings()
        for number in range(100):
            found.add("lost", "gone", number)
        assert (found.count_of("lost"), len(first_findings(found))) == (100, FINDINGS_MAX)
