"""`kv bench` without a server: seeded workloads, statistics and reports."""

import asyncio
import json
from array import array
from collections import Counter

import pytest

from kvcli import limits
from kvcli.bench import document
from kvcli.bench.live import Live
from kvcli.bench.load import Run
from kvcli.bench.plan import Plan
from kvcli.bench.protocols import PROTOCOLS, open_callers
from kvcli.bench.tally import Tally, percentiles_ms
from kvcli.exit_codes import Exit
from kvcli.main import run as kv
from kvcli.output import Mode, write_rows
from kvstore.errors import CannotConnect, ConnectionLost, DeadlineExceeded, NoQuorum
from tests.support.cli.golden_output import check_golden
from tests.support.commands import ROOT
from tests.support.virtual_time import on_virtual_time

ENDPOINT = ("http://127.0.0.1:8480",)


class TestPlan:
    def test_seed_determines_values_keys_and_operations_of_each_client(self) -> None:
        def draw(seed: int, client: int) -> tuple[object, ...]:
            plan = Plan("mixed", ENDPOINT, reads_percent=50, seed=seed)
            number = plan.key_numbers(client)
            operation = plan.operations(client)
            return plan.value(), [number() for _ in range(50)], [operation() for _ in range(50)]

        assert draw(seed=1, client=0) == draw(seed=1, client=0)
        assert draw(seed=1, client=0)[1:] != draw(seed=1, client=1)[1:]
        assert all(one != other for one, other in zip(draw(seed=1, client=0), draw(seed=2, client=0), strict=True))

    def test_two_runs_never_share_a_key(self) -> None:
        one = Plan("put", ENDPOINT, keys=5)
        other = Plan("put", ENDPOINT, keys=5)
        assert len({*one.key_names(), *other.key_names()}) == 10
        assert all(key.startswith(one.stem.encode()) for key in one.key_names())

    @pytest.mark.parametrize("share", [0, 30, 100])
    def test_share_of_gets_matches_the_configuration(self, share: int) -> None:
        operation = Plan("batch", ENDPOINT, reads_percent=share).operations(0)
        gets = Counter(operation() for _ in range(10_000))["get"]
        assert gets == pytest.approx(share * 100, abs=0 if share in (0, 100) else 250)

    def test_key_numbers_cover_all_keys_and_no_other(self) -> None:
        number = Plan("put", ENDPOINT, keys=7).key_numbers(3)
        assert {number() for _ in range(500)} == set(range(7))

    def test_retained_samples_are_bounded(self) -> None:
        assert Plan("put", ENDPOINT).calls_max == limits.BENCH_CALLS_MAX
        assert Plan("put", ENDPOINT, count=3).calls_max == 3
        assert Plan("watch", ENDPOINT, watches=100).calls_max * 100 <= limits.BENCH_CALLS_MAX


class TestTally:
    def test_percentiles_are_values_that_were_measured(self) -> None:
        percentiles = percentiles_ms(array("d", [number / 1_000 for number in range(999, 0, -1)]))
        assert percentiles == {"p50": 500.0, "p90": 900.0, "p99": 990.0, "p999": 999.0, "worst": 999.0}
        assert percentiles_ms(array("d", [0.002])) == dict.fromkeys(percentiles, 2.0)
        assert percentiles_ms(array("d")) == dict.fromkeys(percentiles)

    def test_rate_is_reported_for_completed_intervals(self) -> None:
        tally = Tally(["put"])
        for ended in (0.05, 0.06, 0.15, 0.25, 0.32):
            tally.record_success("put", started_at=0.0, ended=ended)
        tally.seconds = 0.35
        assert tally.rate() == (0.1, [20.0, 10.0, 10.0])

    def test_idle_intervals_appear_in_the_rate(self) -> None:
        tally = Tally(["put"])
        tally.record_success("put", started_at=0.0, ended=0.05)
        tally.seconds = 0.5
        assert tally.rate() == (0.1, [10.0, 0.0, 0.0, 0.0, 0.0])

    def test_long_run_is_summarized_in_few_points_that_add_up(self) -> None:
        tally = Tally(["put"])
        for number in range(6_000):
            tally.record_success("put", started_at=0.0, ended=number / 10 + 0.05, operations=2)
        tally.seconds = limits.BENCH_S_MAX

        interval_s, rates = tally.rate()
        assert (interval_s, len(rates)) == (10.0, 60)
        assert sum(rate * interval_s for rate in rates) == tally.total == 12_000

    def test_errors_are_counted_by_code_and_outcome(self) -> None:
        tally = Tally(["put"])
        for error in (
            NoQuorum("x"),
            NoQuorum("x"),
            NoQuorum("x", read=True),
            DeadlineExceeded("x"),
            DeadlineExceeded("x", outcome="committed"),
            CannotConnect("x"),
            ConnectionLost("x"),
        ):
            tally.failed(error)

        assert tally.errors == {
            ("no_quorum", "not_applied"): 2,
            ("no_quorum", None): 1,
            ("timeout", "unknown"): 1,
            ("timeout", "committed"): 1,
            ("cannot_connect", "not_applied"): 1,
            ("connection_lost", "unknown"): 1,
        }

    def test_rate_and_total_count_only_the_workloads_main_operations(self) -> None:
        tally = Tally(["event", "put"], headline=["event"])
        tally.record_success("put", started_at=0.0, ended=0.01)
        for _ in range(3):
            tally.record_success("event", started_at=0.0, ended=0.02)
        tally.seconds = 0.1

        assert (tally.total, tally.rate(), list(tally.headline_s())) == (3, (0.1, [30.0]), [0.02] * 3)


def sample_run(cpu_s: float = 1.0) -> Run:
    """A mixed run of two seconds."""
    run = Run(Plan("mixed", ENDPOINT, reads_percent=40, seed=7, seconds=2, stem="bench/00000000/"))
    run.nodes = 3
    run.leader = "n2"
    for number in range(1, 201):
        run.tally.record_success("get" if number % 5 < 2 else "put", started_at=0.0, ended=number / 100)
    for error in (NoQuorum("x"), NoQuorum("x"), DeadlineExceeded("x", read=True)):
        run.tally.failed(error)
    run.tally.seconds = 2.0
    run.tally.cpu_s = cpu_s
    return run


class TestOutput:
    def test_json_report_matches_the_golden_file(self) -> None:
        check_golden("bench_json", json.dumps(document.document(sample_run()), indent=1) + "\n")

    def test_manual_names_every_field_of_the_json_report(self) -> None:
        page = (ROOT / "docs/reference/reports.md").read_text(encoding="utf-8")
        assert [name for name in document.document(sample_run()) if f"`{name}`" not in page] == []

    def test_text_report_matches_the_golden_file(self, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
        write_rows(["what", "value"], document.rows(document.document(sample_run())), Mode.SIMPLE)
        check_golden("bench", capfdbinary.readouterr().out.decode())

    def test_a_run_without_success_has_nulls_and_shows_its_errors(self) -> None:
        run = Run(Plan("put", ENDPOINT))
        run.tally.failed(NoQuorum("x"))
        run.tally.seconds = 0.0

        report = document.document(run)
        assert (report["operations"], report["operations_per_second"]) == (0, 0.0)
        assert set(report["latency_ms"].values()) == {None}
        assert ["errors: no_quorum", "1, outcome not_applied"] in document.rows(report)

    @pytest.mark.parametrize(("cpu_s", "limit"), [(1.79, False), (1.81, True)])
    def test_report_warns_when_the_generator_was_the_bottleneck(self, cpu_s: float, limit: bool) -> None:
        report = document.document(sample_run(cpu_s))
        assert report["client"]["bottleneck"] is limit
        assert (document.bottleneck(report) is not None) is limit
        assert document.rows(report)[-1][1].endswith("(the bottleneck)") is limit

    @on_virtual_time
    async def test_progress_is_not_shown_without_a_terminal(self, capsys: pytest.CaptureFixture[str]) -> None:
        await asyncio.wait_for(Live(Plan("put", ENDPOINT))(Tally(["put"])), 6)
        assert capsys.readouterr().err == ""

    def test_progress_covers_only_the_time_since_the_last_update(self, monkeypatch: pytest.MonkeyPatch) -> None:
        now = 100.0
        monkeypatch.setattr("kvcli.bench.live.time.monotonic", lambda: now)
        live = Live(Plan("put", ENDPOINT))
        tally = Tally(["put"])

        for _ in range(50):
            tally.record_success("put", started_at=0.0, ended=0.002)
        now = 101.0
        assert live.progress_line(tally) == "50/s, p50 2.00 ms, p99 2.00 ms"

        for _ in range(10):
            tally.record_success("put", started_at=0.0, ended=0.004)
        tally.failed(NoQuorum("x"))
        now = 103.0
        assert live.progress_line(tally) == "5/s, p50 4.00 ms, p99 4.00 ms, 1 errors"

        now = 104.0
        assert live.progress_line(tally) == "0/s, 1 errors"

    def test_progress_takes_the_new_latencies_of_every_operation(self) -> None:
        live = Live(Plan("put", ENDPOINT))
        tally = Tally(["get", "put"])
        tally.record_success("put", started_at=0.0, ended=0.009)
        live.progress_line(tally)

        tally.record_success("get", started_at=0.0, ended=0.001)
        tally.record_success("put", started_at=0.0, ended=0.004)
        assert live.progress_line(tally).endswith("p50 1.00 ms, p99 4.00 ms")


class TestCommand:
    @pytest.mark.parametrize(
        ("arguments", "message"),
        [
            pytest.param(["put", "--clients", "300"], "at most 256 with --protocol http", id="clients over http"),
            pytest.param(
                ["put", "--clients", "1025", "--protocol", "batch"],
                "not a whole number from 1 to 1,024",
                id="clients in batches",
            ),
            pytest.param(["put", "--seconds", "601"], "not a number above 0 and of at most 600", id="seconds"),
            pytest.param(["put", "--count", "10000001"], "not a whole number from 1 to 10,000,000", id="count"),
            pytest.param(["watch", "--size", "15"], "at least 16", id="watch size"),
            pytest.param(["watch", "--level", "one"], "not one of 'quorum', 'all'", id="watch level"),
            pytest.param(["put", "--protocol", "window"], "not one of", id="unknown protocol"),
            pytest.param(
                ["put", "--protocol", "redis", "--redis-endpoints", "127.0.0.1"],
                "'127.0.0.1' is not HOST:PORT",
                id="no port",
            ),
            pytest.param(
                ["put", "--protocol", "redis", "--redis-endpoints", ","],
                "at least one HOST:PORT",
                id="no redis endpoint",
            ),
            pytest.param(
                ["batch", "--protocol", "redis", "--batch", "10000", "--size", "1048576"],
                "in a pipeline",
                id="pipeline size",
            ),
            pytest.param(["batch", "--protocol", "http"], "not one of", id="batch over http"),
        ],
    )
    def test_unbounded_load_is_a_usage_error(
        self, arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert kv(["bench", *arguments]) == Exit.USAGE
        assert message in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(("protocol", "callers"), [("http", 2), ("batch", 2), ("redis", 5), ("etcd", 5)])
def test_each_protocol_opens_one_caller_per_endpoint_or_per_client(protocol: str, callers: int) -> None:
    assert {"http", "batch", "redis", "etcd"} == set(PROTOCOLS)
    plan = Plan(
        "put",
        ("http://127.0.0.1:1", "http://127.0.0.1:2"),
        protocol=protocol,
        clients=5,
        redis_endpoints=("127.0.0.1:1", "127.0.0.1:2"),
        etcd_endpoints=("127.0.0.1:1", "127.0.0.1:2"),
    )

    async def count_callers() -> int:
        async with open_callers(plan) as found:
            return len(found)

    assert asyncio.run(count_callers()) == callers
