"""A pytest plugin that lets one worker at a time collect each test module.

The workers of pytest-xdist collect the same modules at the same moment. In a fresh clone, each would rewrite the
assertions of every module and compile its imports. With a lock, the first one does, and the others read its bytecode.
"""

import fcntl
from contextlib import suppress

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    if not isinstance(collector, pytest.Module) or not hasattr(collector.config, "workerinput"):
        return (yield)

    with collector.path.open("rb") as source:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)
