"""Laws of availability for every node count and probability, and the guarantees of confidence intervals."""

import math
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from kvstore.availability import (
    Client,
    binomial_p_value,
    clopper_pearson,
    documented_failure,
    documented_percentile,
    documented_survival,
    familywise_confidence,
    level_availability,
    level_unavailability,
    majority,
    nearest_rank_percentile,
    outages,
    overstatement,
    post_stratified,
    raft_failure,
    raft_survival,
    steady_state_availability,
    wilson,
)
from kvstore.availability.nodes import YEAR_S, failovers_per_second
from kvstore.availability.zones import layout_row
from tests.support.harness.exact_odds import failure_count_distribution, is_served, probability_of, zone_states
from tests.support.long_cases import long_except

NODES = st.integers(1, 101)
PROBABILITIES = st.floats(0, 1) | st.sampled_from([0.0, 1e-9, 0.01, 0.5, 1.0])
LEVELS = st.sampled_from(["one", "quorum", "all"])
CLIENTS = st.sampled_from(list(Client))
CONFIDENCES = st.sampled_from([0.5, 0.9, 0.95, 0.99, 0.9999])
SAMPLES = st.lists(st.floats(allow_nan=False, allow_infinity=False, width=32), min_size=1, max_size=40)
PERCENTILES = st.decimals(0, 100, places=3).map(float)

ROUNDING = 1e-12


class TestZones:
    LAYOUTS = st.lists(st.integers(1, 4), min_size=1, max_size=4).filter(lambda zones: sum(zones) <= 6)
    FRACTIONS = st.fractions(0, 1, max_denominator=1_000) | st.just(Fraction(1, 10**9))

    @given(LAYOUTS, FRACTIONS, FRACTIONS)
    def test_formulas_equal_the_sum_over_all_states_of_nodes_and_zones(self, zones, p, zone_p):
        row = layout_row(zones, float(p), float(zone_p))
        states = zone_states(zones, p, zone_p)
        rules = {level: is_served(level, pinned=False) for level in ("one", "quorum", "all")}
        rules |= {"raft": rules["quorum"], "documented": lambda up: 2 * up.count(False) <= len(up)}

        for name, served in rules.items():
            exact = sum(probability for up, probability in states if served(up))
            assert row[name] == pytest.approx(float(exact), rel=1e-11, abs=0)
            assert row["downtime_s_per_year"][name] == pytest.approx(float(1 - exact) * YEAR_S, rel=1e-11, abs=0)
        assert row["survives_zone_failure"] == all(sum(zones) - size > size for size in zones)

    @pytest.mark.parametrize(
        "arguments",
        [([], 0, 0), ([2, 0], 0, 0), ([1], 2, 0), ([1], 0, 2), ([999, 1], 0, 0)],
        ids=["no zones", "empty zone", "p above one", "zone_p above one", "too many nodes"],
    )
    def test_impossible_arguments_are_refused(self, arguments):
        with pytest.raises(ValueError, match="must"):
            layout_row(*arguments)


@pytest.mark.parametrize("n", range(1, 8))
def test_failovers_are_the_failures_of_a_leader_that_leave_a_majority(n):
    replaceable = probability_of(lambda up: 2 * (sum(up) - 1) > n, n, Fraction(1, 4))
    assert failovers_per_second(n, mttf_s=30, mttr_s=10) == pytest.approx(float(replaceable / 30))


class TestSurvival:
    @given(NODES, PROBABILITIES)
    def test_survival_and_failure_probabilities_sum_to_one(self, n: int, p: float) -> None:
        assert documented_survival(n, p) + documented_failure(n, p) == pytest.approx(1, abs=ROUNDING)
        assert raft_survival(n, p) + raft_failure(n, p) == pytest.approx(1, abs=ROUNDING)

    @given(LEVELS, NODES, PROBABILITIES, CLIENTS)
    def test_level_availability_and_its_complement_sum_to_one(
        self, level: str, n: int, p: float, client: Client
    ) -> None:
        served = level_availability(level, n, p, client)
        lost = level_unavailability(level, n, p, client)
        assert served + lost == pytest.approx(1, abs=ROUNDING)
        assert 0 <= served <= 1 + ROUNDING
        assert 0 <= lost <= 1 + ROUNDING

    @given(LEVELS, NODES, PROBABILITIES, PROBABILITIES, CLIENTS)
    def test_less_reliable_nodes_never_raise_availability(
        self, level: str, n: int, p: float, q: float, client: Client
    ) -> None:
        low, high = sorted((p, q))
        with_reliable_nodes = level_unavailability(level, n, low, client)
        with_unreliable_nodes = level_unavailability(level, n, high, client)
        assert with_reliable_nodes <= with_unreliable_nodes * (1 + ROUNDING)
        assert documented_failure(n, low) <= documented_failure(n, high) * (1 + ROUNDING)

    @given(NODES, PROBABILITIES)
    def test_stricter_levels_are_less_available(self, n: int, p: float) -> None:
        for client in Client:
            one, quorum, all_ = (level_unavailability(level, n, p, client) for level in ("one", "quorum", "all"))
            assert one * (1 - ROUNDING) <= quorum * (1 + ROUNDING)
            assert quorum * (1 - ROUNDING) <= all_ * (1 + ROUNDING)

    @given(LEVELS, NODES, PROBABILITIES)
    def test_pinned_client_never_has_higher_availability(self, level: str, n: int, p: float) -> None:
        pinned, every = (level_unavailability(level, n, p, client) for client in (Client.PINNED, Client.EVERY))
        assert pinned >= every * (1 - ROUNDING)

    @given(st.integers(0, 50), PROBABILITIES)
    def test_both_formulas_agree_for_odd_n(self, half: int, p: float) -> None:
        assert documented_survival(2 * half + 1, p) == raft_survival(2 * half + 1, p)
        assert overstatement(2 * half + 1, p) == 0

    @given(st.integers(1, 50), PROBABILITIES)
    def test_for_even_n_formulas_differ_by_the_probability_that_half_fail(self, half: int, p: float) -> None:
        exact = Fraction(p) * (1 - Fraction(p))
        gap = float(math.comb(2 * half, half) * exact**half)
        assert overstatement(2 * half, p) == pytest.approx(gap, rel=ROUNDING, abs=5e-324)
        assert raft_failure(2 * half, p) - documented_failure(2 * half, p) == pytest.approx(gap, abs=1e-14)
        assert documented_survival(2 * half, p) - raft_survival(2 * half, p) == pytest.approx(gap, abs=1e-14)

    @given(st.integers(1, 50), PROBABILITIES)
    def test_next_smaller_odd_cluster_lies_between_both_formulas(self, half: int, p: float) -> None:
        """Under Raft, 2k nodes are no more available than 2k - 1. By the documented formula, they are no less."""
        below = raft_failure(2 * half - 1, p)
        assert documented_failure(2 * half, p) * (1 - ROUNDING) <= below <= raft_failure(2 * half, p) * (1 + ROUNDING)

    @given(LEVELS, st.integers(1, 40), CLIENTS, st.floats(1, 1e6), st.floats(1, 1e6))
    def test_outages_add_up_to_the_unavailability(
        self, level: str, n: int, client: Client, mttf_s: float, mttr_s: float
    ) -> None:
        p = 1 - steady_state_availability(mttf_s, mttr_s)
        assume(level_unavailability(level, n, p, client) > 1e-250)
        assume(level_availability(level, n, p, client) > 1e-250)

        found = outages(level, n, mttf_s, mttr_s, client)
        assert found.per_second * found.mean_s == pytest.approx(found.unavailability, rel=1e-9)
        between_s = (1 - found.unavailability) / found.per_second
        assert between_s + found.mean_s == pytest.approx(1 / found.per_second, rel=1e-9)


class TestPercentiles:
    @given(SAMPLES, PERCENTILES)
    def test_documented_percentile_matches_its_definition(self, sample: list[float], q: float) -> None:
        exact = Fraction(str(q)) * (len(sample) - 1) / 100
        whole = exact.numerator // exact.denominator
        index = whole if exact - whole < Fraction(1, 2) else whole + 1
        assert documented_percentile(sample, q) == sorted(sample)[index]

    @given(SAMPLES, PERCENTILES)
    def test_nearest_rank_matches_its_definition(self, sample: list[float], q: float) -> None:
        wanted = Fraction(str(q)) * len(sample)
        enough = [x for x in sample if 100 * sum(y <= x for y in sample) >= wanted]
        assert nearest_rank_percentile(sample, q) == min(enough)

    @given(SAMPLES, PERCENTILES, PERCENTILES)
    def test_quantiles_rise_with_q_and_stay_within_the_sample(self, sample: list[float], q: float, r: float) -> None:
        for rule in (documented_percentile, nearest_rank_percentile):
            assert rule(sample, min(q, r)) <= rule(sample, max(q, r))
            assert (rule(sample, 0), rule(sample, 100)) == (min(sample), max(sample))


class TestIntervals:
    @given(st.integers(0, 400), st.integers(0, 400), CONFIDENCES)
    def test_intervals_contain_the_proportion_and_are_symmetric(
        self, successes: int, others: int, confidence: float
    ) -> None:
        trials = successes + others
        for interval in (clopper_pearson, wilson):
            low, high = interval(successes, trials, confidence)
            assert 0 <= low <= (successes / trials if trials else 0.5) <= high <= 1
            mirrored = interval(others, trials, confidence)
            assert (1 - mirrored.high, 1 - mirrored.low) == pytest.approx((low, high), abs=1e-12)

    @given(st.integers(0, 200), st.integers(1, 200))
    def test_higher_confidence_widens_the_interval(self, successes: int, others: int) -> None:
        for interval in (clopper_pearson, wilson):
            narrow, wide = (interval(successes, successes + others, c) for c in (0.9, 0.99))
            assert wide.low <= narrow.low
            assert narrow.high <= wide.high

    @pytest.mark.parametrize("trials", long_except([1, 2, 5, 12, 25], [1, 2, 5]))
    @pytest.mark.parametrize("confidence", [0.8, 0.95, familywise_confidence(0.95, 20)])
    def test_clopper_pearson_has_nominal_coverage_for_every_p(self, trials: int, confidence: float) -> None:
        """Sum the probabilities of the outcomes whose interval contains p, for p on a grid and at each bound."""
        intervals = [clopper_pearson(x, trials, confidence) for x in range(trials + 1)]
        bounds = [bound for interval in intervals for bound in interval]
        truths = [*np.linspace(0, 1, 101), *bounds, *(np.nextafter(b, 0) for b in bounds)]

        for p in truths:
            chances = failure_count_distribution(trials, Fraction(float(p)))
            covered = sum(chance for chance, (low, high) in zip(chances, intervals, strict=True) if low <= p <= high)
            assert float(covered) >= confidence - 1e-9, p

    def test_wilson_interval_has_nominal_coverage_only_on_average(self) -> None:
        intervals = [wilson(x, 20) for x in range(21)]
        covered = []
        for p in np.linspace(0.0025, 0.9975, 200):
            chances = failure_count_distribution(20, Fraction(float(p)))
            covered.append(float(sum(c for c, (low, high) in zip(chances, intervals, strict=True) if low <= p <= high)))

        assert sum(covered) / len(covered) == pytest.approx(0.95, abs=0.01)
        assert min(covered) < 0.9

    @given(st.integers(0, 300), st.integers(0, 300), st.floats(0.001, 0.999), CONFIDENCES)
    def test_p_value_agrees_with_the_exact_interval(
        self, successes: int, others: int, p: float, confidence: float
    ) -> None:
        assume(successes + others)
        low, high = clopper_pearson(successes, successes + others, confidence)
        value = binomial_p_value(successes, successes + others, p)
        assume(abs(value - (1 - confidence)) > 1e-9)
        assert (value < 1 - confidence) == (not low <= p <= high)

    @given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30), st.floats(0.01, 1)), min_size=1, max_size=6))
    def test_stratified_estimate_lies_within_its_interval(self, cells: list[tuple[int, int, float]]) -> None:
        assume(any(successes + failures for successes, failures, _ in cells))
        weights = np.array([weight for _, _, weight in cells])
        weights /= weights.sum()

        found = post_stratified(
            list(weights),
            [successes for successes, _, _ in cells],
            [successes + failures for successes, failures, _ in cells],
        )
        assert found.interval.low <= found.estimate <= found.interval.high
        assert found.interval.high - found.interval.low >= found.unreached - 1e-12


class TestMajority:
    @given(NODES)
    def test_majorities_intersect_and_smaller_sets_need_not(self, n: int) -> None:
        assert 2 * majority(n) > n >= 2 * (majority(n) - 1)
