"""A terminal, and a shell with job control on it that runs one job: python -m tests.support.cli.terminal COMMAND...

The shell prints the job's state changes on the terminal, and continues it in the foreground whenever it has stopped.
"""

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Self


def shell(command: Sequence[str]) -> None:
    """Run `command` as a foreground job, and report when it stops or ends."""
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    job = subprocess.Popen(command, process_group=0, restore_signals=True, preexec_fn=_restore_sigttou)
    while True:
        os.tcsetpgrp(0, job.pid)
        os.killpg(job.pid, signal.SIGCONT)
        print("<the job has the terminal>", flush=True)

        _, status = os.waitpid(job.pid, os.WUNTRACED)
        owner = "the job's" if os.tcgetpgrp(0) == job.pid else "another's"
        os.tcsetpgrp(0, os.getpgrp())
        if not os.WIFSTOPPED(status):
            return print(f"<ended {os.waitstatus_to_exitcode(status)}, the terminal was {owner}>", flush=True)
        print(f"<stopped, the terminal was {owner}>", flush=True)


def _restore_sigttou() -> None:
    signal.signal(signal.SIGTTOU, signal.SIG_DFL)


class JobTerminal:
    """Runs a command under that shell on a pseudo-terminal, and lets a test type and read there."""

    def __init__(self, *command: str) -> None:
        self._terminal, shell_end = pty.openpty()  # pty.fork could deadlock, because this process has threads
        self._shell = subprocess.Popen([sys.executable, "-m", __name__, *command], stdin=shell_end)
        os.close(shell_end)
        self.shown = ""
        self._seen = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._terminal)  # hangs up, which ends all processes on the terminal
        self._shell.wait()

    def type(self, text: str) -> None:
        """Send keystrokes. The terminal interprets control characters."""
        os.write(self._terminal, text.encode())

    def expect(self, text: str, within_s: float = 30.0) -> None:
        """Wait until `text` appears after the previously expected text."""
        deadline = time.monotonic() + within_s
        while (at := self.shown.find(text, self._seen)) < 0:
            ready, _, _ = select.select([self._terminal], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, (text, self.shown)
            try:
                self.shown += os.read(self._terminal, 4_096).decode()
            except OSError:  # no process has the terminal open any more
                raise AssertionError((text, self.shown)) from None
        self._seen = at + len(text)


if __name__ == "__main__":
    os.login_tty(sys.stdin.fileno())
    shell(sys.argv[1:])
