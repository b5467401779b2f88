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
    """What runs on the terminal."""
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
    """Simulates a user at that terminal."""

    def __init__(self, *command: str) -> None:
        self.pid, self._terminal = pty.fork()
        if self.pid == 0:
            os.execv(sys.executable, [sys.executable, "-m", "tests.support.cli.terminal", *command])
        self.shown = ""
        self._seen = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._terminal)  # the end of everything that runs on it
        os.waitpid(self.pid, 0)

    def type(self, text: str) -> None:
        """As it comes from the keyboard: control characters are what the terminal makes of them."""
        os.write(self._terminal, text.encode())

    def expect(self, text: str, within_s: float = 30.0) -> None:
        """Waits until `text` is shown behind what was seen before."""
        deadline = time.monotonic() + within_s
        while (at := self.shown.find(text, self._seen)) < 0:
            ready, _, _ = select.select([self._terminal], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, (text, self.shown)
            try:
                self.shown += os.read(self._terminal, 4_096).decode()
            except OSError:  # everybody has left
                raise AssertionError((text, self.shown)) from None
        self._seen = at + len(text)


if __name__ == "__main__":
    shell(sys.argv[1:])
