"""`kv chaos odds`: fail subsets of a cluster's nodes, and compare the observed availability with the formulas."""

import asyncio
import json
import math
import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from kvcli import output
from kvcli.commands.chaos_run import reject_endpoints_flag
from kvcli.display.progress import Progress
from kvcli.exit_codes import Exit
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, output_mode
from kvcli.output import Mode
from kvcli.parsing.seconds import Seconds
from kvjepsen import limits

if TYPE_CHECKING:
    from kvjepsen.odds.plan import FailureModel, Fault, Trial
    from kvjepsen.odds.results import Results

REFUTED: Final = 1
_FAILOVER_NODES_MIN: Final = 3
_BUDGET_S: Final = 150.0
_BUDGET_MARGIN: Final = 1.5
_BUDGET_STEP_S: Final = 60
_EXIT_CODES: Final[dict[str, int]] = {"confirmed": Exit.OK, "refuted": REFUTED, "incomplete": Exit.UNKNOWN}


def _nodes(context: click.Context, parameter: click.Parameter, text: str) -> list[int]:
    try:
        nodes = sorted({int(word) for word in text.split(",")})
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 3,4") from None
    if not 1 <= nodes[0] <= nodes[-1] <= limits.ODDS_TRIAL_NODES_MAX:
        raise click.BadParameter(f"{text!r}: from 1 to {limits.ODDS_TRIAL_NODES_MAX} nodes")
    return nodes


def _chances(context: click.Context, parameter: click.Parameter, text: str) -> list[float]:
    try:
        chances = sorted({float(word) for word in text.split(",")})
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 0.1,0.3") from None
    if not 0 <= chances[0] <= chances[-1] <= 1:
        raise click.BadParameter(f"{text!r}: probabilities must be between 0 and 1")
    return chances


@command(short_help="Test the availability formulas by experiment.")
@click.option("--nodes", default="3,4", show_default=True, metavar="N,...", callback=_nodes, help="Cluster sizes.")
@click.option(
    "--p", "ps", default="0.1,0.3,0.5", show_default=True, metavar="P,...", callback=_chances,
    help="Probabilities that a node is down.",
)  # fmt: skip
@click.option("--trials", type=click.IntRange(0), default=0, show_default=True, help="Random trials per N and P.")
@click.option(
    "--exhaustive", is_flag=True, help="Try every subset, with and without the leader. [default without --trials]"
)
@click.option(
    "--fault", type=Choice(("kill", "pause", "isolate")), default="kill", show_default=True,
    help="SIGKILL, SIGSTOP, or cut off from nodes and clients.",
)  # fmt: skip
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True, help="Seed for random trials.")
@click.option("--jobs", type=click.IntRange(1, 64), default=2, show_default=True, help="Concurrent clusters.")
@click.option(
    "--budget", type=Seconds(1), default=_BUDGET_S, show_default=True, metavar="SECONDS",
    help="Time limit; remaining trials are listed.",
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
              help="Mean time to failure of a node, with --over-time.")  # fmt: skip
@click.option("--mttr", type=Seconds(1), default=15.0, show_default=True, metavar="SECONDS",
              help="Mean time to repair, with --over-time.")  # fmt: skip
@click.option("--simulate", is_flag=True, help="Use simulated clusters, for thousands of trials.")
@click.option(
    "--combinations", type=click.IntRange(1, limits.ODDS_COMBINED_FAULTS_MAX), metavar="K",
    help="With --simulate: try every combination of up to K faults of nodes, disks and links; with --trials, that many "
    "of exactly K.",
)  # fmt: skip
@click.option(
    "--out", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
    help="Directory for results (odds.json, odds.html); finished trials are not repeated.",
)  # fmt: skip
@global_options
def odds(
    nodes: list[int], ps: list[float], trials: int, exhaustive: bool, fault: "Fault", seed: int, jobs: int,
    budget: float, failovers: int, over_time: float | None, mttf: float, mttr: float, simulate: bool, out: Path | None,
    combinations: int | None,
) -> int:  # fmt: skip
    """Fail subsets of the nodes of temporary clusters, and compare the observed availability with the formulas.

    A trial fails some nodes, waits for the longest election, and writes at each level through every node. At QUORUM it
    also sends one write of each kind, and a read, through each protocol. The number of live nodes determines what must
    succeed; a single mismatch refutes the formulas. OBSERVED is the share of random trials, or the probability-weighted
    sum over all subsets. See docs/internals/availability.md.

    Exit code 0 if the exact formulas are confirmed, 1 if refuted, 5 if the time limit left trials undone.
    """
    from kvjepsen.odds.plan import FailureModel, plan_trials
    from kvjepsen.odds.results import Results, lock_folder

    if combinations:
        _check_combination_options(nodes, simulate)
        return _try_combinations(nodes, combinations, trials, seed, jobs, budget, out)
    if over_time and fault != "kill":
        raise click.UsageError("--over-time supports only --fault kill.")
    everything = exhaustive or not (trials or over_time)
    if everything and not simulate and nodes[-1] > limits.ODDS_EXHAUSTIVE_NODES_MAX:
        raise click.UsageError(
            f"every subset of {nodes[-1]} nodes takes too long on real clusters (at most "
            f"{limits.ODDS_EXHAUSTIVE_NODES_MAX}); use --trials, or --simulate"
        )
    if failovers and (simulate or nodes[-1] < _FAILOVER_NODES_MIN):
        raise click.UsageError("--failovers needs real clusters of three nodes or more")
    if not simulate:
        reject_endpoints_flag("kv chaos odds")
    wanted = plan_trials(nodes, ps, trials, seed, every=everything)
    with lock_folder(out):
        results = Results(out, seed=seed, fault=fault, simulated=simulate)
        started_at, before = time.monotonic(), len(results.observations)
        if simulate:
            _simulate(wanted, results, fault, seed, jobs, budget)
        else:
            asyncio.run(_run_real(wanted, results, fault, jobs, budget, failovers, nodes[-1]))
        if over_time:
            _run_over_time(results, [FailureModel(n, mttf, mttr, over_time, seed) for n in nodes], simulate)
        seconds = time.monotonic() - started_at
        if len(results.observations) > before:
            results.add_run(seconds)
        return _print_result(wanted, results, ps, out, seed, fault, simulate, seconds)


def _check_combination_options(nodes: list[int], simulate: bool) -> None:
    if not simulate:
        raise click.UsageError("--combinations needs --simulate")
    if nodes[-1] > limits.ODDS_EXHAUSTIVE_NODES_MAX:
        raise click.UsageError(f"--combinations supports at most {limits.ODDS_EXHAUSTIVE_NODES_MAX} nodes")
    context = click.get_current_context()
    for option in context.command.params:
        is_given = context.get_parameter_source(str(option.name)) is not ParameterSource.DEFAULT
        if is_given and option.name in ("ps", "exhaustive", "fault", "failovers", "over_time", "mttf", "mttr"):
            raise click.UsageError(f"{option.opts[0]} cannot be used with --combinations")


def _try_combinations(
    nodes: list[int], faults_max: int, sample: int, seed: int, jobs: int, budget_s: float, out: Path | None
) -> int:
    from kvjepsen.odds.combinations.page import render_page
    from kvjepsen.odds.combinations.plan import plan_combinations
    from kvjepsen.odds.combinations.results import COLUMNS, CombinationResults, conclusion, problem_lines, table_rows
    from kvjepsen.odds.results import lock_folder
    from kvstore.util.atomic_file import write_atomically

    plan = [each for n in nodes for each in plan_combinations(n, faults_max, seed, sample)]
    if not plan:
        raise click.UsageError(f"a single node has no combination of {faults_max} faults")
    with lock_folder(out):
        results = CombinationResults(out, seed)
        with Progress("simulated", len(results.remaining(plan)), unit="combinations") as progress:
            results.run(plan, jobs=jobs, budget_s=budget_s, each=progress.advance)
        document = results.document(plan, _command(budget_s))
        if out is not None:
            write_atomically(out / "odds.json", json.dumps(document, indent=1) + "\n")
            write_atomically(out / "odds.html", render_page(document))
    mode = output_mode()
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json(document)
    else:
        output.write_rows(COLUMNS, table_rows(document), mode)
        output.flush()
        for line in (*problem_lines(document), conclusion(document)):
            output.message(line)
    return _EXIT_CODES[document["verdict"]]


def _simulate(wanted: "list[Trial]", results: "Results", fault: "Fault", seed: int, jobs: int, budget_s: float) -> None:
    from kvjepsen.odds.simulated import run_simulated_trials
    from kvjepsen.odds.trials import remaining_trials

    with Progress("simulated", len(remaining_trials(wanted, results)), unit="trials") as progress:
        run_simulated_trials(wanted, results, fault, seed, jobs=jobs, budget_s=budget_s, each=progress.advance)


async def _run_real(
    wanted: "list[Trial]", results: "Results", fault: "Fault", jobs: int, budget_s: float, failovers: int, largest: int
) -> None:
    from kvjepsen.odds.clusters import measure_failover, real_cluster_factory
    from kvjepsen.odds.trials import remaining_trials, run_trials

    until = time.monotonic() + budget_s
    open_cluster = real_cluster_factory(fault, output.message)
    with Progress("ran", len(remaining_trials(wanted, results)), unit="trials") as progress:
        await run_trials(
            wanted, results, open_cluster, jobs=jobs, budget_s=budget_s, each=lambda _observation: progress.advance()
        )
    await measure_failover(results, open_cluster, largest, failovers, until - time.monotonic(), output.message)


def _run_over_time(results: "Results", wanted: "list[FailureModel]", simulated: bool) -> None:
    """Run one cluster after another, skipping those already in `results`."""
    from kvjepsen.odds.clusters import run_over_time_on_real_cluster
    from kvjepsen.odds.over_time import evaluate_over_time
    from kvjepsen.odds.plan import FailureModel
    from kvjepsen.odds.simulated import simulate_over_time

    done = {tuple(result[name] for name in FailureModel._fields) for result in results.over_time}
    for model in (each for each in wanted if each not in done):
        output.message(f"n={model.n}: nodes fail and recover for {model.seconds:g} s")
        if simulated:
            record = simulate_over_time(model)
        else:
            record = asyncio.run(run_over_time_on_real_cluster(model, output.message))
        if isinstance(record, str):
            results.add_problem(record)
        else:
            results.add_over_time(evaluate_over_time(record))


def _sufficient_budget_s(results: "Results", simulated: bool) -> int:
    """A budget with which one run reproduces `results`."""
    # Results of older versions have no durations, and those of simulated trials are virtual.
    trials_s = 0.0 if simulated else sum(each.seconds for each in results.observations)
    spent_s = sum(results.runs_s) or trials_s
    return _BUDGET_STEP_S * math.ceil(_BUDGET_MARGIN * spent_s / _BUDGET_STEP_S)


def _command(budget_s: float) -> str:
    """The command that repeats this run: the given options, with a budget of at least `budget_s`."""
    context = click.get_current_context()
    words = ["kv", "chaos", "odds"]
    for option in context.command.params:
        value = context.params.get(str(option.name))
        if option.name == "budget":
            if budget_s > _BUDGET_S:
                words += [option.opts[0], f"{budget_s:g}"]
        elif context.get_parameter_source(str(option.name)) is not ParameterSource.DEFAULT and value is not None:
            values = value if isinstance(value, list) else [value]
            shown = ",".join(f"{each:g}" if isinstance(each, float) else str(each) for each in values)
            words += [option.opts[0]] if value is True else [option.opts[0], shown]
    return shlex.join(words)


def _print_result(
    wanted: "list[Trial]",
    results: "Results",
    ps: list[float],
    out: Path | None,
    seed: int,
    fault: "Fault",
    simulated: bool,
    seconds: float,
) -> int:
    from kvjepsen.odds import clusters
    from kvjepsen.odds.page import render_page, render_svg
    from kvjepsen.odds.trials import remaining_trials
    from kvjepsen.odds.verdict import (
        COLUMNS,
        OVER_TIME_COLUMNS,
        build_document,
        evaluate,
        over_time_line,
        over_time_rows,
        summary_lines,
        table_rows,
    )
    from kvstore.util.atomic_file import write_atomically

    left = remaining_trials(wanted, results)
    evaluation = evaluate(results.observations, ps, left, results.problems, results.over_time)
    failover_s = clusters.summarize_failover(results.failovers_s)
    result = build_document(
        evaluation,
        command=_command(_sufficient_budget_s(results, simulated)),
        seed=seed,
        fault=fault,
        simulated=simulated,
        trials=len(results.observations),
        unreached=left,
        seconds=sum(results.runs_s) or seconds,
        failover_s=failover_s,
        over_time=results.over_time,
    )
    if out is not None:
        write_atomically(out / "odds.json", json.dumps(result, indent=1) + "\n")
        write_atomically(out / "odds.html", render_page(result))
        if evaluation.cells:
            write_atomically(out / "odds.svg", render_svg(result))
    mode = output_mode()
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json(result)
    else:
        if evaluation.cells:
            output.write_rows(COLUMNS, table_rows(evaluation.cells), mode)
        if results.over_time:
            output.write_rows(OVER_TIME_COLUMNS, over_time_rows(results.over_time), mode)
        output.flush()
        for each in results.over_time:
            output.message(over_time_line(each))
        for line in summary_lines(evaluation, len(results.observations), left, seconds, failover_s):
            output.message(line)
    return _EXIT_CODES[evaluation.verdict]
