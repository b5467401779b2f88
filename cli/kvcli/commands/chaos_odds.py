"""`kv chaos odds`: fail subsets of a cluster's nodes, and compare the observed availability with the formulas."""

import asyncio
import json
import math
import time
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import click

from kvcli import output
from kvcli.commands.chaos_run import check_mutant, listed_mutants, reject_endpoints_flag
from kvcli.display import odds_result
from kvcli.display.odds_progress import LoggedProgress
from kvcli.display.progress import Progress
from kvcli.exit_codes import Exit
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, output_mode
from kvcli.parsing.odds_options import (
    check_repair_options,
    check_zone_options,
    forbid_with,
    is_given,
    layouts_option,
    parse_share,
    share_option,
)
from kvcli.parsing.seconds import Seconds
from kvjepsen import limits
from kvstore.util.shell import shell_line

if TYPE_CHECKING:
    from kvjepsen.odds.plan import FailureModel, Layout, NodeFailure, Trial
    from kvjepsen.odds.results import Results

REFUTED: Final = 1
_FAILOVER_NODES_MIN: Final = 3
_BUDGET_S: Final = 150.0  # the default of --budget
# The command that repeats a run gets this multiple of the time that the run took, rounded up to whole steps.
_BUDGET_MARGIN: Final = 1.5
_BUDGET_STEP_S: Final = 60
_EXIT_CODES: Final[dict[str, int]] = {"confirmed": Exit.OK, "refuted": REFUTED, "incomplete": Exit.UNKNOWN}


def _nodes(context: click.Context, parameter: click.Parameter, text: str) -> list[int]:
    try:
        nodes = sorted({int(word) for word in text.split(",")})
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 3,4") from None
    if min(nodes) < 1 or max(nodes) > limits.ODDS_TRIAL_NODES_MAX:
        raise click.BadParameter(f"{text!r}: from 1 to {limits.ODDS_TRIAL_NODES_MAX} nodes")
    return nodes


def _chances(context: click.Context, parameter: click.Parameter, text: str) -> list[float]:
    return sorted({float(parse_share(word.strip())) for word in text.split(",")})


@command(short_help="Test the availability formulas by experiment.")
@click.option("--nodes", default="3,4", show_default=True, metavar="N,...", callback=_nodes, help="Cluster sizes.")
@click.option(
    "--p", "ps", default="0.1,0.3,0.5", show_default=True, metavar="P,...", callback=_chances,
    help="Probabilities that a node is down: 0.01 or 1%.",
)  # fmt: skip
@click.option(
    "--zones", metavar="LAYOUT,...", callback=partial(layouts_option, nodes_max=limits.ODDS_TRIAL_NODES_MAX),
    help="Nodes in each zone, instead of --nodes: 2+1.",
)  # fmt: skip
@click.option("--zone-p", metavar="P", callback=share_option, help="Probability that a whole zone is down.")
@click.option("--trials", type=click.IntRange(0), default=0, show_default=True, help="Random trials per N and P.")
@click.option(
    "--exhaustive", is_flag=True, help="Try every subset, with and without the leader. [default without --trials]"
)
@click.option(
    "--fault", type=Choice(("kill", "pause", "isolate", "destroy")), default="kill", show_default=True,
    help="SIGKILL, SIGSTOP, cut off, or lose the disk.",
)  # fmt: skip
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True, help="Seed for random trials.")
@click.option("--jobs", type=click.IntRange(1, 64), default=2, show_default=True, help="Concurrent clusters.")
@click.option(
    "--budget", type=Seconds(1), default=_BUDGET_S, show_default=True, metavar="SECONDS",
    help="Time limit. The default applies only to random trials and --combinations.",
)  # fmt: skip
@click.option(
    "--failovers",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="Number of leader failovers to time.",
)
@click.option(
    "--over-time", type=Seconds(1, limits.ODDS_OVER_TIME_S_MAX), metavar="SECONDS",
    help="Let nodes fail and recover at random for this long (virtual time with --simulate).",
)  # fmt: skip
@click.option("--mttf", type=Seconds(1), default=30.0, show_default=True, metavar="SECONDS",
              help="Mean time to failure, for P or --over-time.")  # fmt: skip
@click.option("--mttr", type=Seconds(1), default=15.0, show_default=True, metavar="SECONDS",
              help="Mean time to repair a node.")  # fmt: skip
@click.option("--simulate", is_flag=True, help="Simulate clusters, for thousands of trials.")
@click.option(
    "--combinations", type=click.IntRange(1, limits.ODDS_COMBINED_FAULTS_MAX), metavar="K",
    help="With --simulate: try every combination of up to K faults of nodes, disks and links; with --trials, that many "
    "of exactly K.",
)  # fmt: skip
@click.option("--mutant", metavar="NAME", help="Inject a bug that the trials must detect.  ['help' lists them]")
@click.option(
    "--out", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
    help="Directory for odds.json and odds.html; finished trials are not repeated.",
)  # fmt: skip
@global_options
def odds(
    nodes: list[int], ps: list[float], trials: int, exhaustive: bool, fault: NodeFailure | Literal['destroy'],
    seed: int, jobs: int, budget: float, failovers: int, over_time: float | None, mttf: float, mttr: float,
    simulate: bool, out: Path | None, combinations: int | None, zones: list[tuple[int, ...]], zone_p: Decimal | None,
    mutant: str | None,
) -> int:  # fmt: skip
    """Fail nodes of temporary clusters, and compare what each level serves with the formulas. See
    docs/concepts/odds-check.md in the repository.

    Exit code 0 if the exact formulas are confirmed, 1 if any trial refutes them, 5 if a set-up failed or the time limit
    left trials undone.
    """
    from kvjepsen.mutants.odds import MUTANTS
    from kvjepsen.odds.plan import FailureModel, Layout, plan_trials
    from kvjepsen.odds.results import Results, lock_folder
    from kvstore.availability.nodes import down_probability

    if mutant == "help":
        output.write_explained(*listed_mutants(MUTANTS), output_mode())
        return Exit.OK
    check_mutant(mutant, MUTANTS)

    if combinations:
        _check_combination_options(nodes, simulate)
        return _try_combinations(nodes, combinations, trials, seed, jobs, budget, out, mutant)
    if fault == "destroy":
        _check_disk_loss_options(nodes, simulate)
        return _try_disk_losses(nodes, simulate, seed, jobs, budget, out, mutant)

    forbid_with("--zones", "--over-time", "over time, only single nodes fail")
    check_zone_options()
    if zone_p is None:
        layouts = [Layout(n) for n in nodes]
    else:
        layouts = [Layout(sum(sizes), sizes, float(zone_p)) for sizes in zones]
        nodes = sorted({layout.n for layout in layouts})

    if over_time and fault != "kill":
        raise click.UsageError("--over-time supports only --fault kill.")
    if not over_time:  # which has defaults for the two times, and may have trials with a --p of their own
        check_repair_options()
    mean_times = {}
    if (is_given("--mttf") or is_given("--mttr")) and not is_given("--p"):
        mean_times = {"mttf_s": mttf, "mttr_s": mttr}
        ps = [down_probability(mttf, mttr)]
    every_subset = exhaustive or not (trials or over_time)
    _check_trial_options(nodes, simulate, every_subset, failovers)

    planned = plan_trials(layouts, ps, trials, seed, every=every_subset)
    with lock_folder(out):
        results = Results(out, seed=seed, fault=fault, simulated=simulate, mutant=mutant)
        started_at = time.monotonic()
        earlier_observations = len(results.observations)
        with results.noting_setup_failure():
            left_s = _run_plan(planned, results, jobs, budget)
            if failovers:
                _time_failovers(results, max(nodes), failovers, left_s)
            if over_time:
                _run_over_time(results, [FailureModel(n, mttf, mttr, over_time, seed) for n in nodes])

        seconds = time.monotonic() - started_at
        ran_new_trials = len(results.observations) > earlier_observations
        if ran_new_trials:
            results.add_run(seconds)
        document = _build_document(planned, results, layouts, ps, seconds) | mean_times
        if out is not None:
            _write_files(document, out)

    odds_result.print_availability(document, out)
    return _exit_code(document)


def _exit_code(document: dict[str, Any]) -> int:
    """The exit code for a verdict. Warns if the trials missed an injected bug."""
    if document["mutant"] and document["verdict"] == "confirmed":
        output.warn(
            f"no trial exposed the bug {document['mutant']}; all subsets of 4 nodes expose every mutant, those of a "
            "recovery with --fault destroy"
        )
    return _EXIT_CODES[document["verdict"]]


def _check_trial_options(nodes: list[int], simulate: bool, every_subset: bool, failovers: int) -> None:
    if every_subset and not simulate and max(nodes) > limits.ODDS_EXHAUSTIVE_NODES_MAX:
        raise click.UsageError(
            f"every subset of {max(nodes)} nodes takes too long on real clusters (at most "
            f"{limits.ODDS_EXHAUSTIVE_NODES_MAX}); use --trials, or --simulate"
        )
    if failovers and (simulate or max(nodes) < _FAILOVER_NODES_MIN):
        raise click.UsageError("--failovers needs real clusters of three nodes or more")
    if not simulate:
        reject_endpoints_flag("kv chaos odds")


def _check_combination_options(nodes: list[int], simulate: bool) -> None:
    if not simulate:
        raise click.UsageError("--combinations needs --simulate")
    if max(nodes) > limits.ODDS_EXHAUSTIVE_NODES_MAX:
        raise click.UsageError(f"--combinations supports at most {limits.ODDS_EXHAUSTIVE_NODES_MAX} nodes")
    for flag in (
        "--p",
        "--zones",
        "--zone-p",
        "--exhaustive",
        "--fault",
        "--failovers",
        "--over-time",
        "--mttf",
        "--mttr",
    ):
        forbid_with(flag, "--combinations", "the combinations decide what fails")


def _try_combinations(
    nodes: list[int],
    faults_max: int,
    sample: int,
    seed: int,
    jobs: int,
    budget_s: float,
    out: Path | None,
    mutant: str | None,
) -> int:
    """Simulate every combination of up to `faults_max` faults; with a `sample`, that many of exactly `faults_max`."""
    from kvjepsen.odds.combinations.page import render_page
    from kvjepsen.odds.combinations.plan import plan_combinations
    from kvjepsen.odds.combinations.results import COLUMNS, CombinationResults, conclusion, problem_lines, table_rows
    from kvjepsen.odds.results import lock_folder

    plan = [combination for n in nodes for combination in plan_combinations(n, faults_max, seed, sample)]
    if not plan:
        raise click.UsageError(f"a single node has no combination of {faults_max} faults")

    with lock_folder(out):
        results = CombinationResults(out, seed, mutant)
        with _progress(True, len(results.remaining(plan)), "combinations") as progress:
            results.run(plan, jobs=jobs, budget_s=budget_s, each=progress.advance)
        document = results.document(plan, _command(budget_s))
        if out is not None:
            _write_report(out, document, render_page(document))

    summary = (*problem_lines(document), *document["setup_failures"], conclusion(document))
    odds_result.print_table(document, COLUMNS, table_rows(document), summary, out)
    return _exit_code(document)


def _check_disk_loss_options(nodes: list[int], simulate: bool) -> None:
    if min(nodes) < 2 or max(nodes) > limits.ODDS_EXHAUSTIVE_NODES_MAX:
        raise click.UsageError(f"--fault destroy supports 2 to {limits.ODDS_EXHAUSTIVE_NODES_MAX} nodes")
    for flag in ("--p", "--zones", "--zone-p", "--trials", "--failovers", "--over-time", "--mttf", "--mttr"):
        if is_given(flag):
            raise click.UsageError(f"--fault destroy tries every subset of the disks, and takes no {flag}")
    if not simulate:
        reject_endpoints_flag("kv chaos odds")


def _try_disk_losses(
    nodes: list[int], simulate: bool, seed: int, jobs: int, budget_s: float, out: Path | None, mutant: str | None
) -> int:
    from kvjepsen.odds.disk_loss.results import COLUMNS, DiskLossResults, render_page, summary_lines, table_rows
    from kvjepsen.odds.disk_loss.trial import plan_disk_losses
    from kvjepsen.odds.results import lock_folder

    plan = [loss for n in nodes for loss in plan_disk_losses(n)]
    if not is_given("--budget"):
        budget_s = math.inf

    with lock_folder(out):
        results = DiskLossResults(plan, out, seed=seed, simulated=simulate, mutant=mutant)
        with _progress(simulate, len(results.remaining), "trials") as progress:
            results.run(jobs=jobs, budget_s=budget_s, each=progress.advance, progress=output.message)
        document = results.document(_command())
        if out is not None:
            _write_report(out, document, render_page(document))
    odds_result.print_table(document, COLUMNS, table_rows(document), summary_lines(document), out)
    return _exit_code(document)


def _write_report(out: Path, document: dict[str, Any], page: str) -> None:
    from kvstore.util.atomic_file import write_atomically

    write_atomically(out / "odds.json", json.dumps(document, indent=1) + "\n")
    write_atomically(out / "odds.html", page)


def _run_plan(planned: list[Trial], results: Results, jobs: int, budget_s: float) -> float:
    """Run the deciding trials, then the other subsets, then the random trials. Return the time that is left."""
    from kvjepsen.odds.scheduler import remaining_trials

    remaining = remaining_trials(planned, results)
    deciding = [trial for trial in remaining if trial.is_deciding]
    others = [trial for trial in remaining if not trial.is_deciding]
    stages = [deciding, others]
    deadline = time.monotonic() + budget_s

    with _progress(results.simulated, len(remaining), "trials") as progress:
        # The default limits only the random trials. The verdict needs all others, and each has its own time limits.
        if not is_given("--budget"):
            for stage in (deciding, [trial for trial in others if trial.p is None]):
                _run_trials(stage, results, jobs, math.inf, progress)
            stages = [[trial for trial in others if trial.p is not None]]
            deadline = time.monotonic() + (budget_s if any(trial.p is not None for trial in planned) else math.inf)

        for stage in stages:
            _run_trials(stage, results, jobs, deadline - time.monotonic(), progress)
    return deadline - time.monotonic()


def _progress(simulated: bool, total: int, unit: str) -> Progress:
    return LoggedProgress("simulated" if simulated else "ran", total, unit=unit)


def _run_trials(planned: list[Trial], results: Results, jobs: int, budget_s: float, progress: Progress) -> None:
    if not planned or budget_s <= 0:
        return

    if results.simulated:
        from kvjepsen.odds.simulated import run_simulated_trials

        run_simulated_trials(planned, results, jobs=jobs, budget_s=budget_s, each=progress.advance)
    else:
        from kvjepsen.odds.clusters import real_cluster_factory
        from kvjepsen.odds.scheduler import run_trials

        open_cluster = real_cluster_factory(results.fault, output.message, results.mutant)
        asyncio.run(
            run_trials(planned, results, open_cluster, jobs=jobs, budget_s=budget_s, each=lambda _: progress.advance())
        )


def _time_failovers(results: Results, n: int, rounds: int, budget_s: float) -> None:
    from kvjepsen.odds.clusters import measure_failover, real_cluster_factory

    open_cluster = real_cluster_factory(results.fault, output.message, results.mutant)
    asyncio.run(measure_failover(results, open_cluster, n, rounds, budget_s, output.message))


def _run_over_time(results: Results, planned: list[FailureModel]) -> None:
    """Run one cluster after another, skipping those already in `results`."""
    from kvjepsen.odds.clusters import run_over_time_on_real_cluster
    from kvjepsen.odds.over_time import evaluate_over_time
    from kvjepsen.odds.plan import FailureModel
    from kvjepsen.odds.simulated import injected, simulate_over_time

    done = {FailureModel._make(result[name] for name in FailureModel._fields) for result in results.over_time}
    for model in planned:
        if model in done:
            continue

        output.message(f"n={model.n}: nodes fail and recover for {model.seconds:g} s")
        if results.simulated:
            with injected(results.mutant):
                record = simulate_over_time(model)
        else:
            record = asyncio.run(run_over_time_on_real_cluster(model, output.message, results.mutant))

        if isinstance(record, str):  # why the run has no record
            results.add_problem(record)
        else:
            results.add_over_time(evaluate_over_time(record))


def _sufficient_budget_s(results: Results) -> int:
    """A budget with which one run reproduces `results`."""
    return _BUDGET_STEP_S * math.ceil(_BUDGET_MARGIN * sum(results.runs_s) / _BUDGET_STEP_S)


def _command(budget_s: float = _BUDGET_S) -> str:
    """The command that repeats this run: the given options, and --budget if `budget_s` is above the default."""
    context = click.get_current_context()
    words = ["kv", "chaos", "odds"]
    for option in context.command.params:
        flag = option.opts[0]
        value = context.params.get(str(option.name))
        if option.name == "budget":
            if budget_s > _BUDGET_S:
                words += [flag, f"{budget_s:g}"]
        elif value is not None and is_given(flag):
            words.append(flag)
            if value is not True:  # a switch has no argument
                values = value if isinstance(value, list) else [value]
                words.append(",".join(map(_as_argument, values)))
    return shell_line(*words)


def _as_argument(value: object) -> str:
    """The parsed value of an option as the user would type it: (2, 1) as 2+1, and 30.0 as 30."""
    from kvstore.availability.zones import layout_name

    if isinstance(value, tuple):
        return layout_name(value)
    return str(value).removesuffix(".0") if isinstance(value, float) else str(value)


def _build_document(
    planned: list[Trial], results: Results, layouts: list[Layout], ps: list[float], seconds: float
) -> dict[str, Any]:
    from kvjepsen.odds.clusters import summarize_failover
    from kvjepsen.odds.evaluation import build_document, evaluate
    from kvjepsen.odds.scheduler import remaining_trials

    unreached = remaining_trials(planned, results)
    evaluation = evaluate(
        results.observations,
        ps,
        unreached,
        results.problems,
        results.over_time,
        layouts=layouts,
        setup_failures=results.setup_failures,
    )

    # Without --trials, a run has no time limit by default, so the command that repeats it needs no budget.
    repeat_command = _command(_sufficient_budget_s(results)) if is_given("--trials") else _command()
    return build_document(
        evaluation,
        command=repeat_command,
        seed=results.seed,
        fault=results.fault,
        simulated=results.simulated,
        mutant=results.mutant,
        trials=len(results.observations),
        unreached=unreached,
        seconds=sum(results.runs_s) or seconds,
        failover_s=summarize_failover(results.failovers_s),
        over_time=results.over_time,
    )


def _write_files(document: dict[str, Any], out: Path) -> None:
    from kvjepsen.odds.page import render_page
    from kvjepsen.odds.plots import render_svg
    from kvstore.util.atomic_file import write_atomically

    _write_report(out, document, render_page(document))
    if document["cells"]:
        write_atomically(out / "odds.svg", render_svg(document))
