"""History files: pairing invocations with completions, rejecting bad input, and round trips."""

import gzip
import io
from pathlib import Path
from typing import Any

import lz4.frame
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvjepsen import limits
from kvjepsen.formats import BadHistory, read_history
from kvjepsen.records import NEVER, History, Line, Pairing, Recorder, comparable, encode

FIELDS = [
    "i",
    "t_ns",
    "process",
    "client",
    "node",
    "type",
    "f",
    "key",
    "value",
    "version",
    "revision",
    "level",
    "error",
]


class Clock:
    def __init__(self) -> None:
        self.now = 0

    def __call__(self) -> int:
        self.now += 1_000
        return self.now


def recorded_bytes(fill: Any) -> bytes:
    sink = io.BytesIO()
    fill(Recorder(sink, Clock()))
    return sink.getvalue()


def read(tmp_path: Path, data: bytes, form: str = "jsonl", name: str = "h") -> History:
    path = tmp_path / name
    path.write_bytes(data)
    return read_history(path, form)


class TestRecorder:
    def test_line_has_the_documented_fields_in_order(self) -> None:
        data = recorded_bytes(lambda recorder: recorder.ok(recorder.invoke(1, "write", key="x", value=5), revision=7))
        for line in data.splitlines():
            assert list(msgspec.json.decode(line)) == FIELDS

    def test_recorded_history_round_trips(self, tmp_path: Path) -> None:
        def fill(recorder: Recorder) -> None:
            write = recorder.invoke(1, "cas", key="x", value=[4, 5], client="c1", node="n1", level="all", revision=3)
            recorder.fault("kill", {"signal": 9}, "n2")
            get = recorder.invoke(2, "read", key="x", level="one", max_staleness_ms=50)
            recorder.ok(write, revision=8, version=2)
            recorder.observe("n1", {"term": 3, "role": "leader"})
            recorder.ok(get, value=5, revision=8, version=2, node="n3")

        found = read(tmp_path, recorded_bytes(fill))

        write, get = found.operations
        assert (write.i, write.t_ns, write.process) == (0, 1_000, 1)
        assert (write.f, write.key, write.value) == ("cas", "x", [4, 5])
        assert (write.client, write.node, write.level, write.asked_revision) == ("c1", "n1", "all", 3)
        assert (write.outcome, write.revision, write.version, write.ended, write.ended_ns) == ("ok", 8, 2, 3, 4_000)
        assert (get.shown, get.node, get.level, get.max_staleness_ms) == (5, "n3", "one", 50)

        assert [(fault.i, fault.f, fault.node, fault.value) for fault in found.faults] == [
            (1, "kill", "n2", {"signal": 9})
        ]
        assert [(seen.node, seen.view) for seen in found.observations] == [("n1", {"term": 3, "role": "leader"})]

    def test_a_key_that_is_not_text_survives(self, tmp_path: Path) -> None:
        key = b"\xff\x00a".decode("utf-8", "surrogateescape")
        data = recorded_bytes(lambda recorder: recorder.ok(recorder.invoke(1, "write", key=key, value=1)))
        assert b'"key_base64":"/wBh"' in data
        assert b'"key":' not in data
        assert read(tmp_path, data).operations[0].key == key

        again = [encode(msgspec.json.decode(raw, type=Line)) for raw in data.splitlines()]
        assert b"".join(again) == data

    def test_a_line_above_the_bound_is_refused_before_it_is_written(self) -> None:
        sink = io.BytesIO()
        with pytest.raises(ValueError, match="at most"):
            Recorder(sink).invoke(1, "write", value="x" * limits.HISTORY_LINE_BYTES_MAX)
        assert sink.getvalue() == b""

    @given(
        st.recursive(
            st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(),
            lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        )
    )
    def test_any_json_value_can_be_recorded(self, value: Any) -> None:
        data = recorded_bytes(lambda recorder: recorder.ok(recorder.invoke(1, "add", value=value), value=value))
        pairing = Pairing()
        for raw in data.splitlines():
            pairing.add(msgspec.json.decode(raw, type=Line))
        assert pairing.history.operations[0].value == pairing.history.operations[0].shown == value


class TestPairing:
    def test_operation_without_completion_stays_open(self, tmp_path: Path) -> None:
        found = read(tmp_path, recorded_bytes(lambda recorder: recorder.invoke(1, "write", value=1)))
        assert (found.operations[0].outcome, found.operations[0].ended) == ("info", NEVER)

    def test_indeterminate_operation_stays_open_and_its_process_may_continue(self, tmp_path: Path) -> None:
        def fill(recorder: Recorder) -> None:
            recorder.info(recorder.invoke(1, "write", value=1), "timeout")
            recorder.ok(recorder.invoke(1, "write", value=2))

        first, second = read(tmp_path, recorded_bytes(fill)).operations
        assert (first.outcome, first.error, first.ended, first.answered) == ("info", "timeout", NEVER, 1)
        assert (second.outcome, second.ended) == ("ok", 3)

    @pytest.mark.parametrize("accepted", ["info", "ok"])
    def test_receipt_resolves_a_level_one_write(self, tmp_path: Path, accepted: str) -> None:
        def fill(recorder: Recorder) -> None:
            write = recorder.invoke(1, "write", value=1, level="one")
            getattr(recorder, accepted)(write)
            recorder.ok(write, revision=9)

        (write,) = read(tmp_path, recorded_bytes(fill)).operations
        assert (write.outcome, write.answered, write.ended, write.revision) == ("ok", 1, 2, 9)

    def test_superseded_level_one_write_counts_as_failed(self, tmp_path: Path) -> None:
        def fill(recorder: Recorder) -> None:
            write = recorder.invoke(1, "write", value=1, level="one")
            recorder.ok(write)
            recorder.fail(write, "superseded")

        (write,) = read(tmp_path, recorded_bytes(fill)).operations
        assert (write.outcome, write.error) == ("fail", "superseded")
        assert not write.took_effect

    def test_level_one_write_without_its_receipt_has_an_unknown_outcome(self, tmp_path: Path) -> None:
        data = recorded_bytes(lambda recorder: recorder.ok(recorder.invoke(1, "write", value=1, level="one")))
        assert read(tmp_path, data).operations[0].outcome == "info"

    def test_final_reads_are_the_successful_reads_of_the_final_client(self, tmp_path: Path) -> None:
        def fill(recorder: Recorder) -> None:
            recorder.ok(recorder.invoke(1, "read", client="c1"), value=1)
            recorder.ok(recorder.invoke(2, "read", client="final", node="n1"), value=2)
            recorder.fail(recorder.invoke(2, "read", client="final", node="n1"), "timeout")

        assert [op.shown for op in read(tmp_path, recorded_bytes(fill)).final_reads()] == [2]


def line(**fields: Any) -> bytes:
    return msgspec.json.encode({"i": 0, "t_ns": 5, "process": 1, "type": "invoke", "f": "read", **fields}) + b"\n"


class TestBadFiles:
    @pytest.mark.parametrize(
        ("data", "where", "problem"),
        [
            (b"nonsense\n", 1, "each line must be one JSON object"),
            (line(Value=1), 1, "unknown field `Value`"),
            (line(level="serializable"), 1, "the level 'serializable' is not one, quorum or all"),
            (line(process="nemesis"), 1, "the process 'nemesis' is reserved"),
            (line() + b"[]\n", 2, "Expected `object`"),
            (line() + line(i=1, type="ok") + b'{"i":2', 3, "truncated"),
            (line(i="0"), 1, "Expected `int`, got `str` - at `$.i`"),
            (line(process=True), 1, "$.process"),
            (b'{"i":0,"t_ns":5,"type":"invoke","f":"read"}\n', 1, "missing required field `process`"),
            (line(type="done"), 1, "Invalid enum value"),
            (line() + line(type="ok"), 2, "i is 0 after 0: it has to rise"),
            (line() + line(i=1, t_ns=4, type="ok"), 2, "time went back"),
            (line() + line(i=1), 2, "invokes again before read (i 0) was answered"),
            (line(type="ok"), 1, "no operation that 'ok' could end"),
            (line() + line(i=1, type="ok", f="write"), 2, "it ends write, but process 1 invoked read (i 0)"),
            (line(key="a") + line(i=1, type="ok", key="b"), 2, "invoked read"),
            (line() + line(i=1, type="info") + line(i=2, type="info"), 3, "unknown outcome already"),
            (line() + line(i=1, type="ok") + line(i=2, type="ok"), 3, "no operation"),
            (line(f="cas", value=5), 1, "the value of a cas is [old, new]"),
            (line(key="a", key_base64="YQ=="), 1, "not both"),
            (line(key_base64="%"), 1, "base64"),
            (line(process="observer", type="info", f="view", value=5, node="n1"), 1, "an observation needs"),
            (line() + b"\xff\n", 2, "JSON is malformed"),
        ],
    )
    def test_error_names_the_line_and_the_problem(self, tmp_path: Path, data: bytes, where: int, problem: str) -> None:
        with pytest.raises(BadHistory) as raised:
            read(tmp_path, data)
        assert str(raised.value).startswith(f"{tmp_path / 'h'}:{where}: ")
        assert problem in str(raised.value)
        assert raised.value.exit_code == 7

    def test_endless_line_is_not_read_into_memory(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(limits, "HISTORY_LINE_BYTES_MAX", 1_000)
        with pytest.raises(BadHistory, match=":2: a line of more than 1,000 bytes"):
            read(tmp_path, line() + b"x" * 5_000)

    @pytest.mark.parametrize("data", [b"", b"\n\n", line(process="nemesis", type="info", f="kill")])
    def test_file_without_operations_is_rejected(self, tmp_path: Path, data: bytes) -> None:
        with pytest.raises(BadHistory, match="no operation in it"):
            read(tmp_path, data)

    def test_missing_file_or_directory_is_rejected(self, tmp_path: Path) -> None:
        with pytest.raises(BadHistory, match="No such file"):
            read_history(tmp_path / "nothing")
        with pytest.raises(BadHistory, match="directory"):
            read_history(tmp_path)

    @pytest.mark.parametrize("compress", [gzip.compress, lz4.frame.compress], ids=["gzip", "lz4"])
    def test_compressed_files_are_read(self, tmp_path: Path, compress: Any) -> None:
        data = b"".join(line(i=2 * i) + line(i=2 * i + 1, type="ok", value=i) for i in range(5_000))
        whole = compress(data)
        assert len(read(tmp_path, whole).operations) == 5_000

        for damaged in (whole[: len(whole) // 2], whole[:-1], whole[:100] + b"\x00" * 50 + whole[150:]):
            with pytest.raises(BadHistory):
                read(tmp_path, damaged)


def test_values_are_compared_as_json() -> None:
    different = [None, 0, 1, True, False, "1", 1.0, [], [1], [True], {}, {"a": 1}, ""]
    assert len({comparable(value) for value in different}) == len(different)
    assert comparable({"a": 1, "b": [2]}) == comparable({"b": [2], "a": 1})
