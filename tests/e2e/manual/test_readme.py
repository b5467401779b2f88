"""The README's examples and the tour run from top to bottom on real nodes, and leave none running."""

import re
from pathlib import Path

import pytest

from kvcli.help.examples import EXAMPLES
from tests.support.pages import blocks, run_commands

# This block is not run here: test_quickstart.py covers it.
SET_UP_SCRIPT = "./cluster/quickstart.sh"


def transcript() -> list[tuple[str, str]]:
    """Each command of the README's session, with the first line of its output."""
    (text,) = (block.text for block in blocks("README.md") if block.language == "console" and block.reason is None)
    return re.findall(r"(?m)^\$ (.+)\n([^$\n]*)", text)


def comparable(output: str) -> str:
    """Its first line, without what depends on the election and on timing."""
    return re.sub(r"receipt \S+|\bn[12]\b|[23] \(2 needed", "*", output.partition("\n")[0])


@pytest.mark.long
def test_the_examples_of_kv_help_run_in_sequence(tmp_path: Path) -> None:
    commands = [example.command for example in EXAMPLES[""]]

    *_, put_and_get, _ = run_commands([*commands, "kv cluster down --purge"], tmp_path)

    written, value = put_and_get.strip().splitlines()
    assert written.startswith("revision 1, level quorum")
    assert value == "hello"


@pytest.mark.long
def test_the_tour_runs_from_top_to_bottom(tmp_path: Path) -> None:
    texts = [block.text for block in blocks("README.md") if block.language == "sh" and block.reason is None]
    assert texts[0].startswith(SET_UP_SCRIPT)
    texts += [block.text for block in blocks("docs/start/tour.md")]
    (code,) = (block.text for block in blocks("README.md") if block.language == "python")
    texts.insert(2, f"python - <<'EOF'\n{code}\nEOF")
    texts[2:2] = [f"! {command}" if shown.startswith("kv: ") else command for command, shown in transcript()]

    outputs = run_commands(texts[1:], tmp_path)
    started, *session, program, written, locked, failover, grown, minority, odds, simulated = outputs

    assert list(map(comparable, session)) == [comparable(shown) for _, shown in transcript()]
    assert "n3 is ready" in started
    assert program == "green\n"
    assert "hello" in written
    assert "level all, acknowledged by 3" in written
    assert "exit code 1" in written
    assert "my fencing token is" in locked
    assert "exit code 4: the lock is taken" in locked
    assert "killed the leader, n" in failover
    assert "still held" in failover
    assert "added n5" in grown
    assert "pending, receipt n" in grown
    assert "level quorum, acknowledged by 3 (3 needed)" in grown
    assert "exit code 4: refused" in grown
    assert "exit code 4" in minority
    assert "receipt n" in minority
    assert "words" in minority.partition("receipt n")[2]
    assert re.findall(r"[\d.]+h\b", odds) == ["2.6h", "5.2h"]
    assert "Passed: every guarantee held in 10 runs" in simulated
    assert not (tmp_path / "demo").exists()
