"""Runs the project's checks and tests in stages. A stage that fails does not stop the others.

  ./tests/run.sh                  lint, layers, the quick unit tests, and the store's core: a few minutes
  ./tests/run.sh --wide           the rest of what CI runs: types, and all other tests that are not long
  ./tests/run.sh --changed        the checks, and the tests that depend on uncommitted changes
  ./tests/run.sh --long           every stage that has not passed on this commit yet: several hours on two cores
  ./tests/run.sh unit seeds-1     these stages; `long`, `fuzz` and `seeds` stand for all that begin so
  ./tests/run.sh --long seeds     of these stages, those that have not passed on this commit yet

Temporary files are kept only after a failure.
"""

import argparse
import signal
import subprocess
import sys
from pathlib import Path

from tests.runner.changes import changed_files, related_tests
from tests.runner.record import Record
from tests.runner.run import Run
from tests.runner.stages import Size, Stage, all_stages, select, stages_for_changes

ROOT = Path(__file__).parents[2]
LEFT_OUT = {
    Size.SHORT: "Left out: types, slow tests, and most tests of the clients, Redis, etcd, operations and services.\n"
    "./tests/run.sh --wide runs those. ./tests/run.sh --long runs everything, for hours.",
    Size.WIDE: "Left out: the stages of plain ./tests/run.sh. ./tests/run.sh --long runs everything, for hours.",
}


def _print_stages(stages: list[Stage], record: Record) -> None:
    latest = {each.stage: each for each in record.passes()} | record.current()
    width = max(len(stage.name) for stage in stages) + 2
    for stage in stages:
        line = f"{stage.name:{width}}{stage.size:7}"
        if last := latest.get(stage.name):
            commit = "this commit" if last.commit == record.commit else last.commit[:8]
            line += f"passed on {commit} in {last.seconds} s  {last.detail}"
        print(line.rstrip())


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "./tests/run.sh", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE")
    parser.add_argument("--list", action="store_true", help="list the stages, and the commit on which each last passed")

    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--wide", action="store_true", help="run what CI runs after the short run")
    sizes.add_argument("--long", action="store_true", help="run the stages of all sizes, and resume an earlier run")
    sizes.add_argument(
        "--changed", nargs="?", const="HEAD", metavar="COMMIT", help="test only the packages that differ from COMMIT"
    )
    return parser


def main() -> int:
    """Parse the command line and run the chosen stages."""
    parser = _parser()
    options = parser.parse_intermixed_args()
    if options.stages and (options.changed or options.wide):
        parser.error("--changed and --wide choose their own stages")

    record = Record(ROOT)
    stages = all_stages(record.commit)
    left_out = ""
    if options.changed:
        try:
            stages = stages_for_changes(stages, related_tests(ROOT, changed_files(ROOT, options.changed)))
        except subprocess.CalledProcessError:
            parser.error(f"git cannot compare the work tree with {options.changed}")
    elif options.stages:
        try:
            stages = select(stages, options.stages)
        except KeyError as error:
            parser.error(f"there is no stage {error}; --list shows them")
    elif options.wide or not (options.long or options.list):
        size = Size.WIDE if options.wide else Size.SHORT
        stages = [stage for stage in stages if stage.size is size]
        left_out = LEFT_OUT[size]

    if options.list:
        _print_stages(stages, record)
        return 0

    if options.long and not record.is_clean:
        print("The work tree has uncommitted changes, so this run is not recorded and cannot be resumed.")
    run = Run(stages, ROOT, record, long=options.long, left_out=left_out)
    # Stages have process groups of their own, so they learn of these signals only from this process.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, run.interrupt)
    return run.execute()


if __name__ == "__main__":
    sys.exit(main())
