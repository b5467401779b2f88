"""A `kv` in which a put of one of two keys causes a stall, for as many seconds as the value says.

`slow` keeps the processor busy while the put is applied. `garbage` causes a full collection that blocks the nodes
whose names follow the number.
"""

import runpy
import sys
import time

from kvcluster.supervisor import PROGRAM as KV
from kvstore.runtime.garbage import GarbageCollector
from kvstore.state import changes

PROGRAM = "tests.support.programs.slow_entries"


def main():
    write = changes.write
    collections_s = []

    def slow_write(contents, revision, key, value, *rest):
        if key == b"garbage":
            seconds, *names = value.decode().split()
            if sys.argv[sys.argv.index("--name") + 1] in names:
                collections_s.append(float(seconds))
        until = time.monotonic() + float(value) if key == b"slow" else 0
        while time.monotonic() < until:
            sum(range(10_000))
        return write(contents, revision, key, value, *rest)

    changes.write = slow_write
    GarbageCollector.is_full_collection_due = lambda _self: bool(collections_s)
    GarbageCollector.collect_all = lambda _self: time.sleep(collections_s.pop())
    runpy.run_module(KV, run_name="__main__")


if __name__ == "__main__":
    main()
