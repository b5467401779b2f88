"""The entry point of a worker process. Only a node starts it (`kvstore.workers.pool`)."""

import signal
import sys

from kvstore.runtime.early_imports import import_libraries

# Before the slow imports. A terminal sends these to every process of the node, and the main process acts on them.
for number in (signal.SIGINT, signal.SIGHUP):
    signal.signal(number, lambda *_: None)

import_libraries()

from kvstore.workers.process import run  # noqa: E402

run(*map(int, sys.argv[-2:]))
