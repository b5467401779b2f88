"""`kv shell` without a cluster: line parsing, history, and exit codes of scripts."""

import importlib
import io
import os
import stat
import sys
from pathlib import Path

import pytest

from kvcli import limits, main
from kvcli.exit_codes import Exit
from kvcli.output import Mode
from kvcli.shell import history
from kvcli.shell.script import run_script
from kvcli.shell.session import ExitShell, Session, complete, here_document
from kvstore.errors import LocalError


@pytest.fixture
def session() -> Session:
    return Session([], ("http://127.0.0.1:1",))


class ScriptRunner:
    """Runs shell lines with fake commands: `false` exits with 4, and every other command succeeds."""

    def __init__(self, session: Session, patch: pytest.MonkeyPatch) -> None:
        self.session = session
        self.ran: list[list[str]] = []
        self.read: list[bytes] = []
        self.levels: list[object] = []
        patch.setattr(main, "run", self._run)

    def _run(self, arguments: list[str], default_map: object) -> int:
        words = list(arguments)[2:]  # without --endpoints
        self.ran.append(words)
        self.levels.append(default_map)
        self.read.append(sys.stdin.buffer.read())
        return 4 if words[-1] == "false" else 0

    def __call__(self, text: str) -> int:
        return run_script(self.session, io.BytesIO(text.encode()))


@pytest.fixture
def script(session: Session, monkeypatch: pytest.MonkeyPatch) -> ScriptRunner:
    return ScriptRunner(session, monkeypatch)


class TestScripts:
    def test_lines_are_split_like_shell_words(self, script: ScriptRunner) -> None:
        assert script("put 'a b' \"c d\"\n\n# nothing\nkv get 'a b'  # read it\n") == Exit.OK
        assert script.ran == [["put", "a b", "c d"], ["get", "a b"]]

    @pytest.mark.parametrize(
        ("line", "word"),
        [
            ("put k team#1", "team#1"),
            ("put k http://host/a#part # a comment's end", "http://host/a#part"),
            ("put k '#a'# #b", "#a#"),
            ("put k '' #'c", ""),
            ("put k \\#a", "#a"),
            ("put k \\ #a", " #a"),
            ('put k "a #b"', "a #b"),
            ("put k a\t#b", "a"),
            ("put k a # txn <<END", "a"),
        ],
    )
    def test_a_comment_begins_where_a_word_begins(self, line: str, word: str, script: ScriptRunner) -> None:
        assert script(f"{line}\nget k\n") == Exit.OK
        assert script.ran == [["put", "k", word], ["get", "k"]]

    def test_script_stops_at_the_first_failing_line(
        self, script: ScriptRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert script("get a\nget false\nget b\n") == 4
        assert len(script.ran) == 2
        assert "line 2 failed with exit code 4" in capsys.readouterr().err

    def test_continuing_script_exits_with_the_first_failure_code(self, script: ScriptRunner) -> None:
        assert script(".continue on\nget false\nnonsense 'quote\nget b\n") == 4
        assert script.ran[-1] == ["get", "b"]

    def test_commands_do_not_read_the_script(self, script: ScriptRunner) -> None:
        assert script("put k -\nget k\n") == Exit.OK
        assert script.read == [b"", b""]

    def test_here_document_becomes_the_standard_input_of_a_command(self, script: ScriptRunner) -> None:
        assert script("txn <<END\nvalue('a') = 'b'\n\nEND\nget k\n") == Exit.OK
        assert script.ran == [["txn"], ["get", "k"]]
        assert script.read[0] == b"value('a') = 'b'\n\n"

    def test_command_with_an_unterminated_here_document_is_not_run(
        self, script: ScriptRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert script(".continue on\ntxn <<END\n\nput a b") == Exit.INVALID
        assert script.ran == []
        assert "add a line with only END" in capsys.readouterr().err

    def test_leaving_the_shell_ends_the_script(self, script: ScriptRunner) -> None:
        assert script("get a\n.exit\nget b\n") == Exit.OK
        assert len(script.ran) == 1

    def test_endless_line_is_not_read_into_memory(self, script: ScriptRunner, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(limits, "SHELL_LINE_BYTES_MAX", 100)
        assert script("get a\nput k " + "x" * 500) == Exit.INVALID
        assert len(script.ran) == 1

    def test_unclosed_quote_is_an_error(self, script: ScriptRunner, capsys: pytest.CaptureFixture[str]) -> None:
        assert script("get 'a\n") == Exit.USAGE
        assert "quote as in a shell" in capsys.readouterr().err


class TestBuiltins:
    def test_shell_level_is_passed_to_commands_that_accept_it(
        self, script: ScriptRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        script(".level one\nget k\nlease list\ntxn\nbench put\n.level default\nget k\n")
        assert script.levels == [
            {"get": {"level": "one"}},
            {},
            {},
            {"bench": {"put": {"level": "one"}}},
            {},
        ]
        assert "txn does not support level one" in capsys.readouterr().err

    def test_output_and_endpoints_are_passed_as_global_options(self, session: Session) -> None:
        session.run(".output json")
        session.run(".endpoints a:1,b:2")
        assert session.arguments() == ["--endpoints", "http://a:1,http://b:2", "-o", Mode.JSON]

    def test_timing_prints_milliseconds(self, script: ScriptRunner, capsys: pytest.CaptureFixture[str]) -> None:
        script(".timing on\nget k\n")
        assert " ms\n" in capsys.readouterr().err

    @pytest.mark.parametrize(
        ("line", "message"),
        [
            (".levle one", "Did you mean '.level'?"),
            (".level onne", "Did you mean 'one'?"),
            (".output jsn", "Did you mean 'json'?"),
            (".timing maybe", "one of on, off"),
            (".endpoints ftp://x", "not an endpoint"),
            ("shell", "already in a shell"),
        ],
    )
    def test_invalid_builtin_use_is_reported(
        self, line: str, message: str, session: Session, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert session.run(line) == Exit.USAGE
        assert message in capsys.readouterr().err

    def test_help_lists_all_builtins(self, session: Session, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
        assert session.run(".help") == Exit.OK
        output = capsysbinary.readouterr().out.decode()
        assert all(name in output for name in session.dots)

    @pytest.mark.parametrize("line", [".exit", "exit", "quit"])
    def test_exit_commands_leave_the_shell(self, line: str, session: Session) -> None:
        with pytest.raises(ExitShell):
            session.run(line)

    @pytest.mark.parametrize(
        ("line", "found"),
        [
            ("txn <<END", ("txn", "END")),
            ("txn --level all << X", ("txn --level all", "X")),
            ("put k <<", None),
            ("put k '<< a b'", None),
            ("<<END", None),
        ],
        ids=["plain", "with an option", "no delimiter", "quoted", "no command"],
    )
    def test_here_documents_are_parsed(self, line: str, found: object) -> None:
        assert here_document(line) == found


class TestHistory:
    @pytest.mark.parametrize(
        ("line", "is_saved"),
        [
            ("put a b", True),
            (" put a b", False),
            ("", False),
            ("user add x --new-password-file y", False),
            ("token --user root", False),
            ("put app/SECRET x", False),
        ],
    )
    def test_history_omits_lines_that_must_not_be_saved(self, line: str, is_saved: bool) -> None:
        assert history.worth_keeping(line) is is_saved

    def test_history_file_is_private_and_bounded(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        monkeypatch.setattr(limits, "SHELL_HISTORY_LINES_MAX", 3)
        file = history.path()
        assert file == tmp_path / "kv" / "history"

        file.parent.mkdir()
        file.write_text("+1\n+2\n+3\n+4\n")
        file.chmod(0o644)

        history.prepare(file)
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert file.read_text() == "+3\n+4\n"

    def test_relative_history_path_is_ignored(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("XDG_STATE_HOME", "somewhere")
        assert history.path() == Path.home() / ".local/state/kv/history"


class TestCompletion:
    @pytest.mark.parametrize(
        ("line", "offered"),
        [
            ("mem", ["member"]),
            ("kv mem", ["member"]),
            ("lease keep", ["keep-alive"]),
            ("get k --level q", ["quorum"]),
            ("get k -o j", ["json"]),
            (".lev", [".level"]),
            (".level ", ["one", "quorum", "all", "default"]),
            (".output ra", ["raw"]),
            ("put 'not closed", []),
            (".exit now", []),
        ],
        ids=lambda value: ",".join(value) if isinstance(value, list) else None,
    )
    def test_completion_offers_candidates(self, line: str, offered: list[str], session: Session) -> None:
        assert [item.value for item in complete(session, line)[1]] == offered

    def test_completion_is_silent_when_the_cluster_is_unreachable(
        self, session: Session, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert complete(session, "get ")[1] == []
        assert capsys.readouterr() == ("", "")


def test_missing_library_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "prompt_toolkit", None)
    monkeypatch.delitem(sys.modules, "kvcli.shell.typed", raising=False)
    with pytest.raises(LocalError, match=r"pip install .*prompt-toolkit\. "):
        importlib.import_module("kvcli.shell.typed")


def test_colour_can_be_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    from kvcli import output

    monkeypatch.setattr("sys.stdout", os.fdopen(os.dup(1), "w"))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert not output.colourless()

    monkeypatch.setenv("NO_COLOR", "1")
    assert output.colourless()
