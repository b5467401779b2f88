"""A `kv` in which a put of certain keys triggers an action in each node that applies it.

| key       | value               | action                                                                         |
|-----------|---------------------|--------------------------------------------------------------------------------|
| `slow`    | seconds             | keeps the processor busy while the put is applied                              |
| `garbage` | seconds, node names | keeps these nodes busy in a full collection, and then logs `COLLECTION_ENDED`  |
| `collect` | a path              | writes the number of unreachable objects there, and ends automatic collections |
"""

import gc
import runpy
import sys
import time
from pathlib import Path

from kvcluster.supervisor import PROGRAM as KV
from kvstore.runtime import garbage
from kvstore.state.effects import changes

PROGRAM = "tests.support.programs.trigger_keys"
COLLECTION_ENDED = "the long collection has ended"

_requested_collections_s = []


def _keep_busy(seconds):
    until = time.monotonic() + float(seconds)
    while time.monotonic() < until:
        sum(range(10_000))


def _request_collection(value):
    seconds, *names = value.split()
    if sys.argv[sys.argv.index("--name") + 1] in names:
        _requested_collections_s.append(float(seconds))


def _long_collection(_collector):
    _keep_busy(_requested_collections_s.pop())
    print(COLLECTION_ENDED, file=sys.stderr, flush=True)


def _count_unreachable(path):
    gc.disable()
    garbage.collect_new_objects = lambda: None
    Path(path).write_text(str(gc.collect()))


_ACTIONS = {b"slow": _keep_busy, b"garbage": _request_collection, b"collect": _count_unreachable}


def main():
    write = changes.write

    def triggering_write(contents, revision, key, value, *rest, **options):
        if key in _ACTIONS:
            _ACTIONS[key](value.decode())
        return write(contents, revision, key, value, *rest, **options)

    changes.write = triggering_write
    garbage.GarbageCollector.is_full_collection_due = lambda _collector: bool(_requested_collections_s)
    garbage.GarbageCollector.collect_all = _long_collection
    runpy.run_module(KV, run_name="__main__")


if __name__ == "__main__":
    main()
