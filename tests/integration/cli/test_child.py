"""A child command that runs while a lock is held: its process group, signals, loss of the lock, and the terminal."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from kvcli.process.child import run_while_held
from kvcli.process.terminal import Terminal, members
from tests.support.cli.terminal import JobTerminal
from tests.support.fakes.held_lock import FakeHeldLock
from tests.support.steady import wait_for
from tests.support.threads import process_without_main_thread

PATIENCE_S = 30.0


@pytest.fixture(autouse=True)
def default_signal_handlers() -> Iterator[None]:
    """Restores the default handlers of SIGHUP, SIGQUIT, SIGTSTP and SIGINT.

    A test run in the background or under nohup may ignore these signals, and its children would inherit that.
    """
    before = {
        number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP)
    }
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        before[signal.SIGINT] = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


async def run(*command: str, held: FakeHeldLock | None = None, **environment: str) -> int:
    return await asyncio.wait_for(run_while_held(command, environment, held or FakeHeldLock(), "the lock"), PATIENCE_S)


def process_state(pid: Path) -> str:
    """The state of the process whose pid is in the file; empty if there is no such process."""
    try:
        return Path(f"/proc/{pid.read_text().strip()}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return ""


def has_ended(pid: Path) -> bool:
    """Whether the process is gone or a zombie."""
    return process_state(pid) in ("", "Z")


async def test_command_started_during_shutdown_does_not_outlive_the_parent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    popen = subprocess.Popen

    def popen_then_terminate(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        child = popen(*arguments, **options)
        os.kill(os.getpid(), signal.SIGTERM)  # the child runs, but the parent has no handle on it yet
        return child

    monkeypatch.setattr(subprocess, "Popen", popen_then_terminate)
    before = signal.getsignal(signal.SIGTERM)
    assert await run("sleep", "600") == 128 + signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) is before  # so the release can be interrupted as usual


async def test_exit_code_of_the_command_is_propagated() -> None:
    assert await run("sh", "-c", 'exit "$CODE"', CODE="7") == 7
    assert await run("sh", "-c", "kill -KILL $$") == 128 + signal.SIGKILL


@pytest.mark.parametrize("name", ["TERM", "HUP", "INT", "QUIT"])
async def test_signal_reaches_the_command_and_its_descendants(name: str, tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    # A shell's background processes ignore SIGINT and SIGQUIT.
    script = f"sleep 600 & echo $! > {pid}; kill -{name} $PPID; wait; exec sleep 600"
    assert await run("sh", "-c", script) == 128 + signal.Signals[f"SIG{name}"]
    assert has_ended(pid)


async def test_command_may_handle_signals_itself() -> None:
    # SIGHUP: read the settings again.
    script = "trap 'again=1' HUP; kill -HUP $PPID; while [ -z \"$again\" ]; do sleep 0.01; done; exit 3"
    assert await run("sh", "-c", script) == 3


@pytest.mark.usefixtures("no_child_stalls")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGHUP, 128 + signal.SIGHUP), (signal.SIGCONT, 3)])
async def test_stopped_command_receives_forwarded_signals(
    number: int, code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Terminal, "ours", lambda: None)
    pid = tmp_path / "pid"
    running = asyncio.create_task(run("sh", "-c", f"echo $$ > {pid}; kill -STOP $$; exit 3"))
    async with asyncio.timeout(PATIENCE_S):
        while not (pid.exists() and pid.read_text() and process_state(pid) == "T"):
            await asyncio.sleep(0.01)

    os.kill(os.getpid(), number)
    assert await running == code


async def test_run_waits_for_all_descendants_of_the_command(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    gate = tmp_path / "gate"
    done = tmp_path / "done"
    os.mkfifo(gate)
    running = asyncio.create_task(run("sh", "-c", f"(read line < {gate}; echo $line > {done}) & exit 3"))
    output = ""
    async with asyncio.timeout(PATIENCE_S):
        while "sh has exited; the lock is held until its child processes exit" not in output:
            await asyncio.sleep(0.01)
            output += capfd.readouterr().err
            assert not running.done(), (running.result(), output)

    gate.write_text("work\n")
    assert await running == 3
    assert done.read_text() == "work\n"


async def test_losing_the_lock_ends_the_command_and_its_descendants(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Another client may hold the lock already, so the usual grace period does not apply.
    monkeypatch.setattr("kvcli.process.child.CHILD_GRACE_S_MAX", 600.0)
    pid = tmp_path / "pid"
    held = FakeHeldLock(0.0)
    script = f"trap '' TERM; sleep 600 & echo $! > {pid}; wait"  # both processes ignore SIGTERM
    popen = subprocess.Popen

    def popen_and_wait_for_descendant(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        """The lock is lost from the start, so the signal could otherwise arrive before the shell has set its trap."""
        child = popen(*arguments, **options)
        wait_for(lambda: pid.exists() and pid.read_text())
        return child

    monkeypatch.setattr(subprocess, "Popen", popen_and_wait_for_descendant)

    assert await run("sh", "-c", script, held=held) == 5
    assert has_ended(pid)
    assert "the lock is lost; terminating sh" in capfd.readouterr().err


async def test_command_ends_before_the_lease_can_expire() -> None:
    held = FakeHeldLock(10.0, passing=True)
    assert await run("sleep", "600", held=held) == 5
    assert held.remaining_s == pytest.approx(2.0)


RUNNER_PROGRAM = """
import asyncio, sys
from kvcli.process.child import run_while_held
from tests.support.fakes.held_lock import FakeHeldLock
held = FakeHeldLock(float(sys.argv[1]), passing=sys.argv[1] != "60")
sys.exit(asyncio.run(run_while_held(sys.argv[2:], {}, held, "the lock")))
"""
READER_PROGRAM = """
import os, signal
signal.signal(signal.SIGINT, signal.SIG_DFL)  # input() may miss one that comes just before it waits
for line in iter(input, "end"):
    print(f"<got {line}, {'in' if os.tcgetpgrp(0) == os.getpgrp() else 'not in'} the foreground>", flush=True)
"""


def runner_command(*command: str, held_s: int = 60) -> Sequence[str]:
    return sys.executable, "-c", RUNNER_PROGRAM, str(held_s), *command


def test_command_is_signalled_when_the_parent_is_killed() -> None:
    script = "trap 'echo terminated; exit' TERM; echo begun; while :; do sleep 0.01; done"
    with subprocess.Popen(runner_command("sh", "-c", script), stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "begun\n"
        running.kill()
        assert running.stdout.read() == "terminated\n"


def test_terminal_input_suspend_and_interrupt_reach_the_command() -> None:
    with JobTerminal(*runner_command(sys.executable, "-c", READER_PROGRAM)) as tty:
        tty.type("one\n")
        tty.expect("<got one, in the foreground>")

        for _ in range(2):
            tty.type("\x1a")  # Ctrl-Z
            tty.expect("<stopped, the terminal was the job's>")
            tty.type("two\n")
            tty.expect("<got two, in the foreground>")

        tty.type("\x03")  # Ctrl-C
        tty.expect("<ended 130, the terminal was the job's>")


def test_background_output_to_a_terminal_does_not_stop_the_parent() -> None:
    with JobTerminal("sh", "-c", 'stty tostop; exec "$@"', "sh", *runner_command("sleep", "600", held_s=10)) as tty:
        tty.expect("the lock is lost; terminating sleep")
        tty.expect("<ended 5")
        assert "<stopped" not in tty.shown


def test_ctrl_c_also_reaches_the_calling_script() -> None:
    script = '"$@"; echo went on'
    with JobTerminal("sh", "-c", script, "sh", *runner_command(sys.executable, "-c", READER_PROGRAM)) as tty:
        tty.type("one\n")
        tty.expect("<got one, in the foreground>")
        tty.type("\x03")
        tty.expect("<ended")
        assert "went on" not in tty.shown


def test_command_in_a_pipeline_does_not_take_the_terminal() -> None:
    script = '"$@" | (read line < /dev/tty; echo "<read $line>"; cat)'
    with JobTerminal(
        "sh", "-c", script, "sh", *runner_command("sh", "-c", "echo begun > /dev/tty; exec sleep 600")
    ) as tty:
        tty.expect("begun")
        tty.type("a page\n")
        tty.expect("<read a page>")

        tty.type("\x1a")
        tty.expect("<stopped")
        tty.expect("<the job has the terminal>")
        tty.type("\x03")
        tty.expect("<ended")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows such a process as a zombie")
def test_command_is_in_its_group_until_its_last_thread_has_exited() -> None:
    with process_without_main_thread() as child:
        assert list(members(child.pid)) == [child.pid]

        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert list(members(child.pid)) == []
