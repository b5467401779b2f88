"""How `kv` prints the advice of an error: as lines for people, and its commands as JSON."""

import json
from pathlib import Path

import click
import pytest

from kvcli import main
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
