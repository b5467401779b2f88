"""The longest turn of a node's event loop under each heavy operation: `python -m tests.bench.stalls [PATTERN...]`.

Each operation of `kvjepsen.overload` runs on a new node, at its usual size and at its largest. Times are the CPU time
of the loop's thread, so other load on the machine matters little. The exit code is 1 if a goal is missed.
"""

import argparse
import asyncio
import signal
import sys
import tempfile
from contextlib import ExitStack
from fnmatch import fnmatch
from pathlib import Path

from kvcluster import lifecycle
from kvjepsen.overload import OPERATIONS, Operation, Target, WrongReply
from kvstore import limits
from kvstore.errors import KvError, LocalError
from kvstore.runtime.open_files import raise_limit
from tests.bench.support.metered_node import PROGRAM, REPORT_VARIABLE, Longest, longest

TURN_MS_MAX = 50

_ROOT = Path(__file__).parents[2]


async def _run(operation: Operation, size: int, target: Target, pid: int, directory: Path) -> Longest:
    async with operation.load(target, size) as run:
        await asyncio.to_thread(longest, pid, directory)
        await run()
        return await asyncio.to_thread(longest, pid, directory)


def measure(operation: Operation, sizes: list[int]) -> list[Longest]:
    """Runs `operation` at each size on a new node.

    Returns the longest loop iteration and log entry for each size.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-stalls-")))
        env = {REPORT_VARIABLE: str(directory), "PYTHONPATH": str(_ROOT)}
        stack.callback(lifecycle.destroy, directory / "cluster", keep=False)
        etcd = operation.protocol == "etcd"
        cluster = lifecycle.bring_up(directory / "cluster", nodes=1, env=env, redis=True, etcd=etcd, program=PROGRAM)
        (node,) = cluster.topology.nodes
        target = Target(node.http, node.redis, node.etcd)
        pid = cluster.process(node.name).pid
        return [asyncio.run(_run(operation, size, target, pid, directory)) for size in sizes]


def meets_goals(result: Longest) -> bool:
    return result.turn_ms < TURN_MS_MAX


def _cells(size: int, result: Longest) -> list[str]:
    turn = f"{result.turn_ms:.0f}" if meets_goals(result) else f"**{result.turn_ms:.0f}**"
    return [f"{size:,}", turn, f"{result.entry_ms:,.0f}"]


def _print_row(cells: list[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.stalls", description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN", help="names of rows, such as redis-*")
    parser.add_argument("--sizes", choices=("both", "usual", "largest"), default="both")
    parser.add_argument("--where", action="store_true", help="add the functions in which the longest turn was spent")
    options = parser.parse_args(arguments)
    chosen = [row for name, row in OPERATIONS.items() if any(fnmatch(name, each) for each in options.patterns)]
    if not chosen:
        parser.error(f"no row matches; there are {', '.join(OPERATIONS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the node is stopped
    raise_limit(2 * limits.HTTP_CONNECTIONS_MAX)

    columns = {"both": slice(2), "usual": slice(1), "largest": slice(1, 2)}[options.sizes]
    head = [
        "operation",
        *(cell for size in ("usual size", "largest size")[columns] for cell in (size, "turn", "entry")),
    ]
    _print_row(head + ["where"] * options.where)
    _print_row(["---", *["---:"] * (len(head) - 1)] + ["---"] * options.where)

    missed = 0
    for operation in chosen:
        sizes = [operation.size, operation.size_max][columns]
        try:
            results = measure(operation, sizes)
        except (WrongReply, KvError, LocalError, OSError, EOFError) as error:
            _print_row([operation.name, f"failed: {error}"])
            missed += 1
            continue
        cells = [cell for size, result in zip(sizes, results, strict=True) for cell in _cells(size, result)]
        _print_row([operation.name, *cells] + ["; ".join(result.where for result in results)] * options.where)
        missed += not all(map(meets_goals, results))

    print(f"\nMilliseconds of CPU. Goal: turn {TURN_MS_MAX}. Rows that miss it: {missed}.")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
