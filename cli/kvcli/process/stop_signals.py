"""SIGTERM and SIGINT for a node that is still starting."""

import os
import signal


def exit_at_once() -> None:
    """Make both signals end the process with exit code 0, until the server installs its own handlers.

    A node that has not started has nothing to hand over, and its files survive an end at any moment. An exception
    instead could be swallowed by an import, or wait for a blocked thread.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))
