"""A `kv` that is slow to apply a put of the key `slow`: it keeps the processor busy for as many seconds as the value
says.
"""

import runpy
import time

from kvcluster.supervisor import PROGRAM as KV
from kvstore.state import changes

PROGRAM = "tests.support.programs.slow_entries"


def main():
    write = changes.write

    def slow_write(contents, revision, key, value, *rest):
        until = time.monotonic() + float(value) if key == b"slow" else 0
        while time.monotonic() < until:
            sum(range(10_000))
        return write(contents, revision, key, value, *rest)

    changes.write = slow_write
    runpy.run_module(KV, run_name="__main__")


if __name__ == "__main__":
    main()
