"""A `kv` that never scans for reference cycles by itself.

A put of the key `collect` runs a full collection, and writes the number of unreachable objects to the file that the
value names.
"""

import gc
import runpy
from pathlib import Path

from kvcluster.supervisor import PROGRAM as KV
from kvstore.runtime import garbage
from kvstore.state import changes

PROGRAM = "tests.support.programs.counted_garbage"


def main():
    write = changes.write

    def collecting_write(contents, revision, key, value, *rest):
        if key == b"collect":
            Path(value.decode()).write_text(str(gc.collect()))
        return write(contents, revision, key, value, *rest)

    changes.write = collecting_write
    garbage.raise_threshold = gc.disable
    garbage.collect_new_objects = lambda: None
    runpy.run_module(KV, run_name="__main__")


if __name__ == "__main__":
    main()
