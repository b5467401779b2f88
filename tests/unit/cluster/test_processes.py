"""A process is identified by pid, start time and boot id, so that a signal never reaches an unrelated one."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvcluster import processes
from kvcluster.processes import Process
from tests.support.steady import PATIENCE_S
from tests.support.threads import process_without_main_thread


@pytest.fixture(autouse=True, params=["proc", "ps"])
def _source_of_states(request, monkeypatch):
    if request.param == "ps":
        if not os.path.exists("/bin/ps"):
            pytest.skip("ps is not installed")
        monkeypatch.setattr(processes, "_HAS_PROC", False)
        monkeypatch.delattr(os, "pidfd_open", raising=False)


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    """A process that has answered once, so `--stalls` has finished pausing and resuming it."""
    program = "import signal; print(input(), flush=True); signal.pause()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as started:
        started.stdin.write(b"ready\n")
        started.stdin.flush()
        assert started.stdout.readline() == b"ready\n"

        yield started
        started.kill()


def identify(child: subprocess.Popen[bytes]) -> Process:
    process = processes.identify(child.pid)
    assert process is not None
    assert process.started > 1
    return process


@pytest.mark.usefixtures("no_child_stalls")
def test_process_state_follows_pause_and_resume(child: subprocess.Popen[bytes]) -> None:
    process = identify(child)
    assert processes.state(process) == "running"

    assert processes.send(process, signal.SIGSTOP)
    os.waitpid(child.pid, os.WUNTRACED)
    assert processes.state(process) == "paused"

    assert processes.send(process, signal.SIGCONT)
    os.waitpid(child.pid, os.WCONTINUED)
    assert processes.state(process) == "running"


def test_unreaped_killed_process_is_dead(child: subprocess.Popen[bytes]) -> None:
    process = identify(child)
    assert processes.send(process, signal.SIGKILL)
    assert processes.wait_dead(process, timeout_s=5)
    assert processes.state(process) == "dead"
    assert not processes.send(process, signal.SIGKILL)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows such a process as a zombie")
@pytest.mark.parametrize("_source_of_states", ["proc"], indirect=True)
def test_process_runs_until_its_last_thread_has_exited() -> None:
    with process_without_main_thread() as child:
        process = identify(child)
        assert processes.state(process) == "running"
        assert not processes.wait_dead(process, timeout_s=0)

        assert processes.send(process, signal.SIGKILL)
        assert processes.wait_dead(process, timeout_s=PATIENCE_S)
        assert child.poll() == -signal.SIGKILL


def test_waiting_for_a_live_process_times_out(child: subprocess.Popen[bytes]) -> None:
    assert not processes.wait_dead(identify(child), timeout_s=0)


@pytest.mark.parametrize("change", [{"started": 1}, {"boot": "another"}], ids=["another start time", "another boot"])
def test_a_reused_pid_is_never_signalled(child: subprocess.Popen[bytes], change: dict[str, int | str]) -> None:
    process = identify(child)
    unrelated = Process(**(process._asdict() | change))

    assert processes.state(unrelated) == "dead"
    assert not processes.send(unrelated, signal.SIGKILL)
    assert processes.wait_dead(unrelated, timeout_s=5)
    assert processes.state(process) == "running"


def test_a_pid_that_a_thread_has_taken_is_dead() -> None:
    with ThreadPoolExecutor(1) as pool:
        former = Process(pool.submit(threading.get_native_id).result(), started=1, boot="another")

        assert not processes.send(former, signal.SIGCONT)
        assert processes.wait_dead(former, timeout_s=0)


def test_unused_pid_is_dead(child: subprocess.Popen[bytes]) -> None:
    process = identify(child)
    child.kill()
    child.wait()

    assert processes.identify(child.pid) is None
    assert processes.state(process) == "dead"
    assert not processes.send(process, signal.SIGKILL)
