"""The README's first program and the tour run from top to bottom on real nodes, and leave none running."""

from pathlib import Path

from tests.support.pages import blocks, run_commands

# This block is not run here: test_quickstart.py covers it.
SET_UP_SCRIPT = "./cluster/quickstart.sh"


def test_the_tour_runs_from_top_to_bottom(tmp_path: Path) -> None:
    texts = [block.text for block in blocks("README.md") if block.language == "sh" and block.reason is None]
    assert texts[0].startswith(SET_UP_SCRIPT)
    texts += [block.text for block in blocks("docs/start/tour.md")]
    (code,) = (block.text for block in blocks("README.md") if block.language == "python")
    texts.insert(2, f"python - <<'EOF'\n{code}\nEOF")
    started, program, written, locked, failover, minority, simulated = run_commands(texts[1:], tmp_path)
    assert "n3 is ready" in started
    assert program == "green\n"
    assert "hello" in written
    assert "exit code 1" in written
    assert "my fencing token is" in locked
    assert "exit code 4: the lock is taken" in locked
    assert "killed the leader, n" in failover
    assert "still held" in failover
    assert "exit code 4" in minority
    assert "receipt n" in minority
    assert "words" in minority.partition("receipt n")[2]
    assert "Passed: every guarantee held in 10 runs" in simulated
    assert not (tmp_path / "demo" / "n1").exists()
