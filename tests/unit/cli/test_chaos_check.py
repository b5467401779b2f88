"""`kv chaos check`: verdict, exit code, JSON output and the readable violation window."""

import codecs
import gzip
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import lz4.frame
import pytest
from click.testing import CliRunner

from kvcli.display import windows
from kvcli.main import cli
from kvjepsen.checker import Bounds, Linearizability, check, check_everything
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import Recorder
from tests.support.cli.golden_output import check_golden
from tests.support.commands import ROOT, environment, kv
from tests.support.harness.histories import history, op
from tests.support.long_cases import long_after


class TickingClock:
    """A clock that advances by a millisecond on each reading."""

    def __init__(self) -> None:
        self.now = 5_000_000_000

    def __call__(self) -> int:
        self.now += 1_000_000
        return self.now


@pytest.fixture
def violating_history(tmp_path: Path) -> Path:
    """A history in which two keys are not linearizable; one of them has a stale read among other operations."""
    path = tmp_path / "bad.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink, TickingClock())

        def complete(
            process: int, f: str, value: Any = None, *, key: str = "accounts/7", read_value: Any = None, **fields: Any
        ) -> None:
            line = recorder.invoke(process, f, key=key, value=value, client=f"c{process}", node=f"n{process % 3 + 1}")
            recorder.ok(line, **({"value": read_value} if f == "read" else {}), **fields)

        complete(0, "write", "old", revision=3, version=1)
        timed_out = recorder.invoke(3, "write", key="accounts/7", value="lost\n", client="c3", node="n1", level="all")
        complete(1, "cas", ["old", "new"], revision=4, version=2)
        recorder.fault("partition", [["n1"], ["n2", "n3"]])
        complete(2, "read", read_value="new", revision=4, version=2)
        refused = recorder.invoke(4, "write", key="accounts/7", value="x", client="c4", node="n2", revision=3)
        recorder.fail(refused, "precondition_failed")
        recorder.info(timed_out, "timeout")
        complete(5, "read", read_value="old", revision=3, version=1)
        complete(5, "read", read_value="never written", key="b", revision=9)
        complete(5, "write", 1, key="c", revision=10)
    return path


def test_violation_window_is_printed_as_text(violating_history: Path) -> None:
    result = kv("chaos", "check", str(violating_history))
    assert (result.returncode, result.stdout) == (1, "not-linearizable\n")
    check_golden("chaos_check", result.stderr)


def test_violation_window_is_printed_as_a_table(violating_history: Path) -> None:
    result = kv("chaos", "check", str(violating_history), "-o", "table")
    assert result.returncode == 1
    check_golden("chaos_check_table", result.stdout)


def test_result_is_printed_as_json(violating_history: Path) -> None:
    result = kv("chaos", "check", str(violating_history), "-o", "json", "--model", "register")
    assert (result.returncode, result.stderr) == (1, "")
    check_golden("chaos_check_json", result.stdout)


def test_quiet_output_is_only_the_verdict(violating_history: Path) -> None:
    result = kv("chaos", "check", str(violating_history), "-o", "raw")
    assert (result.returncode, result.stdout, result.stderr) == (1, "not-linearizable\n", "")


def test_linearizable_history_passes(tmp_path: Path) -> None:
    path = tmp_path / "good.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        recorder.ok(recorder.invoke(1, "write", key="a", value=1), revision=1)

    result = kv("chaos", "check", str(path))
    assert (result.returncode, result.stdout, result.stderr) == (0, "linearizable\n", "")

    document = json.loads(kv("chaos", "check", str(path), "-o", "json").stdout)
    assert document == {
        "verdict": "linearizable",
        "model": "kv",
        "keys": 1,
        "ops": 1,
        "witness": None,
        "keys_left_out": 0,
    }


def test_key_that_exceeds_the_time_limit_gives_unknown(tmp_path: Path) -> None:
    path = tmp_path / "hard.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        # Thirty concurrent writes and reads have too many orders to try within the time limit.
        writes = [recorder.invoke(value, "write", key="hard", value=value) for value in range(30)]
        reads = [recorder.invoke(100 + value, "read", key="hard") for value in range(30)]
        for value in range(30):
            recorder.ok(reads[value], value=(7 * value) % 30)
        for write in writes:
            recorder.ok(write)
        last = [recorder.invoke(200 + value, "read", key="hard") for value in range(2)]
        for value in range(2):
            recorder.ok(last[value], value=value)

    result = kv("chaos", "check", str(path), "--seconds-per-key", "0.2")
    assert (result.returncode, result.stdout) == (5, "unknown\n")
    assert result.stderr == "kv: key hard: not decided within 0.2 s\n"

    assert json.loads(kv("chaos", "check", str(path), "--seconds-per-key", "0.2", "-o", "json").stdout) == {
        "verdict": "unknown",
        "model": "kv",
        "keys": 1,
        "ops": 62,
        "witness": None,
        "keys_left_out": 0,
    }


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    long_after(
        3,
        [
            (["nowhere.jsonl"], 7, "nowhere.jsonl: No such file or directory"),
            ([str(ROOT / "Makefile")], 7, "Makefile:1: each line must be one JSON object"),
            (
                [str(ROOT / "jepsen-like/corpus/kv/c01-ok.txt"), "--format", "jepsen"],
                7,
                "c01-ok.txt:1: this is not a test of registers",
            ),
            (
                [str(ROOT / "jepsen-like/corpus/kv/c01-ok.txt"), "--format", "porcupine-kv", "--model", "register"],
                7,
                "operation 1 is 'append': model register does not know it",
            ),
            ([str(ROOT / "pyproject.toml"), "--format", "yaml"], 2, "'yaml' is not one of"),
            ([str(ROOT / "pyproject.toml"), "--seconds-per-key", "0"], 2, "'0' is not a number"),
            ([], 2, "Missing argument 'HISTORY'"),
        ],
    ),
    ids=["no file", "not json", "not jepsen", "wrong model", "unknown format", "no time", "no argument"],
)
def test_uncheckable_input_gives_a_message_and_no_traceback(arguments: list[str], code: int, message: str) -> None:
    result = kv("chaos", "check", *arguments)
    assert (result.returncode, result.stdout) == (code, "")
    assert message in result.stderr
    assert "Traceback" not in result.stderr


class TestWindow:
    def test_many_keys_are_counted(self) -> None:
        operations = history(*(op("read", 1, (2 * n, 2 * n + 1), key=f"k{n}") for n in range(30)))
        window = windows.explain(operations, check(operations))
        assert window.problem == "key k0: this operation of 1 cannot be linearized"
        assert window.notes == ["29 more keys fail of 30: k1, k2, k3, k4, k5, k6, k7, k8, k9, k10, ..."]

        undecided = tuple((f"k{n}", "too much") for n in range(12))
        result = Linearizability(Verdict.UNKNOWN, "kv", keys=30, ops=30, undecided=undecided)
        notes = windows.explain(operations, result).notes
        assert (len(notes), notes[0], notes[-1]) == (11, "key k0: too much", "12 of 30 keys are undecided")

    def test_unprintable_characters_are_escaped(self) -> None:
        key = b"\xff\n".decode("utf-8", "surrogateescape")
        operations = history(op("read", "\x1b[31m" + "x" * 100, (0, 1), key=key))
        result = check(operations)
        window = windows.explain(operations, result)

        text = "".join([window.problem or "", *window.rows[0]])
        assert text.isprintable()
        assert "x" * 50 not in text
        assert windows.to_json(result)["witness"] == {"key_base64": "/wo=", "ops": [0]}

    def test_formats_without_timestamps_are_reported_by_line_number(self) -> None:
        read = op("read", 1, (4, 5))
        read.t_ns = None
        window = windows.explain(history(read), check(history(read)))
        assert list(window.columns[3:5]) == ["from line", "to line"]
        assert window.rows[0][3:5] == ["4", "5"]


def test_history_without_a_successful_operation_is_not_called_linearizable(tmp_path: Path) -> None:
    path = tmp_path / "refused.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        recorder.fail(recorder.invoke(0, "write", key="k", value=1), "no_quorum")

    done = kv("chaos", "check", str(path))
    assert (done.returncode, done.stdout.strip()) == (5, "unknown")
    assert "nothing to check" in done.stderr


@pytest.mark.parametrize(
    ("shown", "level", "code", "verdict"),
    [(None, "quorum", 5, "unknown"), (7, "quorum", 1, "not-linearizable"), (7, "one", 1, "not-linearizable")],
)
def test_keys_outside_the_model_are_counted_and_are_never_called_linearizable(tmp_path, shown, level, code, verdict):
    path = tmp_path / "mixed.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        recorder.ok(recorder.invoke(0, "add", key="set/0", value=1))
        recorder.ok(recorder.invoke(0, "read", key="set/1"), value=[])
        recorder.ok(recorder.invoke(0, "append", key="append/0", value=1))
        recorder.ok(recorder.invoke(0, "read", key="register/0", level=level), value=shown)

    done = CliRunner().invoke(cli, ["chaos", "check", str(path), "-o", "json"], standalone_mode=False)

    document = json.loads(done.stdout)
    assert (done.return_value, document["verdict"], document["keys_left_out"]) == (code, verdict, 3)


def increment(returned, during, **fields):
    operation = op("increment", 1, during, **fields)
    operation.shown = returned and {"stands": returned}
    return operation


@pytest.mark.parametrize(
    ("operations", "verdict", "witness"),
    [
        ([increment(2, (0, 3)), increment(1, (1, 2)), op("read", 2, (4, 5))], "valid", None),
        ([increment(1, (0, 1)), increment(1, (2, 3))], "invalid", (2,)),
        ([increment(None, (0, 1)), op("read", None, (2, 3))], "invalid", (2,)),
        ([increment(None, (0, 5)), op("read", 1, (1, 2)), op("read", 0, (3, 4))], "invalid", (3,)),
        ([increment(None, (0, 1), outcome="info"), op("read", 0, (2, 3)), op("read", 1, (4, 5))], "valid", None),
        ([increment(None, (0, 1), outcome="fail"), op("read", 0, (2, 3))], "valid", None),
        ([increment(1, (0, 1)), op("read", 0, (2, 3), level="one")], "valid", None),
        ([op("read", 1, (0, 1), level="one"), increment(1, (2, 3))], "invalid", (0,)),
        ([increment(1, (0, 1)), op("read", "1", (2, 3))], "unknown", None),
        ([op("write", 1, (0, 1)), op("read", None, (2, 3)), increment(None, (4, 5))], "unknown", None),
        ([op("write", 1, (0, 1)), op("write", 2, (2, 3)), op("read", 1, (4, 5), level="one")], "valid", None),
        ([op("write", 1, (0, 1)), op("read", 99, (2, 3), level="one")], "invalid", (2,)),
        ([op("append", "a", (0, 1)), op("read", "a", (2, 3), level="one")], "unknown", None),
        ([op("write", 1, (0, 3), level="one", fail="superseded"), op("read", 1, (1, 2), level="one")], "valid", None),
        ([op("write", 1, (0, 3), level="one", fail="no_room"), op("read", 1, (1, 2), level="one")], "invalid", (0, 1)),
    ],
)
def test_counters_and_reads_at_one_are_judged_or_leave_the_verdict_unknown(operations, verdict, witness):
    result = check_everything(history(*operations), "kv", Bounds(), each=lambda: None)

    assert (result.verdict, result.witness and result.witness.ops) == (verdict, witness)
    assert bool(result.undecided) == (verdict == "unknown")


def test_counter_with_many_unknown_increments_is_decided_in_few_steps():
    unknown = [op("increment", 1, (began, None)) for began in range(30)]
    # The search first tries the slow increment early, and must then rule out every choice of the unknown ones.
    slow = op("increment", 100, (30, 40))
    reads = [op("read", 15, (31, 32)), op("read", 115, (41, 42))]

    result = check_everything(history(*unknown, slow, *reads), "kv", Bounds(states_max=1_000), each=lambda: None)

    assert (result.verdict, result.undecided) == ("valid", ())


def history_with_a_second_key(path, function):
    with path.open("wb") as sink:
        recorder = Recorder(sink)
        recorder.ok(recorder.invoke(0, "write", key="a", value="x"))
        recorder.ok(recorder.invoke(0, function, key="b", value="x"))
        recorder.ok(recorder.invoke(0, "read", key="b"), value="never written")
    return str(path)


def test_wrong_model_is_refused_even_if_it_covers_some_keys(tmp_path):
    path = history_with_a_second_key(tmp_path / "history.jsonl", "append")
    done = CliRunner().invoke(cli, ["chaos", "check", path, "--model", "register"], standalone_mode=False)
    assert "model register does not know it" in str(done.exception)


def test_misspelt_operation_is_refused_instead_of_hiding_its_key(tmp_path):
    path = history_with_a_second_key(tmp_path / "history.jsonl", "put")
    done = CliRunner().invoke(cli, ["chaos", "check", path], standalone_mode=False)
    assert "model kv does not know it" in str(done.exception)


def test_every_other_operation_of_the_format_is_left_out_and_named(tmp_path):
    table = (ROOT / "docs/reference/history-format.md").read_text().partition("| `f` | `value`")[2].partition("\n\n")[0]
    functions = {name for row in table.splitlines()[2:] for name in re.findall(r"\w+", row.split("|")[1])}
    assert "add" in functions

    for function in functions - {"read", "write", "cas", "delete", "append"}:
        path = history_with_a_second_key(tmp_path / "history.jsonl", function)
        done = CliRunner().invoke(cli, ["chaos", "check", path], standalone_mode=False)
        assert done.stdout == "unknown\n"
        assert re.search(f"key b: left out, because no model covers .*{function!r}", done.stderr)


@pytest.mark.parametrize("pack", [bytes, gzip.compress, lz4.frame.compress], ids=["plain", "gzip", "lz4"])
def test_history_is_read_from_a_pipe(violating_history, pack):
    reader, writer = os.pipe()
    os.write(writer, pack(codecs.BOM_UTF8 + violating_history.read_bytes()))
    os.close(writer)

    done = CliRunner().invoke(cli, ["chaos", "check", f"/dev/fd/{reader}"], standalone_mode=False)
    os.close(reader)

    assert (done.return_value, done.stdout) == (1, "not-linearizable\n")


def test_dash_is_standard_input(violating_history):
    command = [sys.executable, "-m", "kvcli", "chaos", "check", "-"]
    done = subprocess.run(command, input=violating_history.read_bytes(), env=environment(), capture_output=True)

    assert done.stdout == b"not-linearizable\n"


@pytest.mark.parametrize("name", ["jepsen-etcd/etcd_002.log", "kv/c01-ok.txt"])
def test_refusal_of_another_format_names_the_option_that_reads_it(name):
    def run(*options):
        arguments = ["chaos", "check", str(ROOT / "jepsen-like/corpus" / name), *options]
        return CliRunner().invoke(cli, arguments, standalone_mode=False)

    done = run()
    for _ in range(2):  # Porcupine's histories are EDN too
        if done.exception:
            done = run(*re.search(r"--format \S+", str(done.exception))[0].split())

    assert done.stdout == "linearizable\n"
