"""The histories of Jepsen and Porcupine, in each layout that these write."""

import pytest

from kvcli.commands import chaos
from kvjepsen import edn, formats
from kvjepsen.checker import check
from kvjepsen.checking.verdict import Verdict
from kvjepsen.formats import BadHistory, read_history


def read(tmp_path, data, form="jepsen"):
    (tmp_path / "h").write_bytes(data.encode() if isinstance(data, str) else data)
    return read_history(tmp_path / "h", form)


def columns(prefix, separator="\t"):
    return lambda events: "".join(prefix + separator.join(event) + "\n" for event in events)


def maps(events, separator="\n", tag=""):
    names = (":process", ":type", ":f", ":value", ":error")
    fields = (", ".join(map(" ".join, zip(names, event, strict=False))) for event in events)
    return separator.join(f"{tag}{{:index {index}, :time 12, {text}}}" for index, text in enumerate(fields))


LOG_HEAD = """\
2025-01-01 10:00:00,000{GMT}\tINFO\t[jepsen test runner] jepsen.core: Running test:
{:remote #jepsen.control.retry.Remote{:conn nil}
 :checker :linear :model nil
2025-01-01 10:00:00,500{GMT}\tWARN\t[jepsen node n1] jepsen.util: retrying
java.net.SocketTimeoutException: Read timed out
\tat java.base/java.net.Socket.connect(Socket.java:633)
"""
LOG_TAIL = """\
2025-01-01 10:00:09,000{GMT}\tINFO\t[jepsen test runner] jepsen.core: {:valid? true,
 :last-op
 {:process 9, :type :ok, :f :read, :value 77}}
9\t:ok\t:read\t77
"""
log_lines = columns("2025-01-01 10:00:01,000{GMT}\tINFO\t[jepsen worker 0] jepsen.print: ")

LAYOUTS = {
    "jepsen.log": lambda events: LOG_HEAD + log_lines(events) + LOG_TAIL,
    "log of jepsen.util": columns("2021-02-26 23:39:01,300{GMT}\tINFO\t[jepsen worker 1] jepsen.util: "),
    "console": columns("INFO [2026-03-01 00:02:11,247] jepsen worker 2 - jepsen.print ", separator="  "),
    "early log": columns("INFO  jepsen.util - "),
    "history.txt": columns(""),
    "history.txt from Windows": lambda events: "\ufeff" + columns("")(events).replace("\n", "\r\n"),
    "history.edn": maps,
    "records": lambda events: maps(events, tag="#jepsen.history.Op"),
    "vector in one line": lambda events: f"[{maps(events, separator=' ')}]",
    "pretty-printed list": lambda events: "; a comment\n(" + maps(events).replace(", ", ",\n ") + ")",
}
layouts = pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)


def succeeds(f, argument, result=None):
    return [("0", ":invoke", f, argument), ("0", ":ok", f, result or argument)]


@layouts
def test_every_layout_gives_the_same_operations(tmp_path, layout):
    events = [
        ("0", ":invoke", ":read", "nil"),
        ("1", ":invoke", ":cas", "[3 -1]"),
        ("0", ":ok", ":read", '"a b"'),
        ("1", ":fail", ":cas", "[3 -1]", ":precondition_failed"),
        (":nemesis", ":info", ":start", '[:isolated {"n1" #{"n2" "n3"}}]'),
        ("2", ":invoke", ":write", "4"),
        ("2", ":info", ":write", "4", ":timeout"),
        ("3", ":invoke", ":write", "5"),
        ("3", ":info", ":write", ":timed-out"),
        ("4", ":invoke", ":write", "6"),
        ("4", ":info", ":write", "6", '[:closed #object[java.net.Socket 0x1f "]"]]'),
    ]

    history = read(tmp_path, layout(events))

    assert [(op.process, op.f, op.value, op.outcome, op.shown, op.error) for op in history.operations] == [
        (0, "read", None, "ok", "a b", None),
        (1, "cas", [3, -1], "fail", None, None),
        (2, "write", 4, "info", None, "timeout"),
        (3, "write", 5, "info", None, "timed-out"),
        (4, "write", 6, "info", None, None),
    ]
    assert [fault.f for fault in history.faults] == ["start"]


@pytest.mark.parametrize("layout", ["history.txt", "history.edn"])
def test_operations_are_named_by_their_lines(tmp_path, layout):
    (operation,) = read(tmp_path, "\n\n" + LAYOUTS[layout](succeeds(":write", "1"))).operations
    assert (operation.i, operation.ended, operation.t_ns) == (3, 4, None)


@layouts
@pytest.mark.parametrize(("value_read", "failed_keys"), [(3, ()), (2, ("0",))])
def test_independent_registers_are_checked_key_by_key(tmp_path, layout, value_read, failed_keys):
    events = [
        *succeeds(":write", "[0 1]"),
        *succeeds(":write", "[1 2]"),
        *succeeds(":cas", "[0 [1 3]]"),
        *succeeds(":read", "[0 nil]", f"[0 {value_read}]"),
    ]

    result = check(read(tmp_path, layout(events)), "register")

    assert (result.keys, result.failed) == (2, failed_keys)


def test_field_key_separates_registers_too(tmp_path):
    text = maps([*succeeds(":write", "1 :key :a"), *succeeds(":read", "nil :key :b")])
    assert list(read(tmp_path, text).by_key()) == [":a", ":b"]


@pytest.mark.parametrize(("value_read", "verdict"), [("1", Verdict.VALID), ("2", Verdict.INVALID)])
def test_failed_cas_says_only_that_nothing_happened(tmp_path, value_read, verdict):
    failed_cas = [("0", ":invoke", ":cas", "[1 2]"), ("0", ":fail", ":cas", "[1 2]")]
    events = [*succeeds(":write", "1"), *failed_cas, *succeeds(":read", "nil", value_read)]

    assert check(read(tmp_path, log_lines(events)), "register").verdict is verdict


@pytest.mark.parametrize("layout", ["jepsen.log", "history.edn"])
@pytest.mark.parametrize(
    ("events", "reason"),
    [
        (succeeds(":txn", "[[:r 1 nil] [:append 9 11]]"), "the operation :txn"),
        (succeeds(":add", "1"), "the operation :add"),
        (succeeds(":append", '"x"'), "the operation :append"),
        (succeeds(":read", "nil", "{0 5, 1 10}"), ':read has the value {"0": 5, "1": 10}'),
        (succeeds(":read", "[0 nil]", "[0 #{1 2}]"), ":read has the value [0, [1, 2]]"),
        (succeeds(":write", "[[:w 0 1] 2]"), ":write has the value"),
        (succeeds(":cas", "[1 2 3]"), ":cas has the value [1, 2, 3]"),
        (succeeds(":read", "nil", "[1 2]"), "only some values are [key value]"),
    ],
)
def test_other_workloads_are_refused_by_name(tmp_path, layout, events, reason):
    with pytest.raises(BadHistory, match="not a test of registers") as raised:
        read(tmp_path, LAYOUTS[layout](events))
    assert reason in str(raised.value)


PORCUPINE = b"""\
{:process 0, :type :invoke, :f :append, :key "0", :value "x \\"q\\\\ y"}
{:process 1, :type :invoke, :f :get, :key "0", :value nil}
{:process 0, :type :ok, :f :append, :key "0", :value "x \\"q\\\\ y"}
{:process 1, :type :ok, :f :get, :key "0", :value ""}
{:process 1, :type :invoke, :f :put, :key "1", :value ""}
{:process 0, :type :invoke, :f :append, :key "0", :value ""}
"""


def test_porcupine_log_is_parsed(tmp_path):
    found = read(tmp_path, PORCUPINE, "porcupine-kv")
    assert [(op.process, op.f, op.key, op.value, op.outcome, op.shown) for op in found.operations] == [
        (0, "append", "0", 'x "q\\ y', "ok", 'x "q\\ y'),
        (1, "read", "0", None, "ok", None),
        (1, "write", "1", None, "info", None),
        (0, "append", "0", "", "info", None),
    ]


@pytest.mark.parametrize(
    ("form", "data", "problem"),
    [
        ("jepsen", b"INFO jepsen.util - 0 :maybe :read nil\n", "cannot use :type :maybe"),
        ("jepsen", b"INFO jepsen.util - 0 :ok :read 1\n", "no operation"),
        ("jepsen", b"0 :invoke :cas [1\n", "] is missing"),
        ("jepsen", b"0 :invoke :read nil\r0 :ok :read 1\r", "carriage return"),
        ("jepsen", b"0 :invoke :cas [1}\n", "unexpected }"),
        ("jepsen", b"0 :invoke :write ; 1\n", "a value is missing"),
        ("jepsen", b'0 :invoke :write "a\n', "does not end"),
        ("jepsen", b"0 :invoke :write " + b"[" * 5_000, "nested too deeply"),
        ("jepsen", b"[{:process 0, :type :invoke, :f :read}\n", "] is missing"),
        ("jepsen", b"{:process 0, :type :invoke, :f}\n", "a key without a value"),
        ("jepsen", b"{:valid? true}\n", "not an EDN map with :process"),
        ("porcupine-kv", b"\xff\n", "can't decode"),
        ("porcupine-kv", b"{:process 0, :type :invoke\n", "} is missing"),
        ("porcupine-kv", b"{:process 0, :type :invoke, :f :get}\n", "there is no :key"),
        ("porcupine-kv", b'{:process 0, :type :invoke, :f :take, :key "0"}\n', "cannot use :f :take"),
        ("porcupine-kv", b'{:process nil, :type :invoke, :f :get, :key "0"}\n', "cannot use :type"),
        ("porcupine-kv", b'{:process 0, :type (invoke), :f :get, :key "0"}\n', "cannot use :type"),
    ],
    ids=lambda value: repr(value[:40]),
)
def test_unparsable_line_is_reported(tmp_path, form, data, problem):
    with pytest.raises(BadHistory) as raised:
        read(tmp_path, data, form)
    assert str(raised.value).startswith(f"{tmp_path / 'h'}:1: ")
    assert problem in str(raised.value)


@pytest.mark.parametrize("data", [b"", b"\xff\n", LOG_HEAD])
def test_file_without_operations_is_refused(tmp_path, data):
    with pytest.raises(BadHistory, match="there is no operation in it"):
        read(tmp_path, data)


def test_edn_is_read_as_json():
    text = r"""{:a [true false 12N 1.5 \] "\n;"] [1] #:b{:c #"\d+"} :d ##Inf} and more"""
    value = {":a": [True, False, 12, "1.5", "\\]", "\n;"], "[1]": {":c": '#"\\d+"'}, ":d": "##Inf"}
    assert edn.read_first(text) == (value, " and more")


def test_every_format_is_offered():
    assert chaos._FORMATS == formats.FORMATS


@pytest.mark.parametrize("layout", ["jepsen.log", "console", "early log", "history.txt"])
@pytest.mark.parametrize("position", [0, 3], ids=["first", "last"])
@pytest.mark.parametrize("damaged", [("1", "ok"), ("1x", ":ok"), (":1", ":ok"), ("", ":ok")], ids=" ".join)
@pytest.mark.parametrize("separator", ["\t", "  "], ids=["tabs", "spaces"])
def test_damaged_operation_is_refused(tmp_path, layout, position, damaged, separator):
    events = [*succeeds(":write", "1"), ("1", ":invoke", ":read", "nil")]
    events.insert(position, (*damaged, ":read", "7"))

    with pytest.raises(BadHistory, match="not a line of Jepsen's"):
        read(tmp_path, LAYOUTS[layout](events).replace("\t", separator))


@pytest.mark.parametrize("layout", ["jepsen.log", "console", "early log", "history.txt"])
@pytest.mark.parametrize("value", ["{:n1 :ok :n2 :ok}", "{:n1 :ok :read-only true}", '"n1 fail :write"'])
def test_value_of_the_nemesis_is_not_taken_for_an_operation(tmp_path, layout, value):
    events = [*succeeds(":write", "1"), (":nemesis", ":info", ":start", value)]

    assert read(tmp_path, LAYOUTS[layout](events))


@pytest.mark.parametrize("layout", ["console", "early log", "history.txt"])
@pytest.mark.parametrize("following", [succeeds(":write", "2"), [(":nemesis", ":info", ":start", "nil")]])
def test_lines_that_have_lost_their_line_feed_are_refused(tmp_path, layout, following):
    first, last = map(LAYOUTS[layout], [succeeds(":write", "1"), following])

    with pytest.raises(BadHistory, match="it has two operations"):
        read(tmp_path, first.rstrip() + last)


@layouts
@pytest.mark.parametrize("process", [":final", ":nemesis"])
def test_stale_read_of_a_process_with_a_name_is_found(tmp_path, layout, process):
    fault = (":clock-nemesis", ":info", ":bump", "nil")
    events = [*succeeds(":write", "5"), fault, (process, ":invoke", ":read", "nil"), (process, ":ok", ":read", "4")]

    history = read(tmp_path, layout(events))

    assert check(history, "register").verdict is Verdict.INVALID
    assert [fault.f for fault in history.faults] == ["bump"]


def test_unknown_outcome_of_a_process_with_a_name_is_no_fault(tmp_path):
    history = read(tmp_path, maps([('"c2"', ":invoke", ":write", "1"), ('"c2"', ":info", ":write", "1", ":timeout")]))

    assert ([(op.process, op.error) for op in history.operations], history.faults) == ([("c2", "timeout")], [])


@pytest.mark.parametrize("form", ["jepsen", "porcupine-kv"])
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (":value 1", ":Value 1", ":1: it has :Value in place of :value"),
        (":key", ":Key", ":1: it has :Key in place of :key"),
        (":key", '"key"', ":1: it has key in place of :key"),
        (":value 1", ":input 1", ":1: there is no :value, only .* :input"),
        (":value 2", ":output 2", ":4: there is no :value, only .* :output"),
        (":value 2", ":value 2 :value 1", ":4: a map has :value twice"),
        (":index 1", ":index 0", ":2: :index is 0 after 0"),
        (":index 3", ":index 2", ":4: :index is 2 after 2: the lines must be in the order of events"),
    ],
)
def test_member_that_would_be_misread_is_refused(tmp_path, form, old, new, problem):
    write, get = (":write", ":read") if form == "jepsen" else (":put", ":get")
    text = maps([*succeeds(write, "1 :key 7"), *succeeds(get, "nil :key 7", "2 :key 7")])

    with pytest.raises(BadHistory, match=problem):
        read(tmp_path, text.replace(old, new), form)


def test_further_members_are_ignored(tmp_path):
    text = maps(succeeds(":write", '1 :node "n1" :Value 2')).replace(":index 0", ":index -1")
    text = text.replace(":index 1", ":index -1")

    assert [op.value for op in read(tmp_path, text).operations] == [1]


def timed_map(process, event, time):
    return f"{{:process {process}, :type {event}, :f :read, :value nil, :time {time}}}\n"


def map_timed_in_seconds(process, event, time):
    return timed_map(process, event, 1.7e9 + time / 1_000)


def timed_log_line(process, event, time):
    return f"2025-01-01 10:00:01,{time:03}\tINFO\tjepsen.print: {process}\t{event}\t:read\tnil\n"


@pytest.mark.parametrize("timed", [timed_map, map_timed_in_seconds, timed_log_line])
def test_joined_logs_are_refused_but_time_may_go_back_a_little(tmp_path, timed):
    def history(*spans):
        pairs = (timed(at, ":invoke", began) + timed(at, ":ok", ended) for at, (began, ended) in enumerate(spans))
        return read(tmp_path, "".join(pairs))

    assert len(history((10, 20), (30, 40), (28, 30)).operations) == 3
    with pytest.raises(BadHistory, match=":8: by its time, it ended before line 3 began"):
        history((10, 20), (30, 40), (28, 30), (21, 29))


def test_porcupine_value_zero_is_not_absent(tmp_path):
    (put,) = read(tmp_path, maps(succeeds(":put", "0 :key 1")), "porcupine-kv").operations
    assert put.value == 0
