"""Metrics have their own registry. Logs are one JSON object per line, unless they go to a terminal."""

import io
import json
import logging
import re
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import structlog

from kvstore.http.routes import ROUTES
from kvstore.limits import METRICS_RECENT_SAMPLES_MAX, TRACE_EVENTS_MAX
from kvstore.telemetry.logging import set_up
from kvstore.telemetry.meters import RedisMeter
from kvstore.telemetry.metric_table import GROUPS, ROWS
from kvstore.telemetry.metrics import CHARTED, Metrics, service_of
from kvstore.telemetry.page import page as metrics_page
from kvstore.telemetry.protocol_trace import ProtocolTrace
from kvstore.telemetry.slow_requests import SlowRequests
from tests.support.commands import ROOT

UI_DIRECTORY = ROOT / "kvstore/ui"


@pytest.fixture
def restored_logging() -> Iterator[None]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    structlog.reset_defaults()


def test_two_servers_in_one_process_have_separate_metrics() -> None:
    first = Metrics()
    second = Metrics()
    first.http_meter("GET", "/livez").done(200, "", 0.001)
    line = 'kv_http_requests_total{method="GET",route="/livez",status="200"} 1.0'
    assert line in first.exposition("")[0].decode()
    assert "/livez" not in second.exposition("")[0].decode()


def test_recent_history_of_charted_metrics_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = Metrics()
    meter = metrics.http_meter("GET", "/v1/kv/{key}", "read")

    for at in range(METRICS_RECENT_SAMPLES_MAX + 3):
        meter.done(200, "quorum", 0.001)
        monkeypatch.setattr("kvstore.telemetry.metrics.time.time", lambda at=at: 1000.0 + at)
        metrics.record()

    oldest = metrics.recent[0]
    newest = metrics.recent[-1]
    assert (len(metrics.recent), oldest.time, newest.time) == (90, 1003.0, 1092.0)
    assert 'kv_request_seconds_count{kind="read",level="quorum",outcome="ok"} 4.0' in oldest.text.splitlines()
    assert "livez" not in newest.text
    assert "#" not in newest.text
    assert '_bucket{kind="read",le="0.0005"' not in newest.text


def test_every_metric_that_the_page_draws_is_kept() -> None:
    charted = set(
        re.findall(r'"(kv_\w+|process_\w+)"', (UI_DIRECTORY / "views/activity.js").read_text(encoding="utf-8"))
    )
    assert {name.removesuffix("_total").removesuffix("_count") for name in charted} == CHARTED


def test_gauge_callbacks_are_read_at_each_scrape() -> None:
    metrics = Metrics()
    term = 3.0
    metrics.watch("kv_raft_term", lambda: term)
    metrics.watch("kv_raft_member_lag_entries", lambda: {"n1": 7, "n2": 5})
    metrics.watch("kv_raft_elections_total", lambda: 2)
    metrics.watch("kv_tls_refused_total", lambda: {("http", "no_cert"): 3})
    assert "kv_raft_term 3.0" in metrics.exposition("")[0].decode()

    term = 4.0
    text = metrics.exposition("")[0].decode()
    assert "kv_raft_term 4.0" in text
    assert 'kv_raft_member_lag_entries{member="n2"} 5.0' in text
    assert "# TYPE kv_raft_elections_total counter\nkv_raft_elections_total 2.0" in text
    assert 'kv_tls_refused_total{door="http",reason="no_cert"} 3.0' in text

    with pytest.raises(ValueError, match="kv_raft_term"):
        metrics.watch("kv_raft_term", lambda: 0)
    with pytest.raises(KeyError, match="kv_raft_terms"):
        metrics.watch("kv_raft_terms", lambda: 0)


def test_redis_commands_are_counted_by_outcome() -> None:
    metrics = Metrics()
    meter = RedisMeter(metrics)
    meter.done(("SET", "ok"), 3)
    meter.done(("SET", "NOQUORUM"))
    meter.waited("write", "quorum", 0.002)

    text = metrics.exposition("")[0].decode()
    assert 'kv_redis_commands_total{command="SET",outcome="ok"} 3.0' in text
    assert 'kv_redis_commands_total{command="SET",outcome="NOQUORUM"} 1.0' in text
    assert 'kv_redis_wait_seconds_bucket{kind="write",le="0.0025",level="quorum"} 1.0' in text
    assert meter.total == 4


def test_failing_gauge_does_not_hide_other_metrics() -> None:
    metrics = Metrics()

    def broken() -> float:
        raise RuntimeError("gone")

    metrics.watch("kv_raft_voters", broken)
    metrics.watch("kv_raft_term", lambda: 1)

    text = metrics.exposition("")[0].decode()
    assert "kv_raft_term 1.0" in text
    assert "kv_raft_voters" not in text


def test_requests_are_counted_by_route_level_outcome_and_api_part() -> None:
    metrics = Metrics()
    put = metrics.http_meter("PUT", "/v1/kv/{key}", "write")
    get = metrics.http_meter("GET", "/v1/kv/{key}", "read")

    for status, outcome, seconds in ((200, "", 0.002), (504, "unknown", 5.0), (504, "committed", 1.5)):
        put.done(status, "all", seconds, outcome)
    put.done(202, "one", 0.0004)
    get.done(404, "quorum", 0.002)
    get.done(503, "quorum", 0.3)
    metrics.journal_sync_seconds.observe(0.0002)

    text = metrics.exposition("")[0].decode()
    for line in (
        'kv_http_requests_total{method="PUT",route="/v1/kv/{key}",status="504"} 2.0',
        'kv_http_request_seconds_bucket{le="0.0025",level="all",method="PUT",route="/v1/kv/{key}"} 1.0',
        'kv_http_request_seconds_count{level="all",method="PUT",route="/v1/kv/{key}"} 3.0',
        'kv_request_seconds_bucket{kind="write",le="5.0",level="all",outcome="unknown"} 1.0',
        'kv_request_seconds_bucket{kind="write",le="2.5",level="all",outcome="unknown"} 0.0',
        'kv_request_seconds_count{kind="write",level="all",outcome="committed"} 1.0',
        'kv_request_seconds_count{kind="write",level="all",outcome="ok"} 1.0',
        'kv_request_seconds_count{kind="write",level="one",outcome="pending"} 1.0',
        'kv_request_seconds_count{kind="read",level="quorum",outcome="absent"} 1.0',
        'kv_request_seconds_count{kind="read",level="quorum",outcome="failed"} 1.0',
        'request_count_total{method="PUT",service="kv",status="504"} 2.0',
        'request_duration_seconds_sum{method="PUT",service="kv",status="504"} 6.5',
        'kv_journal_sync_seconds_bucket{le="0.00025"} 1.0',
    ):
        assert line in text
    assert metrics.exposition("application/openmetrics-text")[0].endswith(b"# EOF\n")


def test_routes_map_to_a_fixed_set_of_api_parts() -> None:
    assert {service_of(route.path) for route in ROUTES} == {
        "auth", "batch", "cluster", "compact", "debug", "docs", "jobs", "kv", "leases", "livez", "metrics", "odds",
        "openapi", "other", "readyz", "receipts", "reports", "revision", "sessions", "settings", "snapshot", "streams",
        "txn", "ui", "watch", "keys", "dump", "restore", "usage",
    }  # fmt: skip
    assert service_of("other") == "other"


def test_names_follow_the_conventions() -> None:
    for row in ROWS.values():
        assert re.fullmatch(r"(kv|request|process|python)_[a-z0-9_]+", row.name)
        assert (row.kind == "counter") == row.name.endswith("_total"), row.name
        if row.unit in ("seconds", "bytes", "revisions", "changes", "entries"):
            assert re.search(rf"_{row.unit}(_total)?$", row.name), row.name
        assert len(row.labels) <= 6
        assert not {"user", "client", "address", "id"} & set(row.labels), row.name
        assert row.meaning.endswith("."), row.name
    assert len(ROWS) == sum(len(rows) for _, rows in GROUPS)
    assert [name for name, row in ROWS.items() if "key" in row.labels] == ["kv_encryption_files"]  # numbers of keys


def test_metrics_page_matches_the_table() -> None:
    page = ROOT / "docs/reference/metrics.md"
    assert page.read_text(encoding="utf-8") == metrics_page(), "run `make generate`"


def test_slow_request_log_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.telemetry.slow_requests.time", SimpleNamespace(monotonic=lambda: 100.0))
    slow = SlowRequests(threshold_s=0.1)
    with structlog.testing.capture_logs() as logs:
        for number in range(1_000):
            slow.note("slow_request", 0.25, request_id=f"r{number}")
    assert slow.total == 1_000
    assert logs[0] == {"event": "slow_request", "log_level": "warning", "ms": 250.0, "request_id": "r0"}
    assert len(logs) == 10


def test_the_trace_is_bounded_and_numbered() -> None:
    ms = 1_700_000_000_000
    trace = ProtocolTrace("n1", lambda: ms)
    for number in range(TRACE_EVENTS_MAX + 5):
        trace.note("role", term=number)
    trace.note("leadership_ended", term=9, reason="no_majority")

    assert len(trace) == TRACE_EVENTS_MAX
    first, *_, last = map(json.loads, trace.lines(since=1, limit=TRACE_EVENTS_MAX).splitlines())
    assert first == {"seq": 7, "time": "2023-11-14T22:13:20.000+00:00", "node": "n1", "event": "role", "term": 6}
    assert (last["seq"], last["reason"]) == (TRACE_EVENTS_MAX + 6, "no_majority")

    assert [json.loads(line)["seq"] for line in trace.lines(since=100, limit=2).splitlines()] == [100, 101]
    assert trace.lines(TRACE_EVENTS_MAX + 7, limit=10) == b""
    assert trace.counts == {"role": TRACE_EVENTS_MAX + 5, "leadership_ended": 1}
    assert trace.reasons == {"no_majority": 1}


@pytest.mark.usefixtures("restored_logging")
def test_logs_are_json_lines_when_not_on_a_terminal() -> None:
    out = io.StringIO()
    set_up(stream=out)

    try:
        raise ValueError("boom")
    except ValueError:
        structlog.get_logger("kvstore.x").error("failed", key="a", exc_info=True)
    logging.getLogger("asyncio").warning("slow %s", "callback")
    structlog.get_logger("kvstore.x").debug("hidden")

    ours, theirs = (json.loads(line) for line in out.getvalue().splitlines())
    assert (ours["event"], ours["level"], ours["logger"], ours["key"]) == ("failed", "error", "kvstore.x", "a")
    assert "boom" in ours["exception"]
    assert (theirs["event"], theirs["level"], theirs["logger"]) == ("slow callback", "warning", "asyncio")


@pytest.mark.usefixtures("restored_logging")
def test_console_logs_are_human_readable() -> None:
    out = io.StringIO()
    set_up(stream=out, format="console", level="debug")
    structlog.get_logger("kvstore.x").debug("started", port=8480)
    assert "started" in out.getvalue()
    assert "port=8480" in out.getvalue()
    assert "\x1b" not in out.getvalue()


@pytest.mark.usefixtures("restored_logging")
def test_logged_text_cannot_inject_terminal_control_codes() -> None:
    out = io.StringIO()
    set_up(stream=out, format="console")
    structlog.get_logger("kvstore.x").info("odd", key="a\x7f\x9b2J\x1b]0;title\x07\b", text="ü")
    output = out.getvalue()
    assert all(char.isprintable() or char == "\n" for char in output)
    assert r"a\x7f\x9b2J\x1b]0;title\x07\x08" in output
    assert "ü" in output


def test_slow_syncs_are_reported_for_five_minutes() -> None:
    metrics = Metrics()

    def recent_p99() -> float | None:
        return metrics.registry.get_sample_value("kv_journal_sync_recent_p99_seconds")

    assert recent_p99() == 0

    for seconds in [0.002] * 90 + [0.3] * 10:
        metrics.journal_sync_seconds.observe(seconds)
    metrics.record()
    assert recent_p99() == 0.25

    for _ in range(29):
        metrics.record()
    metrics.journal_sync_seconds.observe(0.002)
    assert recent_p99() == 0.001
