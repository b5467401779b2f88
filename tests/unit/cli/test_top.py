"""`kv top`: figures computed from two rounds of metrics, and their display."""

import io
import itertools
import json
from unittest.mock import AsyncMock

import pytest
from rich.console import Console

from kvcli import main
from kvcli.metrics.metrics_text import Buckets, Samples, read
from kvcli.metrics.scraping import Scrape
from kvcli.top.frame import Frame, frame
from kvcli.top.picture import picture
from kvstore import errors
from kvstore.etcd.metrics import requests_of as etcd_requests
from kvstore.model.results import ClusterView, MemberView
from kvstore.redis.metrics import requests_of as redis_requests
from kvstore.telemetry.meters import EtcdMeter, RedisMeter
from kvstore.telemetry.metrics import Metrics
from tests.support.cli.golden_output import check_golden


def metrics(gets: int, puts: int, failed: int = 0, *, others: int = 0) -> Samples:
    """Metrics of a node that has served this many requests; a get takes 1 ms, a put 10 ms."""
    lines = [
        "# TYPE kv_http_requests counter",
        f'kv_http_requests_total{{method="GET",route="/v1/kv/{{key}}",status="200"}} {gets}',
        f'kv_http_requests_total{{method="PUT",route="/v1/kv/{{key}}",status="200"}} {puts}',
        f'kv_http_requests_total{{method="PUT",route="/v1/kv/{{key}}",status="503"}} {failed}',
        f'kv_http_requests_total{{method="GET",route="/metrics",status="200"}} {others}',
        "# TYPE kv_http_request_seconds histogram",
    ]
    for method, level, count, edge in (("GET", "one", gets, 0.001), ("PUT", "quorum", puts + failed, 0.01)):
        labels = f'method="{method}",route="/v1/kv/{{key}}",level="{level}"'
        lines += [
            f'kv_http_request_seconds_bucket{{{labels},le="{bound}"}} {count if float(bound) >= edge else 0}'
            for bound in ("0.0005", "0.001", "0.005", "0.01", "+Inf")
        ]
        lines.append(f"kv_http_request_seconds_count{{{labels}}} {count}")
    lines += [
        "# TYPE kv_journal_sync_seconds histogram",
        f'kv_journal_sync_seconds_bucket{{le="0.001"}} {puts}',
        f'kv_journal_sync_seconds_bucket{{le="+Inf"}} {puts}',
        "# TYPE kv_store_keys gauge\nkv_store_keys 1234",
        "# TYPE kv_watches gauge\nkv_watches 3",
        "# TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes 77000000",
    ]
    return read("\n".join(lines) + "\n")


def view(node: str, up: str = "n1 n2") -> ClusterView:
    members = [
        MemberView(
            name,
            "leader" if name == "n1" else "follower",
            voter=True,
            reachable=name in up.split(),
            http=f"http://{name}:1",
            peer="",
            match_index=9,
            applied_index=applied if name in up.split() else None,
            intents_pending=2,
            digest=None,
        )
        for name, applied in (("n1", 100), ("n2", 90), ("n3", 0))
    ]
    return ClusterView(
        cluster_id="c",
        node=node,
        leader="n1",
        term=7,
        commit_index=100,
        revision=99,
        members=members,
        alarms=[{"code": "clock_drift", "node": "n2", "detail": "off"}],
    )


def scrape(node: str, at: float, samples: Samples | Exception) -> Scrape:
    return Scrape(f"http://{node}:1", node, view(node), samples, at)


@pytest.fixture
def second_frame() -> Frame:
    before = [
        scrape("n1", at=10.0, samples=metrics(gets=100, puts=50)),
        scrape("n2", at=10.0, samples=metrics(gets=0, puts=0)),
    ]
    now = [
        scrape("n1", at=12.0, samples=metrics(gets=300, puts=150, failed=4, others=50)),
        scrape("n2", at=12.0, samples=metrics(gets=20, puts=0)),
    ]
    refused = errors.CannotConnect("refused")
    return frame([*now, Scrape("http://n3:1", None, refused, refused)], before)


def test_rates_are_computed_between_rounds(second_frame: Frame) -> None:
    assert second_frame.seconds == 2.0
    by_kind = {(load.kind, load.level): load for load in second_frame.loads}
    assert by_kind["read", "one"].hz == 110.0
    assert by_kind["write", "quorum"].hz == 52.0
    assert second_frame.statuses == {"200": 160.0, "503": 2.0}
    assert [node.requests_hz for node in second_frame.nodes] == [152.0, 10.0, None]
    assert [node.errors_hz for node in second_frame.nodes] == [2.0, 0.0, None]


def test_monitoring_requests_do_not_count_as_load(second_frame: Frame) -> None:
    assert sum(load.hz for load in second_frame.loads) == pytest.approx(162.0)


def test_latencies_cover_only_requests_between_rounds(second_frame: Frame) -> None:
    by_kind = {load.kind: load for load in second_frame.loads}
    p50 = by_kind["read"].p50_s
    p99 = by_kind["read"].p99_s
    assert p50 is not None
    assert p99 is not None
    assert 0.0005 < p50 < p99 <= 0.001
    assert by_kind["write"].p99_s == pytest.approx(0.01, rel=0.01)
    assert second_frame.nodes[0].sync_p99_s == pytest.approx(0.00099)


def test_outcomes_are_shown_when_nodes_report_them() -> None:
    def outcome_metrics(ok: int, refused: int) -> Samples:
        lines = ["# TYPE kv_request_seconds histogram"]
        for outcome, count in (("ok", ok), ("not_applied", refused)):
            labels = f'kind="write",level="all",outcome="{outcome}"'
            lines += [f'kv_request_seconds_bucket{{{labels},le="{bound}"}} {count}' for bound in ("0.01", "+Inf")]
            lines.append(f"kv_request_seconds_count{{{labels}}} {count}")
        lines += ["# TYPE kv_http_request_seconds histogram"]
        labels = 'method="PUT",route="/v1/kv/{key}",level="all"'
        lines += [f'kv_http_request_seconds_bucket{{{labels},le="+Inf"}} {ok + refused}']
        lines += [f"kv_http_request_seconds_count{{{labels}}} {ok + refused}"]
        return read("\n".join(lines) + "\n")

    shown = frame(
        [scrape("n1", at=12.0, samples=outcome_metrics(30, 4))], [scrape("n1", at=10.0, samples=outcome_metrics(10, 0))]
    )
    assert [(load.kind, load.level, load.outcome, load.hz) for load in shown.loads] == [
        ("write", "all", "ok", 10.0),
        ("write", "all", "not_applied", 2.0),
    ]


def test_redis_and_etcd_requests_count() -> None:
    counted = Metrics()
    redis = RedisMeter(counted)
    etcd = EtcdMeter(counted)
    counted.requests.add_protocol("redis", lambda: redis_requests(redis))
    counted.requests.add_protocol("etcd", lambda: etcd_requests(etcd))
    before = read(counted.exposition("")[0].decode())

    for command_and_outcome, count in {
        ("SET", "ok"): 100,
        ("EXEC", "NOLEADER"): 8,
        ("GET", "WRONGTYPE"): 4,
        ("PING", "ok"): 2,
    }.items():
        redis.done(command_and_outcome, count)
    redis.done(("LPUSH", "OVERLOADED"), 6)
    redis.done(("EVAL", "MYERROR"), 10)
    redis.waited("write", "quorum", 0.004)
    etcd.done("Range", "OK", 0.02)
    etcd.done("Put", "UNAVAILABLE", 5.0)
    counted.http_meter("GET", "/readyz").done(503, "", 0.001)
    now = read(counted.exposition("")[0].decode())
    assert now.total("kv_requests_total", protocol="http") == 0

    shown = frame([scrape("n1", at=11.0, samples=now)], [scrape("n1", at=10.0, samples=before)])
    assert {(load.protocol, load.kind, load.outcome): load.hz for load in shown.loads} == {
        ("redis", "write", "ok"): 100,
        ("redis", "write", "rejected"): 10,
        ("redis", "write", "failed"): 8,
        ("redis", "write", "refused"): 6,
        ("redis", "read", "rejected"): 4,
        ("redis", "other", "ok"): 2,
        ("etcd", "read", "ok"): 1,
        ("etcd", "write", "failed"): 1,
    }
    assert 0.0025 < shown.loads[0].p50_s <= 0.005
    assert (shown.nodes[0].requests_hz, shown.nodes[0].errors_hz) == (132, 9)


def test_lag_and_down_nodes_are_shown(second_frame: Frame) -> None:
    assert [(node.name, node.reachable, node.lag) for node in second_frame.nodes] == [
        ("n1", True, 0),
        ("n2", True, 10),
        ("n3", False, None),
    ]
    assert second_frame.silent == ["http://n3:1"]


def test_first_screen_shows_no_rates() -> None:
    shown = frame([scrape("n1", at=12.0, samples=metrics(gets=300, puts=150))], [])
    assert (shown.seconds, list(shown.loads), shown.nodes[0].requests_hz) == (0.0, [], None)


def test_restarted_node_counts_from_zero() -> None:
    shown = frame(
        [scrape("n1", at=12.0, samples=metrics(gets=10, puts=0))],
        [scrape("n1", at=10.0, samples=metrics(gets=1_000, puts=50))],
    )
    assert shown.nodes[0].requests_hz == 5.0
    assert all(load.hz >= 0 for load in shown.loads)


def test_display_fits_eighty_columns_and_has_no_colour_without_a_terminal(second_frame: Frame) -> None:
    out = io.StringIO()
    Console(file=out, width=80, no_color=True, highlight=False).print(picture(second_frame))
    text = "".join(f"{line.rstrip()}\n" for line in out.getvalue().splitlines())
    assert "\x1b" not in text
    check_golden("top", text)


@pytest.mark.parametrize("width", [40, 50, 60, 70])
def test_a_narrow_terminal_gets_fewer_columns_and_whole_numbers(second_frame: Frame, width: int) -> None:
    out = io.StringIO()
    Console(file=out, width=width, no_color=True, highlight=False).print(picture(second_frame, width))
    assert "…" not in out.getvalue()
    assert {"NODE", "follower", "REQ/S", "152", "P99", "110"} <= set(out.getvalue().split())


class TestBuckets:
    def test_quantiles_are_computed_from_buckets(self) -> None:
        buckets = Buckets(((1.0, 50.0), (2.0, 90.0), (float("inf"), 100.0)))
        assert buckets.quantile(0.25) == 0.5
        assert buckets.quantile(0.7) == 1.5
        assert buckets.quantile(0.99) == 2.0  # the highest finite bucket edge
        assert Buckets(()).quantile(0.5) is None
        assert Buckets(((1.0, 0.0),)).quantile(0.5) is None

    def test_histograms_are_merged(self) -> None:
        both = Buckets(((1.0, 1.0), (2.0, 3.0))).plus(Buckets(((1.0, 4.0), (2.0, 4.0))))
        assert both.counts == ((1.0, 5.0), (2.0, 7.0))

    def test_too_many_samples_are_refused(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("kvcli.limits.METRICS_SAMPLES_MAX", 2)
        with pytest.raises(ValueError, match="more than 2 samples"):
            read('# TYPE a gauge\na{x="1"} 1\na{x="2"} 1\na{x="3"} 1\n')


def test_idle_nodes_behind_a_load_balancer_show_no_load(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    balancer = AsyncMock()
    balancer.cluster.return_value = view("n1", up="")
    balancer.metrics.side_effect = itertools.cycle(
        f'kv_node_info{{node="{node}"}} 1\nkv_http_requests_total{{route="/v1/kv",status="200"}} {requests}\n'
        for node, requests in (("n1", 10), ("n2", 5_000))
    )
    monkeypatch.setattr("kvcli.connection.settings.Settings.client", lambda *_, **__: balancer)
    monkeypatch.setattr("asyncio.sleep", AsyncMock())

    assert main.run(["top", "--endpoints", "http://balancer:1", "--count", "3", "-o", "json"]) == 0
    frames = map(json.loads, capfd.readouterr().out.splitlines())
    rates = [[node["requests_hz"] for node in shown["nodes"]] for shown in frames]
    assert rates == [[None, None, None], [0, None, None], [None, 0, None]]


def test_top_fails_with_the_cause_if_no_node_responds(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    node = AsyncMock()
    node.cluster.side_effect = errors.Unavailable("it is starting", read=True)
    monkeypatch.setattr("kvcli.connection.settings.Settings.client", lambda *_, **__: node)

    assert main.run(["top", "--endpoints", "http://node:1", "--count", "1", "-o", "json"]) != 0
    assert "it is starting" in capfd.readouterr().err
