"""Job control on the controlling terminal, for a command that runs in its own process group."""

import os
import signal
import stat
import termios
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, Self

_HAS_PROC: Final = os.path.exists("/proc/self/stat")


class Terminal:
    """The controlling terminal. It is read by one process group at a time, the one in its foreground, and that group
    gets what Ctrl-C and Ctrl-Z send.

    Until `close` we are not stopped for writing to it or changing it from the background.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._modes: list[Any] = termios.tcgetattr(descriptor)
        self._previous_ttou_handler = signal.signal(signal.SIGTTOU, signal.SIG_IGN)

    @classmethod
    def ours(cls) -> Self | None:
        """The controlling terminal, or None in a service or cron job."""
        try:
            return cls(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
        except OSError, termios.error:
            return None

    def close(self) -> None:
        """Close the terminal."""
        signal.signal(signal.SIGTTOU, self._previous_ttou_handler)
        os.close(self._descriptor)

    def is_foreground(self, group: int) -> bool:
        """Whether `group` is in its foreground."""
        try:
            return os.tcgetpgrp(self._descriptor) == group
        except OSError:  # it has been closed
            return False

    def set_foreground(self, group: int) -> None:
        """Puts `group` into its foreground."""
        with suppress(OSError):
            os.tcsetpgrp(self._descriptor, group)

    def restore(self) -> None:
        """Restore the terminal's modes, which a killed program could not do."""
        with suppress(termios.error):
            termios.tcsetattr(self._descriptor, termios.TCSADRAIN, self._modes)


def in_pipeline() -> bool:
    """Whether others of our group may want the terminal, as `less` does behind a pipe."""
    if not _piped(0) and not _piped(1):
        return False
    return not _HAS_PROC or any(pid != os.getpid() for pid in members(os.getpgrp()))


def stop_group(number: int) -> bool:
    """Stop our process group with signal `number` until it is continued. Returns False if the group is orphaned and
    cannot be stopped.
    """
    resumed: list[int] = []
    stop_handler = signal.signal(number, signal.SIG_DFL)
    continue_handler = signal.signal(signal.SIGCONT, lambda got, _frame: resumed.append(got))
    os.killpg(0, number)
    signal.signal(signal.SIGCONT, continue_handler)
    signal.signal(number, stop_handler)
    return bool(resumed)


def is_group_running(group: int) -> bool:
    """Whether any process of `group` is running. Zombies do not count: in many containers they are never reaped."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # others' processes, which /proc may hide
        return True
    return not _HAS_PROC or any(members(group))


def members(group: int) -> Iterator[int]:
    """The live processes of `group`, according to /proc."""
    for name in os.listdir("/proc"):
        if name.isdigit():
            with suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as file:  # it may be exiting
                # The line is "PID (NAME) STATE PARENT GROUP ...", and NAME may contain spaces and parentheses.
                state, _parent, its_group, *rest = file.read().rpartition(b")")[2].split()
                threads = int(rest[14])  # STATE is that of the main thread, which may exit before the others
                if int(its_group) == group and (state not in (b"Z", b"X") or threads > 1):
                    yield int(name)


def _piped(descriptor: int) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(descriptor).st_mode)
    except OSError:
        return False
