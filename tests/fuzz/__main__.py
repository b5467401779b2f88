"""Damaged frames, requests and commands against a live cluster of three under load; see tests/fuzz/__init__.py.

    python -m tests.fuzz --out fuzz     # 2,000,000 frames, 196,000 and 4,000 requests, 200,000 commands, HTTP/2
    python -m tests.fuzz --out fuzz --frames 10000 --requests 2000 --api-requests 300 --commands 2000 --calls 100000
    python -m tests.fuzz --out fuzz --tls --frames 20000  # TLS on every port; the fuzzer has a node's certificate

An interrupted run resumes if it is given the same directory. The results are in `summary.json` there. The exit code
is 1 if its list `failures` is not empty. tests/fuzz/worker.py repeats a conversation by its number.
"""

import argparse
import asyncio
import json
import signal
import sys
import time
from pathlib import Path

from tests.fuzz.campaign import Campaign, Target


def main() -> int:
    """Run the fuzzing campaign and print its summary."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, required=True, help="the directory for the cluster, the progress and the summary"
    )
    parser.add_argument("--frames", type=int, default=2_000_000)
    parser.add_argument("--requests", type=int, default=196_000, help="damaged HTTP requests")
    parser.add_argument("--api-requests", type=int, default=4_000, help="made from /openapi.json by schemathesis")
    parser.add_argument("--commands", type=int, default=200_000, help="damaged Redis commands")
    parser.add_argument("--calls", type=int, default=2_000_000, help="HTTP/2 frames for the etcd port")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tls", action="store_true")
    options = parser.parse_args()

    options.out.mkdir(parents=True, exist_ok=True)
    wanted = (options.frames, options.requests, options.api_requests, options.commands, options.calls)
    target = Target(*wanted, options.seed, options.tls)
    started_at = time.monotonic()

    def log(line: str) -> None:
        print(f"{time.monotonic() - started_at:6.0f} s  {line}", file=sys.stderr, flush=True)

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the campaign stops its nodes
    summary = asyncio.run(Campaign(target, options.out.absolute(), log).run())
    print(json.dumps(summary, indent=1))
    for problem in summary["failures"]:
        log(f"FAILED: {problem}")
    return 1 if summary["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
