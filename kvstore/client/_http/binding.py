"""Connections belong to the process and the event loop that opened them, and so do their owners."""

import asyncio
import os


class WrongLoop(RuntimeError):
    """An object was used outside the process or event loop that it belongs to."""


class LoopBinding:
    """The current process, and one of its event loops."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        """Whether this process is a child of that one."""
        return os.getpid() != self._pid

    def check_process(self) -> None:
        """Raises WrongLoop in a forked child."""
        if self.forked:
            raise WrongLoop("this watch, lease or lock belongs to the parent process; create a new one after the fork")

    def check(self) -> None:
        """Raises WrongLoop in a forked child, and in another event loop."""
        self.check_process()
        if asyncio.get_running_loop() is not self.loop:
            raise WrongLoop(
                "this client belongs to another event loop; make one in each: 'async with AsyncClient(...) as client:'"
            )
