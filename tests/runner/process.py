"""The process of one stage, with its temporary folder and its output."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.runner.stages import SCRATCH, Size, Stage

EXIT_S_MAX: Final = 20.0
"""How long processes get to exit, after an interrupt or at the end of their stage."""
SILENCE_S_MAX: Final = {Size.SHORT: 900.0, Size.WIDE: 900.0, Size.LONG: 7_200.0}
"""A stage that prints nothing for this long has hung. It is well above the time limit of a single test."""
_STACKS_S: Final = 3.0  # for all processes of a hung stage to print their stacks
_POLL_S: Final = 0.1


def _environment(stage: Stage, scratch: Path) -> dict[str, str]:
    # What a terminal or a build machine sets must decide nothing. And hundreds of processes share compiled modules.
    dropped = ("PYTHONPATH", "PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE")
    environment = {name: value for name, value in os.environ.items() if name not in dropped}
    if not stage.downloads:  # loading all CA certificates takes a tenth of each process's start
        environment |= {"SSL_CERT_FILE": "/nonexistent", "SSL_CERT_DIR": "/nonexistent"}
    if not stage.is_pytest:  # pytest enables it without this variable, which its children would inherit
        environment["PYTHONFAULTHANDLER"] = "1"
    return environment | {"TMPDIR": str(scratch)}


class StageProcess:
    """Starts `stage` in a process group of its own. Its output goes to a file until `wait` prints it."""

    def __init__(self, stage: Stage, root: Path, *, background: bool = False) -> None:
        self._stage = stage
        self.scratch = Path(tempfile.mkdtemp())
        self.scratch.chmod(0o711)  # PostgreSQL runs as a user of its own, in a folder below
        self._output = self.scratch / "output.txt"
        self.command = [argument.replace(SCRATCH, str(self.scratch)) for argument in stage.command]
        self._started_at = time.time()
        with self._output.open("ab") as output:
            self._process = subprocess.Popen(
                ["nice", "-n", "10", *self.command] if background else self.command,
                cwd=root,
                env=_environment(stage, self.scratch),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )

    def wait(self, is_interrupted: Callable[[], bool]) -> int:
        """Print the output until the process has ended, and return its exit status. A hung stage is aborted.

        Raises InterruptedError once `is_interrupted` returns True.
        """
        silence_s_max = SILENCE_S_MAX[self._stage.size]
        hung_at = time.monotonic() + silence_s_max
        with self._output.open("rb") as output:
            while not is_interrupted():
                status = self._process.poll()
                if (self._stage.shows_progress or status) and (text := output.read()):
                    sys.stdout.buffer.write(text)
                    sys.stdout.buffer.flush()
                    hung_at = time.monotonic() + silence_s_max
                if status is not None:
                    return status

                if time.monotonic() >= hung_at:
                    print(f"\nThe stage has printed nothing for {silence_s_max:g} s. Its stacks:", flush=True)
                    self._abort()
                time.sleep(_POLL_S)
        raise InterruptedError

    def _abort(self) -> None:
        """End the stage with SIGABRT. Python then prints the stack of each thread, even if it is stuck in C."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGABRT)
        time.sleep(_STACKS_S)
        self.stop()

    @property
    def seconds(self) -> int:
        """The time from the start to the last output. A background stage may have ended long before `wait`."""
        return max(0, round(self._output.stat().st_mtime - self._started_at))

    @property
    def last_line(self) -> str:
        """The last line of the output."""
        return self._output.read_text(encoding="utf-8", errors="replace").rstrip().rpartition("\n")[2]

    def stop(self) -> None:
        """Interrupt the stage, so that its tests stop what they have started. Kill what is left of its group."""
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(self._process.pid, signal.SIGINT)
            self._process.wait(EXIT_S_MAX)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def left_behind(self) -> list[str]:
        """The processes that still use the temporary folder: a test has started them, and not stopped them."""
        deadline = time.monotonic() + EXIT_S_MAX
        while (found := self._users_of_scratch()) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return found

    def _users_of_scratch(self) -> list[str]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            command = folder = ""
            with suppress(OSError):  # it has exited, or belongs to another user
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                folder = os.readlink(process / "cwd")
            if str(self.scratch) in f"{command} {folder}":
                found.append(f"{process.name} {command}")
        return found

    def remove_scratch(self) -> None:
        """Delete the temporary folder."""
        shutil.rmtree(self.scratch, ignore_errors=True)
