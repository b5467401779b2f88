"""Runs one heavy operation in a process of its own, so that generating the load delays no other client of the harness.

Reads a `Job` as JSON from stdin, which keeps its token off the command line. Prints one line: what was done (exit code
0), or why it failed (1).
"""

import asyncio
import os
import sys
import time

import msgspec

from kvjepsen import limits
from kvjepsen.overload import OPERATIONS, WrongReply
from kvjepsen.overload.operation import Job, is_refusal
from kvstore.errors import KvError, LocalError
from kvstore.runtime.open_files import raise_limit


async def _run(job: Job) -> float:
    async with asyncio.timeout(limits.OVERLOAD_S_MAX), OPERATIONS[job.operation].load(job.target, job.size) as run:
        began = time.monotonic()
        await run()
        return time.monotonic() - began


def main() -> int:
    """The entry point."""
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    raise_limit(limits.CHAOS_OPEN_FILES)
    os.nice(limits.OVERLOAD_NICENESS)  # real clients would not take the processors of the nodes
    try:
        took_s = asyncio.run(_run(job))
    except (WrongReply, KvError, LocalError, OSError, EOFError) as error:
        print(f"{type(error).__name__}: {error}")
        return 0 if job.may_be_refused and is_refusal(error) else 1
    print(f"served in {took_s:.1f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
