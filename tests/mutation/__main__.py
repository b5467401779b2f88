"""Plants one-line bugs in the code whose failure loses data or grants access, and lists those that no test catches.

  python -m tests.mutation --seed 1 --count 200               the first 200 mutants of that seed
  python -m tests.mutation --seed 1 --skip 200 --count 60     the next 60
  python -m tests.mutation --seed 1 --retry tests/unit/node   the survivors again, after strengthening these tests
  python -m tests.mutation --seed 1 --target client           only mutants of the Python client
  python -m tests.mutation --since main                       only lines changed since then, anywhere in the store or kv

The coverage of the tests is measured first, which takes most of the time. For a quick run, name the code and its tests:

  python -m tests.mutation --since HEAD --source kvstore/storage --budget-s 3 tests/sim/storage

A mutant removes a statement, a branch, a negation or a keyword argument, or changes an operator or a constant.
It meets the default in-process tests that cover its line, the quickest first, until one fails. Tests of real
processes do not take part. Results are kept in .mutation/, so a repeated command continues where it stopped.
Coverage is measured again when a test file or the code to mutate changes. A survivor is tried again only with --retry.

A survivor may be a false alarm: the budget can leave out the test that catches it, and coverage misses some lines of
coroutines. For each real one, strengthen a test, delete the needless code, or explain in
tests/mutation/equivalent.toml why nothing observable changes.
"""

import argparse
import math
import os
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from tests.mutation.campaign import Campaign, Results
from tests.mutation.changes import changed_mutants
from tests.mutation.mutants import Mutant, draw, fingerprint, mutants_of
from tests.support.commands import ROOT

# Patterns of modules in the packages kvstore and kvcli.
TARGETS = {
    "access": "service/* auth/* redis/connections/access",
    "client": "client/**/*",
    "key-commands": "commands/put commands/get commands/delete commands/txn commands/watch commands/receipt "
    "commands/import_ commands/export commands/du",
    "node": "node/**/*",
    "leases": "state/lifetimes/leases etcd/lease etcd/locks",
    "recovery": "state/retries/applied_hints state/effects/new_cluster",
    "redis-writes": "redis/connections/pipeline redis/transactions/executor redis/transactions/batching "
    "redis/commands/strings redis/commands/lists redis/commands/hashes redis/commands/*sets redis/commands/ttl",
}
PACKAGES = [Path("kvstore"), Path("cli/kvcli")]
TESTS = [
    *(f"tests/unit/{folder}" for folder in ("cli", "client", "etcd", "http", "node", "redis", "server", "state")),
    *(f"tests/integration/{folder}" for folder in ("auth", "cli", "client", "etcd", "http", "redis", "server")),
    *(f"tests/sim/{folder}" for folder in ("client", "raft", "redis", "storage", "store", "tables")),
    *(
        f"tests/property/test_{name}.py"
        for name in ("auth_model", "client_exactly_once", "hint_log", "machine_model", "redis_equivalence")
    ),
]
STATE = ROOT / ".mutation"
EQUIVALENT = tomllib.loads(Path(__file__).with_name("equivalent.toml").read_text(encoding="utf-8"))


def modules_of(targets: Iterable[str]) -> set[Path]:
    patterns = [pattern for target in targets for pattern in TARGETS[target].split()]
    paths = (path for package in PACKAGES for pattern in patterns for path in package.glob(f"{pattern}.py"))
    return {path for path in paths if path.stem != "__init__"}


def modules_in(sources: Iterable[Path]) -> set[Path]:
    paths = (path for source in sources for path in (source.rglob("*.py") if source.is_dir() else [source]))
    return {path for path in paths if path.stem not in {"__init__", "__main__"}}


def source_path(text: str) -> Path:
    path = (ROOT / text).resolve()
    if not path.is_dir() and not (path.is_file() and path.suffix == ".py"):
        raise argparse.ArgumentTypeError(f"{text} is neither a module nor a folder")
    return path.relative_to(ROOT)


def selected_mutants(options: argparse.Namespace) -> list[Mutant]:
    if options.source or options.target:
        modules = modules_in(options.source or ()) | modules_of(options.target or ())
    elif options.since:
        modules = modules_in(PACKAGES)
    else:
        modules = modules_of(TARGETS)

    if options.since:
        return list(changed_mutants(modules, options.since))
    return [mutant for path in modules for mutant in mutants_of(path)]


def report(drawn: Sequence[Mutant], verdicts: Results) -> None:
    relevant = [mutant for mutant in drawn if mutant.id not in EQUIVALENT]
    tried = [mutant for mutant in relevant if mutant.id in verdicts]
    survivors = [mutant for mutant in tried if not verdicts[mutant.id]["killer"]]
    for mutant in sorted(survivors, key=lambda mutant: (mutant.path, mutant.original.lineno)):
        print(mutant, "(survived {tried} of {covering} covering tests)".format(**verdicts[mutant.id]))
    print(
        f"{len(drawn)} mutants: {len(tried) - len(survivors)} caught, {len(survivors)} survived,",
        f"{len(drawn) - len(relevant)} equivalent, {len(relevant) - len(tried)} not tried yet",
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.mutation", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("tests", nargs="*", default=TESTS, help="test files or folders; by default those of the store")
    parser.add_argument("--seed", type=int, default=1, help="decides the order of the mutants (default: 1)")
    parser.add_argument("--target", action="append", choices=TARGETS, help="draw only from this code; repeatable")
    parser.add_argument(
        "--source", action="append", type=source_path, metavar="PATH", help="or from this module or folder; repeatable"
    )
    parser.add_argument("--since", metavar="COMMIT", help="draw only from lines changed since then, committed or not")
    parser.add_argument("--count", type=int, default=200, help="how many mutants to draw (default: 200)")
    parser.add_argument("--skip", type=int, default=0, help="how many to leave out first")
    parser.add_argument("--retry", action="store_true", help="also try the survivors again")
    parser.add_argument("--budget-s", type=float, default=30, help="seconds of tests for one mutant (default: 30)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start nothing after that; 0 only reports")
    parser.add_argument("--jobs", type=int, default=2, help="processes that run tests (default: 2)")
    options = parser.parse_args()
    deadline = time.monotonic() + 60 * options.minutes
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that running tests are ended too
    os.chdir(ROOT)

    try:
        mutants = selected_mutants(options)
    except subprocess.CalledProcessError as error:
        parser.error(f"--since: {error.stderr.strip()}")
    drawn = draw(mutants, options.seed)[options.skip :][: options.count]
    print(f"Drew {len(drawn)} of {len(mutants)} mutants.", flush=True)

    coverage = Results(STATE / "coverage" / fingerprint(mutants))
    verdicts = Results(STATE / "verdicts")

    def is_open(mutant: Mutant) -> bool:
        return mutant.id not in verdicts or (options.retry and not verdicts[mutant.id]["killer"])

    status = 0
    to_try = [mutant for mutant in drawn if mutant.id not in EQUIVALENT and is_open(mutant)]
    if to_try and options.minutes:
        campaign = Campaign(mutants, to_try, coverage, verdicts, options.budget_s, options.jobs, deadline)
        status = pytest.main(["-qq", "--capture=no", "--tb=native", "-m", "not long", *options.tests], [campaign])
    report(drawn, verdicts)
    return status


if __name__ == "__main__":
    sys.exit(main())
