"""Kills nodes a given number of times at random moments under load: `kv chaos run` with only the kill faults.

python -m kvjepsen.crashloop --kills 50 --seed 1 --nodes 3
"""

import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final, NoReturn

import click

from kvjepsen.folders import BadFolder, is_own_output, require_absent
from kvjepsen.report import REPORT
from kvjepsen.report.results import HISTORY, RESULTS
from kvjepsen.run.evaluation import EXIT_CODES
from kvjepsen.run.observer import print_progress
from kvjepsen.run.plan import Plan
from kvjepsen.run.runner import run
from kvjepsen.run.setup import SetupFailed
from kvstore import limits

_WORKLOADS: Final = ("register", "set", "counter", "levels", "mixed")


@click.command()
@click.option("--kills", type=click.IntRange(1), default=50, show_default=True)
@click.option("--nodes", type=click.IntRange(1, limits.MEMBERS_MAX), default=3, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option(
    "--dir", "directory", type=click.Path(path_type=Path), help="Directory for the report.  [default: a temporary one]"
)
def main(kills: int, nodes: int, seed: int, directory: Path | None) -> NoReturn:
    """Kill nodes at random moments under load, and check that no acknowledged write is lost.

    Exit code 0 if the run passed, 1 if it failed, 5 if it was vacuous or incomplete.
    Without --dir nothing is left after a pass.
    """
    run_directory = Path(tempfile.mkdtemp(prefix="kv-crashloop-")) if directory is None else directory
    faults = ("kill", "kill-leader", "kill-starting")
    plan = Plan(title=f"{kills} kills", nodes=nodes, workloads=_WORKLOADS, faults=faults, seconds=10.0, seed=seed)

    try:
        require_absent(run_directory, "cluster")
        if not is_own_output(run_directory / RESULTS, '"kvstore":'):
            require_absent(run_directory, RESULTS, HISTORY, REPORT)
        result = run(plan, run_directory, log=print_progress, faults_min=kills)
    except BadFolder as error:
        raise click.UsageError(str(error)) from None
    except SetupFailed as error:
        click.echo(f"incomplete: {error}")
        sys.exit(error.exit_code)

    for check in result.document["checks"]:
        for finding in check["findings"]:
            print_progress(f"{check['check']}: {finding['kind']}: {finding['problem']}")
    click.echo(
        f"{result.verdict}: {len(result.document['faults'])} kills, {result.document['operations']['ok']:,} operations"
    )

    if result.verdict == "passed" and directory is None:
        shutil.rmtree(run_directory)
    else:
        print_progress(f"the report is {run_directory / REPORT}")
    sys.exit(EXIT_CODES[result.verdict])


if __name__ == "__main__":
    main()
