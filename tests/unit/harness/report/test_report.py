"""A run's HTML report: its contents, their order, and the escaping of recorded text."""

import functools
import json
import re
from html.parser import HTMLParser
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvjepsen import limits, report
from kvjepsen.formats import read_history
from kvjepsen.nemesis import FAULTS as FAULT_KINDS
from kvjepsen.records import FINAL, Observation, Recorder
from kvjepsen.report.markup import Html, printable, statistic, tag
from kvjepsen.report.page import _count_one_outcomes, _level_table, _phase_table, _settings_section, draw_verdict
from kvjepsen.report.plots import Point, _downsample, draw_latency
from kvjepsen.report.results import BadResults, ChangedSetting, FindingRecord, read_run
from kvjepsen.report.timeline import CompressedTimeAxis, _state_segments, select_window
from tests.support.commands import kv
from tests.support.harness.chaos_runs import FAULTS, START_NS, write_run

VOID_ELEMENTS = {"meta", "br"}
HOSTILE_TEXT = '</script></style></svg><img src="https://evil.example/x" onerror=alert(1)>"\'&\x00\x1b[31m\u202e'


class Page(HTMLParser):
    """A parsed page: its elements, attributes, and text outside of script and style."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.elements: list[str] = []
        self.attributes: list[tuple[str, str, str | None]] = []
        self.pieces: list[str] = []
        self.feed(text)
        self.close()
        assert self.open == []

    def handle_starttag(self, name: str, attributes: list[tuple[str, str | None]]) -> None:
        self.elements.append(name)
        self.attributes += [(name, key, value) for key, value in attributes]
        if name not in VOID_ELEMENTS:
            self.open.append(name)

    def handle_endtag(self, name: str) -> None:
        assert self.open.pop() == name

    def handle_data(self, text: str) -> None:
        if self.open and self.open[-1] not in ("script", "style"):
            self.pieces.append(text)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.pieces).split())


class Rendered(NamedTuple):
    directory: Path
    text: str
    page: Page


@pytest.fixture(scope="module")
def render_run(tmp_path_factory: pytest.TempPathFactory):
    """Renders the report of each kind of run once, for the tests that change nothing in its folder."""

    @functools.cache
    def render(kind: str) -> Rendered:
        directory = write_run(tmp_path_factory.mktemp(kind), kind)
        text = report.write(directory).read_text(encoding="utf-8")
        return Rendered(directory, text, Page(text))

    return render


def edit_results(directory: Path, **fields: Any) -> None:
    path = directory / "results.json"
    path.write_text(json.dumps(json.loads(path.read_text(encoding="utf-8")) | fields), encoding="utf-8")


@pytest.fixture(scope="module")
def stale_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_run(tmp_path_factory.mktemp("stale"), "stale")


@pytest.mark.parametrize(
    ("kind", "expected_text"),
    [
        ("passing", "Passed: 4 of 4 checks"),
        ("stale", "Failed: 1 check found violations"),
        ("vacuous", "Vacuous: the run exercised too little to prove anything"),
    ],
)
def test_the_verdict_comes_first(render_run, kind: str, expected_text: str) -> None:
    _, text, page = render_run(kind)

    body_text = re.sub(r"<[^>]+>", " ", text[text.index("<body>") :])
    symbol, rest = body_text.split(maxsplit=1)
    assert symbol in "✓✗∅"
    assert rest.lstrip().startswith(expected_text)

    titles = re.findall(r"<h2>([^<]+)", text)
    violations = ["Violations"] if kind == "stale" else []
    assert titles[:-3] == [
        *violations,
        "Timeline of the nodes and the faults",
        "Checks",
        "Faults",
        "Outcomes, latency and throughput",
    ]
    assert "--seed 7" in page.text


def test_report_names_every_fault_check_and_skip(render_run) -> None:
    directory, _, page = render_run("passing")
    results = json.loads((directory / "results.json").read_text(encoding="utf-8"))

    for check in results["checks"]:
        assert check["promise"] in page.text
        assert check["check"] in page.text
    for fault in FAULTS:
        assert fault.title in page.text
        assert all(effect in page.text for effect in fault.effects)
    assert "loss nftables is not installed" in page.text
    assert results["command"] in page.text


def test_fault_without_effect_is_marked(render_run) -> None:
    page = render_run("vacuous").page
    assert page.text.count("19.0 s no observed effect") == 1
    assert "0 operations succeeded while faults were active" in page.text


def test_witness_operations_appear_in_picture_and_table(stale_run: Path) -> None:
    results = json.loads((stale_run / "results.json").read_text(encoding="utf-8"))
    (found,) = results["checks"][0]["findings"]
    by_line = {op.i: op for op in read_history(stale_run / "history.jsonl").operations}

    text = report.write(stale_run).read_text(encoding="utf-8")

    finding = text[text.index('id="finding-1"') : text.index("<h2>Checks")]
    for i in found["ops"]:
        op = by_line[i]
        assert f"<td>{i}</td><td>{op.client}</td><td>{op.node}</td>" in finding
        assert re.search(rf'class="op named"><title>operation {i}: {op.f}', finding)
    assert finding.count('class="op named"') == len(found["ops"])
    assert finding.count('class="op around"') > 0
    assert f"key {found['key']}" in finding


@pytest.mark.parametrize("kind", ["passing", "stale"])
def test_page_loads_no_external_resources(render_run, kind: str) -> None:
    _, text, page = render_run(kind)
    assert not re.search(r"https?://|url\(|@import", text)
    assert {key for _, key, _ in page.attributes} & {"src", "style", "onclick", "onload", "srcset"} == set()

    links = [value or "" for _, key, value in page.attributes if key in ("href", "xlink:href")]
    assert all(link.startswith("#") for link in links)
    assert {link[1:] for link in links} <= {value for _, key, value in page.attributes if key == "id"}

    policy = next(value or "" for _, key, value in page.attributes if key == "content" and "src" in (value or ""))
    assert policy.startswith("default-src 'none'; style-src 'sha256-")
    assert "unsafe" not in policy
    assert "prefers-color-scheme: dark" in text


def hostile_run(directory: Path, many: int = 1, payload: str = HOSTILE_TEXT) -> Path:
    """Write a run in which every string of results and history is `payload`, with `many` of each item."""
    directory.mkdir(exist_ok=True)
    bytes_key = b"\xff".decode("utf-8", "surrogateescape") + payload
    clock = iter(range(START_NS, START_NS + 10**12, 10**6))

    ops = []
    with (directory / "history.jsonl").open("wb") as sink:
        recorder = Recorder(sink, lambda: next(clock))
        for at in range(20 * many):
            line = recorder.invoke(
                at, "write", key=bytes_key, value=payload, client=payload, node=payload, level="quorum"
            )
            ops.append(line.i)
            if at % 3 == 1:
                recorder.fail(line, payload)
            elif at % 3 == 2:
                recorder.info(line, payload)
            else:
                recorder.ok(line, revision=at)
            recorder.observe(payload + str(at), {"role": payload, "term": at, "digest": payload})
            recorder.fault(payload, payload, payload)

    finding = {"kind": payload, "problem": payload, "key": payload, "ops": [*ops, ops[0] + 2]}
    fault = {
        "fault": payload,
        "title": payload,
        "nodes": [payload] * many,
        "detail": payload,
        "effects": [payload] * many,
    }
    check = {"workload": payload, "check": payload, "promise": payload, "verdict": "invalid", "broken": 9}

    results = {
        "version": 1,
        "verdict": "failed",
        "operations": {"ok": 1, "fail": 1, "info": 1, "by_workload": {f"{payload}{n}": {"ok": 1} for n in range(many)}},
        **dict.fromkeys(("title", "command", "kvstore", "python", "started", "problem"), payload),
        "seed": 1,
        "nodes": [f"{payload}{n}" for n in range(many)],
        "workloads": [payload] * many,
        "seconds": 1.0,
        "expected": "passed",
        "capabilities": [{"name": payload, "available": False, "why": payload}] * many,
        "phases": [{"name": payload, "from_ns": START_NS, "to_ns": START_NS + 10**9}] * many,
        "faults": [
            {**fault, "from_ns": START_NS + n * 10**6, "to_ns": START_NS + n * 10**6 + 10**8} for n in range(many)
        ],
        "skipped": [{"fault": payload, "why": payload}] * many,
        "checks": [{**check, "counts": {payload: payload}, "findings": [finding] * many}] * many
        + [{**check, "check": "receipts", "counts": {f"{payload}{n}": payload for n in range(many)}, "findings": []}],
        "vacuous": [payload] * many,
    }
    (directory / "results.json").write_text(json.dumps(results), encoding="utf-8")
    return directory


def test_recorded_text_is_escaped(tmp_path: Path) -> None:
    write_run(tmp_path, "stale")
    usual = Page(report.write(tmp_path).read_text(encoding="utf-8"))

    text = report.write(hostile_run(tmp_path / "hostile")).read_text(encoding="utf-8")
    page = Page(text)

    assert set(page.elements) <= set(usual.elements)
    assert page.elements.count("script") == 1
    assert {(name, key) for name, key, _ in page.attributes} <= {(name, key) for name, key, _ in usual.attributes}
    assert "</script></style></svg><img" in page.text, "it is shown, as text"
    assert not re.search("[\x00-\x08\x0e-\x1f\u202e\ud800-\udfff]", text)
    assert "\\xff" in page.text


@pytest.mark.long
@pytest.mark.parametrize(
    "payload",
    ["&" * 450, "\u202e" * 450, HOSTILE_TEXT * 5],
    ids=["escaped", "unprintable", "mixed"],
)
def test_the_page_is_bounded_whatever_was_recorded(tmp_path: Path, payload: str) -> None:
    directory = hostile_run(tmp_path, many=12, payload=payload)
    results = json.loads((directory / "results.json").read_text(encoding="utf-8"))
    for check in results["checks"][1:]:
        check["findings"] = []
    for name in ("faults", "checks", "skipped", "capabilities", "phases"):
        results[name] = (results[name] * 50)[:500]
    results["nodes"] = [f"{at}{payload}" for at in range(100)]
    (directory / "results.json").write_text(json.dumps(results), encoding="utf-8")

    size = report.write(directory).stat().st_size
    assert 200_000 < size <= limits.REPORT_BYTES_MAX


def test_excess_timeline_marks_are_omitted_with_a_note(render_run) -> None:
    many = [Point(float(at % 997), float(at // 997) * 2) for at in range(100_000)]
    kept, shown = _downsample({"ok": many, "fail": many[:40], "info": []})
    assert shown == sum(map(len, kept.values())) <= limits.REPORT_POINTS_MAX
    assert len(kept["fail"]) > 15
    assert shown > limits.REPORT_POINTS_MAX / 2

    page = render_run("passing").page
    found = re.search(r"([\d,]+) marks stand for ([\d,]+) answered operations", page.text)
    assert found is not None
    assert int(found[1].replace(",", "")) < int(found[2].replace(",", ""))


def test_caption_counts_final_reads_separately(render_run) -> None:
    directory, _, page = render_run("passing")
    answered = [op for op in read_run(directory).history.operations if op.answered_ns is not None]
    final_reads = sum(op.client == FINAL for op in answered)
    assert final_reads > 0
    assert f"{len(answered):,} answered operations ({final_reads:,} of them final reads)" in page.text


class TestWindow:
    def test_violation_window_has_the_witness_and_nearby_operations_on_its_key(self, stale_run: Path) -> None:
        run = read_run(stale_run)
        (finding,) = run.results.checks[0].findings

        window = select_window(run, finding)
        assert [op.i for op in window.witness] == finding.ops
        assert {op.key for op in window.operations} == {finding.key}
        assert len(window.operations) <= limits.REPORT_WINDOW_OPS_MAX

        crowded = select_window(run, FindingRecord("all", "", None, [op.i for op in run.history.operations]))
        assert len(crowded.operations) == limits.REPORT_WINDOW_OPS_MAX
        assert crowded.hidden == len(run.history.operations) - limits.REPORT_WINDOW_OPS_MAX

    def test_observations_can_be_the_witness(self, stale_run: Path) -> None:
        run = read_run(stale_run)
        observed = run.history.observations[3]
        window = select_window(run, FindingRecord("two leaders", "n1 and n2", None, [observed.i]))
        assert (window.operations, list(window.observations)) == ([], [observed])

    def test_stretched_time_axis_preserves_the_order_of_operations(self) -> None:
        moments = [0, 1_000, 2_000, 60_000_000_000, 60_000_001_000]
        scale = CompressedTimeAxis(moments, 100.0, 1_000.0)
        xs = [scale.x(moment) for moment in moments]

        assert (xs[0], xs[-1]) == (100.0, 1_000.0)
        assert all(after - before > 50 for before, after in pairwise(xs))
        assert xs[2] < scale.x(30_000_000_000) < xs[3]
        assert (scale.x(-5), scale.x(10**15)) == (100.0, 1_000.0)


@pytest.mark.parametrize("history", [None, b"", b"{broken\n"])
def test_results_without_a_history_have_a_page_too(tmp_path: Path, history: bytes | None) -> None:
    write_run(tmp_path)
    (tmp_path / "history.jsonl").unlink()
    if history is not None:
        (tmp_path / "history.jsonl").write_bytes(history)
    edit_results(tmp_path, verdict="unknown", problem="n3 did not start within 30 s")

    page = Page(report.write(tmp_path).read_text(encoding="utf-8"))

    assert "Unknown: the search could not decide every key" in page.text
    assert "The run was aborted: n3 did not start within 30 s" in page.text
    assert "Without history:" in page.text


def test_unobserved_node_has_an_empty_timeline_lane(tmp_path: Path) -> None:
    write_run(tmp_path)
    edit_results(tmp_path, nodes=["n1", "n9"])
    assert ">n9</text>" in report.write(tmp_path).read_text(encoding="utf-8")


def test_node_state_holds_until_its_next_observation() -> None:
    """The observer writes a line only when something has changed."""
    observed = [Observation(at, at * 10**9, "n1", {"role": role}) for at, role in enumerate(("follower", None, None))]
    observed.append(Observation(60, 60 * 10**9, "n1", {"role": "leader"}))

    segments = [
        (each.from_ns // 10**9, each.to_ns // 10**9, each.state) for each in _state_segments(observed, 90 * 10**9)
    ]
    assert segments == [(0, 1, "follower"), (1, 60, "down"), (60, 90, "leader")]


@pytest.mark.parametrize(("scenario", "what"), [("split", "scenario"), (None, "run")])
def test_unexpected_verdict_mentions_scenario_only_if_named(scenario: str | None, what: str, tmp_path: Path) -> None:
    write_run(tmp_path)
    edit_results(tmp_path, expected="failed", scenario=scenario)
    text = report.write(tmp_path).read_text().replace("</strong>", "")
    assert f"Not as expected: this {what} should have failed" in text


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        (None, "No such file or directory"),
        ("{}", "required field"),
        ("{", "truncated"),
        ('{"version":2,"verdict":"passed","operations":{}}', "version 2; this kv reads version 1"),
        ('{"version":1,"verdict":"perfect","operations":{}}', "perfect"),
    ],
)
def test_unreadable_results_are_rejected(tmp_path: Path, text: str | None, expected_text: str) -> None:
    if text is not None:
        (tmp_path / "results.json").write_text(text, encoding="utf-8")

    with pytest.raises(BadResults, match=expected_text) as raised:
        report.write(tmp_path)
    assert raised.value.exit_code == 7
    assert not (tmp_path / "report.html").exists()


def test_minimal_results_give_a_page(tmp_path: Path) -> None:
    (tmp_path / "results.json").write_text('{"version":1,"verdict":"unknown","operations":{}}', encoding="utf-8")
    assert "Nothing was checked." in Page(report.write(tmp_path).read_text(encoding="utf-8")).text


def test_report_command_writes_page_and_prints_path(stale_run: Path) -> None:
    (stale_run / "report.html").unlink(missing_ok=True)
    done = kv("chaos", "report", str(stale_run))
    assert (done.returncode, done.stdout, done.stderr) == (0, f"{stale_run / 'report.html'}\n", "")
    assert (stale_run / "report.html").read_text(encoding="utf-8").startswith("<!doctype html>")

    done = kv("chaos", "report", str(stale_run), "-o", "json")
    assert json.loads(done.stdout) == {"report": str(stale_run / "report.html")}

    done = kv("chaos", "report", str(stale_run / "nowhere"))
    assert (done.returncode, done.stdout) == (7, "")
    assert "results.json: No such file or directory" in done.stderr


class TestMarkup:
    def test_plain_strings_are_escaped_and_html_is_not(self) -> None:
        assert tag("p", "<b>", tag("b", "&"), None, 1234, class_='"x"') == (
            '<p class="&quot;x&quot;">&lt;b&gt;<b>&amp;</b>1,234</p>'
        )
        assert tag("path", d=Html("M0 0"), x=1.25, y=2.0) == '<path d="M0 0" x="1.2" y="2"></path>'

    def test_text_is_cut_in_the_middle_and_made_printable(self) -> None:
        assert printable("a" * 50 + "b" * 50, 11) == "aaaaa…bbbbb"
        assert printable("\n\x1b\u202e\udcff\ud800", 40) == "\\n\\x1b\\u202e\\udcff\\ud800"
        assert printable("\udcff") == "\\xff"


def test_faults_that_never_ran_are_named_above_the_timeline(tmp_path: Path) -> None:
    write_run(tmp_path, "passing")
    results = json.loads((tmp_path / "results.json").read_text())
    (tmp_path / "results.json").write_text(json.dumps(results | {"skipped": [], "not_reached": ["pause"]}))

    text = report.write(tmp_path).read_text()
    assert text.index("Never injected: </strong>pause") < text.index('id="timeline"') < text.index('id="promised"')
    assert "the run ended before its turn" in text


def test_statistics_have_no_exponent():
    numbers = (1_700.4, 999.6, 99.99, 12.34, 0.000012, 0.0)
    assert list(map(statistic, numbers)) == ["1,700", "1,000", "100", "12.3", "0.000012", "0"]


def test_a_write_at_one_whose_receipt_was_not_read_counts_as_acknowledged(tmp_path):
    path = tmp_path / "history.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        for process, error in enumerate(["pending", "ConnectionLost"]):
            recorder.info(recorder.invoke(process, "write", key="k", value=process, level="one"), error)

    assert _count_one_outcomes(read_history(path)) == {"open": 1, "silent": 1}


def test_refusals_and_waits_are_given_by_level(tmp_path):
    directory = write_run(tmp_path, "stale")
    with (directory / "history.jsonl").open("wb") as sink:
        recorder = Recorder(sink, count(START_NS, 2_000_000).__next__)
        pending = recorder.invoke(1, "write", value=1, level="one")
        recorder.info(pending, "pending")
        recorder.fail(recorder.invoke(2, "write", value=2, level="quorum"), "precondition_failed")
        recorder.fail(recorder.invoke(2, "write", value=3, level="all"), "no_quorum")
        recorder.info(recorder.invoke(3, "write", value=4, level="all"), "timeout")
        recorder.ok(recorder.invoke(2, "read", level="all"))
        recorder.ok(recorder.invoke(2, "read", level="one", client=FINAL))
        recorder.fail(pending, "superseded")

    text = " ".join(Page(_level_table(read_run(directory))).pieces)

    assert re.findall(r"(\w+ at \w+) (\d) (\d) (\d) (\S+)", text) == [
        ("writes at ONE", "1", "0", "0", "2.0"),
        ("writes at QUORUM", "1", "0", "0", "2.0"),
        ("writes at ALL", "0", "1", "1", "-"),
        ("reads at ALL", "1", "0", "0", "2.0"),
    ]


def test_errors_that_the_model_provokes_are_no_refusals_of_a_level(tmp_path):
    directory = write_run(tmp_path, "stale")
    with (directory / "history.jsonl").open("wb") as sink:
        recorder = Recorder(sink, count(START_NS, 2_000_000).__next__)
        for error, response in [
            ("lease_not_found", {"error": "lease_not_found"}),
            ("idempotency_conflict", {"error": "idempotency_conflict"}),
            ("compacted", None),
            ("no_quorum", None),
        ]:
            recorder.fail(recorder.invoke(1, "request", value={"call": "put"}, level="quorum"), error, value=response)

    assert "writes at QUORUM 3 1 0" in " ".join(Page(_level_table(read_run(directory))).pieces)


def test_the_time_for_which_a_watch_was_open_is_no_latency(tmp_path):
    directory = write_run(tmp_path, "stale")
    times = iter([START_NS, START_NS + 1_000_000, START_NS + 3_000_000, START_NS + 60 * 10**9])
    with (directory / "history.jsonl").open("wb") as sink:
        recorder = Recorder(sink, times.__next__)
        watch = recorder.invoke(1, "watch", key="model/watches")
        recorder.ok(recorder.invoke(2, "read", key="k"))
        recorder.ok(watch)
    run = read_run(directory)

    assert "2.0 ms 2.0 ms 2.0 ms" in " ".join(Page(_phase_table(run)).pieces)
    caption = " ".join(Page(draw_latency(run)).pieces)
    assert "All 1 answered operation" in caption
    assert "got no answer" not in caption


def test_run_that_passed_names_the_faults_that_were_not_planned(tmp_path):
    run = read_run(write_run(tmp_path, "stale"))
    run.results.verdict = "passed"
    run.results.not_planned = list(FAULT_KINDS)

    assert f"Faults not planned: </strong>{', '.join(FAULT_KINDS)}</p>" in draw_verdict(run)


def test_report_claims_nothing_about_sizes_that_a_run_did_not_record(tmp_path):
    results = read_run(write_run(tmp_path, "stale")).results  # like those of 0.20.0, which changed two

    assert "did not record" in _settings_section(results)
    results.changed_settings = []
    assert "changed no size" in _settings_section(results)


def test_report_says_how_the_nodes_differ_and_what_they_could_not_do(tmp_path):
    run = read_run(write_run(tmp_path, "stale"))
    run.results.changed_settings = [ChangedSetting("log_keep_bytes", 65_536, 8 << 20)]
    run.results.not_applied = ["held disks"]

    assert "log_keep_bytes 65,536 8,388,608" in " ".join(Page(_settings_section(run.results)).pieces)
    assert "Not tested: </strong>held disks" in draw_verdict(run)
