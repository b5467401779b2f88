"""A process whose main thread has exited. Linux shows it as a zombie, although another thread still runs."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.steady import wait_for

_PROGRAM = """
import ctypes, sys, threading
threading.Thread(target=sys.stdin.read).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@contextmanager
def process_without_main_thread() -> Iterator[subprocess.Popen[bytes]]:
    """Starts it in a process group of its own. Its other thread waits for the end of standard input."""
    with subprocess.Popen([sys.executable, "-c", _PROGRAM], stdin=subprocess.PIPE, process_group=0) as child:
        try:
            wait_for(lambda: ") Z " in Path(f"/proc/{child.pid}/stat").read_text())
            yield child
        finally:
            child.kill()
