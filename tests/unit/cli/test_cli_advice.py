"""How `kv` prints the advice of an error: as lines for people, and its commands as JSON."""

import json
from pathlib import Path

import click
import pytest

from kvcli import main
from kvcli.catalog import CHANGES, WRITE_NOTHING
from kvcli.reference import walk
from kvcluster.advice import advise, cluster_command, connect_command
from kvstore.errors import LocalError

UP = "kv cluster up n2 --dir 'a b'"
CONNECT = "eval \"$(kv cluster env --dir 'a b')\""


def fail_with(error, monkeypatch):
    def fail():
        raise error

    monkeypatch.delenv("KV_OUTPUT", raising=False)
    monkeypatch.setattr("kvcli.commands.status.show_cluster", fail)


@pytest.mark.parametrize("kind", [LocalError, click.UsageError, KeyboardInterrupt])
@pytest.mark.parametrize("line", ["status", "status -o json", "-o json status"])
def test_commands_are_printed_as_text_and_in_json_mode_as_data(kind, line, monkeypatch, capsys):
    error = advise(kind("refused"), "n2 is down")
    advise(error, "start it", cluster_command(Path("a b"), "up", "n2"), connect_command(Path("a b")))
    fail_with(error, monkeypatch)

    assert main.run(line.split()) != 0

    printed = capsys.readouterr()
    lines = printed.err.splitlines()
    if "json" in line:
        assert json.loads(lines.pop()) == {"advice": [UP, CONNECT]}
    assert lines[-2:] == ["    n2 is down", f"    start it: {UP}; then: {CONNECT}"]
    assert printed.out == ""


def test_advice_without_commands_prints_no_document(monkeypatch, capsys):
    fail_with(advise(LocalError("refused"), "n2 is down"), monkeypatch)

    main.run(["status", "-o", "json"])

    assert capsys.readouterr().err == "kv: refused\n    n2 is down\n"


@pytest.mark.parametrize(
    ("line", "may_write"),
    [("chaos run", False), ("chaos odds", False), ("cluster up", False), ("get k", False), ("member list", False),
     ("put k v", True), ("member remove n1", True), ("lock k -- true", True), ("bench put", True)],
)  # fmt: skip
def test_interrupt_warns_of_a_write_only_in_commands_that_write(line, may_write, monkeypatch, capsys):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    command = next(command for path, command, _ in reversed(list(walk())) if f"{line} ".startswith(f"{path} "))
    monkeypatch.setattr(command, "callback", interrupt)

    assert main.run(line.split()) == 130

    warning = " A write in progress may have taken effect, or may still." if may_write else ""
    assert capsys.readouterr().err == f"kv: interrupted.{warning}\n"


def test_commands_that_write_nothing_exist_and_change_only_local_files_or_processes():
    assert {path for path, _, _ in walk()} >= WRITE_NOTHING

    groups = {path.split()[0] for path in CHANGES if {path, path.split()[0]} & WRITE_NOTHING}
    assert groups == {"cert", "cluster", "keyring", "snapshot"}
