"""`kv chaos run`, `suite` and `report`: test real clusters under faults."""

import os
import shutil
import sys
import textwrap
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from kvcli import output
from kvcli.connection import profile
from kvcli.connection.client_pool import current_pool
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.help.usage_errors import did_you_mean
from kvcli.options import given_endpoints, global_options, output_mode, settings
from kvcli.output import Mode
from kvcli.parsing.seconds import Seconds
from kvstore.util.file_status import exists
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvjepsen.run.plan import Plan
    from kvjepsen.run.runner import RunResult, Status

_UNEXPECTED_VERDICT: Final = 1  # an exit code of `kv chaos suite`
_FINDINGS_PER_CHECK_MAX: Final = 3
_COUNTS_PER_CHECK_MAX: Final = 4
_ERASE_LINE: Final = "\r\x1b[K"
_WIDTH: Final = 79
_LINE_S: Final = 5.0  # the interval between lines of progress, without a terminal


@command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--open", "show", is_flag=True, help="Open the report in a browser.")
@global_options
def report(directory: Path, show: bool) -> int:
    """Rebuild the report of a run and print its path.

    Reads DIR/results.json and DIR/history.jsonl, and writes the self-contained DIR/report.html. Exit code 7 if the
    results cannot be read; the verdict of the run does not affect the exit code.
    """
    from kvjepsen import report as page

    path = page.write(directory)
    output.write_result({"report": str(path)}, str(path), output_mode())
    if show:
        import webbrowser

        if not webbrowser.open(path.resolve().as_uri()):
            output.message(f"no browser could be started. Open {path} yourself.")
    return Exit.OK


# `kv chaos` starts its own cluster unless --endpoints is on the command line. It writes keys, so a variable that was
# exported an hour ago must not select the target.

_OPTION: Final = "endpoints"
_VARIABLE: Final = "KV_ENDPOINTS"


def endpoints_on_command_line() -> tuple[str, ...]:
    """The endpoints on the command line. Those from the environment or `kv shell` are ignored, with a message."""
    if _has_endpoints_flag():
        return given_endpoints()
    if source := _implicit_endpoints_source():
        output.message(
            f"starting a temporary cluster; {source} is ignored. To test that cluster, pass --endpoints URL,..."
        )
    return ()


def reject_endpoints_flag(command: str) -> None:
    """For commands that always start their own clusters. Raises click.UsageError if --endpoints is given."""
    hint = "To test a running cluster, use 'kv chaos run --endpoints URL,...'"
    if _has_endpoints_flag():
        raise click.UsageError(f"{command} starts temporary clusters and takes no --endpoints. {hint}.")
    if source := _implicit_endpoints_source():
        output.message(f"starting temporary clusters; {source} is ignored. {hint}")


def _has_endpoints_flag() -> bool:
    """Whether the user typed --endpoints. The option that `kv shell` adds to every line does not count."""
    context: click.Context | None = click.get_current_context()
    in_shell = current_pool() is not None
    while context is not None:
        if in_shell and context.parent is None:  # the root context has the shell's own option
            break
        if context.get_parameter_source(_OPTION) is ParameterSource.COMMANDLINE:
            return True
        context = context.parent
    return False


def _implicit_endpoints_source() -> str:
    """What names endpoints apart from the command line: the shell, a variable or a profile. Empty if nothing does."""
    in_shell = current_pool() is not None
    if in_shell:
        return "the cluster of this shell"
    if os.environ.get(_VARIABLE):
        return _VARIABLE
    source, value = profile.lookup(_OPTION)
    return source if value is not None else ""


def check_scenario(name: str) -> None:
    """Raises click.UsageError unless `name` is a built-in scenario or a file."""
    from kvjepsen.run.plan import is_scenario_path, scenario_names

    known = scenario_names()
    if not is_scenario_path(name) and name not in known:
        suggestion = did_you_mean(name, known)
        raise click.UsageError(
            f"Unknown scenario {name!r}.{suggestion} 'kv chaos run --scenario help' lists them; a file ends in .toml."
        )


@command("run")
@click.option("--nodes", type=click.IntRange(1, 15), help="Number of nodes.  [default: 3]")
@click.option("--workload", "workloads", metavar="W,...", help="Workloads to run.  [default: all; 'help' lists them]")
@click.option("--protocol", "protocols", metavar="P,...", help="http, redis, etcd.  [default: http]")
@click.option("--nemesis", "faults", metavar="F,...", help="Faults to inject, 'none' or 'all'.  [default: 21 kinds]")
@click.option(
    "--time",
    "seconds",
    type=Seconds(0),
    metavar="SECONDS",
    help="Duration of the load; longer if a fault has not had its turn.  [default: 60]",
)
@click.option("--seed", type=click.IntRange(0), help="Seed for faults and operations.  [default: 1]")
@click.option(
    "--rate", "rate_hz", type=float, metavar="HZ", help="Operations per second; register adds reads.  [default: 300]"
)
@click.option(
    "--held-disks/--real-disks",
    default=None,
    help="With held disks, a killed node loses unsynced data.  [default: held]",
)
@click.option(
    "--production-sizes",
    is_flag=True,
    default=None,
    help="Do not make segments, snapshots and the history small.",
)
@click.option(
    "--sealed",
    is_flag=True,
    default=None,
    help="Use TLS, auth and encryption at rest.",
)
@click.option("--workers", type=click.IntRange(0), help="Worker processes of each node.  [default: 0]")
@click.option("--memory-mib", type=click.IntRange(0), help="Memory limit of each node, for the nemesis overload.")
@click.option("--scenario", metavar="NAME|FILE", help="Take defaults from a scenario.  ['help' lists them]")
@click.option("--mutant", metavar="NAME", help="Inject a bug that the checks must detect.  ['help' lists them]")
@click.option(
    "--kv",
    type=click.Path(path_type=Path, exists=True, dir_okay=False, executable=True),
    help="The kv of another release, which the nodes run.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for history and report.  [default: chaos-SEED, numbered if it exists]",
)
@global_options
def run_chaos(scenario: str | None, mutant: str | None, kv: Path | None, out: Path | None, **options: Any) -> int:
    """Start a cluster, inject faults under load, and check every response.

    Writes the history and a report, and prints the verdict: passed, failed (exit code 1), or vacuous (5) if too few
    operations succeeded to judge. If the nodes cannot start, it is incomplete (5). Faults that this machine cannot
    inject are skipped with a message.

    With --endpoints, which must list all nodes, an existing cluster gets the load and no faults. Keys begin
    with the workload's name. KV_ENDPOINTS is ignored. Exit code 3 if no node responds.
    """
    from kvjepsen.run.access import NO_CREDENTIALS, Access
    from kvjepsen.run.evaluation import EXIT_CODES
    from kvjepsen.run.runner import run
    from kvjepsen.run.setup import SetupFailed

    help_table = _help_table(scenario, mutant, options)
    if help_table is not None:
        output.write_explained(*help_table, output_mode())
        return Exit.OK

    if scenario is not None:
        check_scenario(scenario)
    if _has_endpoints_flag() and scenario is None and options["faults"] is None:
        options["faults"] = "none"  # an existing cluster can get no fault, and a run that misses all is vacuous
    plan = _plan(scenario, _with_mutant_defaults(mutant, options))

    status_line = StatusLine()
    endpoints = endpoints_on_command_line()
    access = Access(settings().tls, **settings().credentials._asdict()) if endpoints else NO_CREDENTIALS
    try:
        result = run(
            plan,
            _folder(out, plan.seed),
            on_status=status_line.show,
            log=status_line.message,
            endpoints=endpoints,
            access=access,
            mutant=mutant,
            kv=kv,
        )
    except SetupFailed as error:
        status_line.message(str(error))
        verdict = {"verdict": "incomplete", "problem": str(error)}
        output.write_result(verdict, "incomplete: the set-up failed, so nothing was tested", output_mode())
        return error.exit_code

    status_line.end()
    _print_result(result)
    return EXIT_CODES[result.verdict]


def _print_result(result: RunResult) -> None:
    """Print the verdict of a run."""
    document = result.document
    if output_mode() in (Mode.JSON, Mode.RAW):
        output.write_json({name: document[name] for name in document if name not in ("faults", "phases")})
        return

    rows = [
        [str(check["workload"] or "all"), str(check["check"]), str(check["verdict"]), _counts(check)]
        for check in document["checks"]
    ]
    output.write_rows(["workload", "check", "verdict", "counts"], rows, output_mode())
    print_excuses(document.get("excuses", {}))

    operations = document["operations"]
    output.write_line("")
    output.write_line(
        f"{document['verdict']}: {operations['ok']:,} operations succeeded, {operations['fail']:,} were refused, "
        f"{operations['info']:,} of unknown outcome, under {plural(len(document['faults']), 'fault')}"
    )
    if document["verdict"] == "passed":
        _print_untested(document)
    _print_differences(document)

    for check in document["checks"]:
        for finding in check["findings"][:_FINDINGS_PER_CHECK_MAX]:
            output.message(f"{check['check']}: {finding['kind']}: {finding['problem']}")
    for reason in _caveats(document):
        output.message(reason)
    output.message(f"report: {result.directory / 'report.html'} (history and results are in the same directory)")


def _print_untested(document: dict[str, Any]) -> None:
    """Print what "passed" says nothing about."""
    undecided = [check for check in document["checks"] if check["verdict"] == "unknown"]
    untested = {
        "checks with nothing to judge": [f"{check['workload'] or 'all'}/{check['check']}" for check in undecided],
        "faults not injected": [*(skipped["fault"] for skipped in document["skipped"]), *document["not_reached"]],
        "faults not planned": document["not_planned"],
        "without the fault agent": document.get("not_applied", []),
    }
    for what, names in untested.items():
        _print_list(f"not tested, {what}", names)


def _print_differences(document: dict[str, Any]) -> None:
    """Print how the nodes differed from a user's."""
    sizes = [f"{setting['name']}={setting['value']}" for setting in document.get("changed_settings", [])]
    _print_list("unlike a user's nodes", ["held disks", *sizes] if document.get("held_disks") else sizes)


def _print_list(heading: str, names: list[str]) -> None:
    if names:
        line = f"{heading}: {', '.join(names)}"
        output.write_line(textwrap.fill(line, _WIDTH, subsequent_indent="  ", break_on_hyphens=False))


def print_excuses(counts: Mapping[str, int]) -> None:
    """Print how often each excuse was used, and where the manual explains it."""
    from kvjepsen.checking.excuses import SKIPS, Excuse

    # The lines under each section of the manual. A column for the section would not fit a terminal.
    limits: dict[str, list[str]] = {}
    skips: dict[str, list[str]] = {}
    for name, uses in Counter(counts).most_common():
        excuse = Excuse[name.upper()]
        sections = skips if excuse in SKIPS else limits
        sections.setdefault(excuse.section, []).append(f"{uses:>11,}  {excuse.label}")

    for heading, sections in (("documented limits that were met", limits), ("checks that were skipped", skips)):
        if sections:
            output.write_line("")
            output.write_line(f"{heading}, by the repository's page that explains them:")
        for section, lines in sections.items():
            output.write_line(f"  docs/{section}")
            for line in lines:
                output.write_line(line)


def _caveats(document: dict[str, Any]) -> list[str]:
    """What the verdict of a run does not cover."""
    caveats = list(document["vacuous"])
    if document["problem"]:
        caveats.append(document["problem"])
    caveats += [f"never injected: {skipped['fault']}, because {skipped['why']}" for skipped in document["skipped"]]
    if not_reached := document.get("not_reached"):
        caveats.append(f"never injected: {', '.join(not_reached)}, because the run ended first")
    return caveats


def _counts(check: dict[str, Any]) -> str:
    from kvjepsen.checking.labels import count_label

    texts = [
        f"{count_label(check['check'], name)}: {number:,}"
        for name, number in check["counts"].items()
        if isinstance(number, int)
    ]
    return ", ".join(texts[:_COUNTS_PER_CHECK_MAX])


def _help_table(
    scenario: str | None, mutant: str | None, options: dict[str, Any]
) -> tuple[list[str], list[tuple[str, str]]] | None:
    """The columns and rows that list the choices of an option whose value is `help`. None without such an option."""
    from kvjepsen.mutants.servers import MUTANTS
    from kvjepsen.nemesis import FAULTS
    from kvjepsen.run.plan import scenario_titles
    from kvjepsen.workloads import WORKLOADS

    if options["workloads"] == "help":
        return ["workload", "description"], [(workload.name, workload.title) for workload in WORKLOADS.values()]
    if options["faults"] == "help":
        return ["fault", "description"], [(fault.name, fault.title) for fault in FAULTS.values()]
    if scenario == "help":
        return ["scenario", "description"], list(scenario_titles().items())
    if mutant == "help":
        return listed_mutants({name: bug for name, (bug, _) in MUTANTS.items()})
    return None


def check_mutant(mutant: str | None, mutants: Mapping[str, object]) -> None:
    """Raises click.UsageError if `mutant` is given and is not one of `mutants`."""
    if mutant is not None and mutant not in mutants:
        raise click.UsageError(f"Unknown mutant {mutant!r}. Choose from: {', '.join(mutants)}.")


def listed_mutants(mutants: Mapping[str, object]) -> tuple[list[str], list[tuple[str, str]]]:
    """A table of `mutants`, each with the first line of its docstring."""
    return ["mutant", "bug"], [(name, (bug.__doc__ or "").split("\n")[0]) for name, bug in mutants.items()]


def _with_mutant_defaults(mutant: str | None, options: dict[str, Any]) -> dict[str, Any]:
    """`options`, completed with the defaults that expose `mutant`."""
    from kvjepsen.mutants.servers import MUTANTS

    if mutant is None:
        return options

    check_mutant(mutant, MUTANTS)
    _, spec = MUTANTS[mutant]
    # These have the form that click gives them: lists are joined by commas, and None is an option that was not given.
    defaults = {
        "workloads": ",".join(spec.workloads),
        "faults": ",".join(spec.faults) or "none",
        "nodes": spec.nodes,
        "protocols": ",".join(spec.protocols),
        "workers": spec.workers or None,
        "sealed": spec.sealed or None,
    }
    return {name: defaults.get(name) if value is None else value for name, value in options.items()}


def _plan(scenario: str | None, options: dict[str, Any]) -> Plan:
    """The plan of a run: the options that were given, on top of the scenario or of the defaults."""
    from kvjepsen.nemesis import FAULTS
    from kvjepsen.run.plan import Plan, read_scenario
    from kvjepsen.workloads import PROTOCOLS, WORKLOADS, usable_workloads

    overrides = {name: value for name, value in options.items() if value is not None}
    for name in ("workloads", "faults", "protocols"):
        if name in overrides:
            overrides[name] = tuple(part.strip() for part in overrides[name].split(","))

    if overrides.get("faults") == ("none",):
        overrides["faults"] = ()
    if overrides.get("faults") == ("all",):
        # Overload is more a load than a fault, and takes minutes.
        overrides["faults"] = tuple(name for name in FAULTS if name != "overload")

    if scenario is None:
        overrides.setdefault("workloads", ("all",))
    if overrides.get("workloads") == ("all",):
        base = Plan() if scenario is None else read_scenario(scenario, {})  # which workloads are usable depends on it
        protocols = overrides.get("protocols", base.protocols)
        sealed = overrides.get("sealed", base.sealed)
        if set(protocols) <= set(PROTOCOLS):
            overrides["workloads"] = usable_workloads(protocols, sealed=sealed)
        else:  # validating the plan reports the unknown protocol
            overrides["workloads"] = tuple(WORKLOADS)

    return Plan(**overrides).validate() if scenario is None else read_scenario(scenario, overrides)


def _folder(out: Path | None, seed: int) -> Path:
    """A new or empty directory: earlier results are never overwritten."""
    if out is not None:
        if exists(out) and any(out.iterdir()):
            raise click.UsageError(f"Directory '{out}' is not empty. Choose another with --out.")
        return out

    number = 1
    folder = Path(f"chaos-{seed}")
    while exists(folder):
        number += 1
        folder = Path(f"chaos-{seed}-{number}")
    return folder


class StatusLine:
    """Progress of a run: one updated line on a terminal, otherwise a line every few seconds."""

    def __init__(self) -> None:
        self._printed_s = -_LINE_S  # the elapsed time at the last line; the first line is due at once
        self._terminal = sys.stderr.isatty()

    def message(self, text: str) -> None:
        """Print a permanent line."""
        self.end()
        output.message(text)

    def end(self) -> None:
        """Erase the progress line."""
        if self._terminal:
            click.echo(_ERASE_LINE, err=True, nl=False)

    def show(self, status: Status) -> None:
        """Display `status`. The run calls this a few times a second."""
        pending = f", {status.pending:,} pending at ONE" if status.pending else ""
        line = (
            f"{status.phase:<7}{_elapsed_text(status):>11}  {status.ok:,} ok, "
            f"{status.refused:,} refused, {status.unknown - status.pending:,} unknown{pending}  "
            f"leader {status.leader or '-'}  faults {status.faults}{': ' + status.fault if status.fault else ''}"
        )
        if self._terminal:
            width = shutil.get_terminal_size().columns - 1  # a line that wraps could not be erased
            click.echo(_ERASE_LINE + line[:width], err=True, nl=False)
            return

        has_restarted = status.elapsed_s < self._printed_s
        if has_restarted or status.elapsed_s - self._printed_s >= _LINE_S:
            self._printed_s = status.elapsed_s
            output.message(line)


def _elapsed_text(status: Status) -> str:
    """Elapsed time, with the total if it is known."""
    if status.phase == "final":
        return f"{status.elapsed_s:.0f} s"
    return f"{min(status.elapsed_s, status.load_s):.0f} of {status.load_s:.0f} s"


@command("suite")
@click.argument("scenarios", nargs=-1, metavar="[NAME|FILE]...")
@click.option(
    "--rounds", type=click.IntRange(1), default=1, show_default=True, help="Repetitions, each with new seeds."
)
@click.option(
    "--time", "seconds", type=Seconds(0), metavar="SECONDS", help="Duration of each run.  [default: the scenario's]"
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="chaos-suite",
    show_default=True,
    help="Directory for the runs; finished runs are not repeated.",
)
@global_options
def run_suite(scenarios: tuple[str, ...], rounds: int, seconds: float | None, out: Path) -> int:
    """Run scenarios (by default all built-in ones) and print each verdict.

    Each starts a temporary cluster. 'kv chaos run --scenario help' lists them.

    Exit code 0 if every run ended as its scenario expects, 1 if one did not; otherwise 5 if the set-up of a run
    failed, or no scenario could be run.
    """
    from kvjepsen.run import suite
    from kvjepsen.run.plan import scenario_names
    from kvjepsen.run.runner import missing_package

    for name in scenarios:
        check_scenario(name)
    overrides = {} if seconds is None else {"seconds": seconds}
    plans = list(suite.suite_plans(scenarios or scenario_names(), rounds, overrides))
    reject_endpoints_flag("kv chaos suite")
    out.mkdir(parents=True, exist_ok=True)
    done: list[str] = []

    def print_verdict(name: str, document: dict[str, Any]) -> None:
        done.append(name)
        operations = document["operations"]
        output.message(
            f"{len(done)} of {len(plans)}: {name}: {document['verdict']}, {operations['ok']:,} operations succeeded, "
            f"{plural(len(document['faults']), 'fault')}"
        )
        for reason in _caveats(document):
            output.message(f"  {reason}")

    status_line = StatusLine()
    summary = suite.run_suite(out, plans, each=print_verdict, on_status=status_line.show)
    status_line.end()

    totals = summary.to_json()
    if output_mode() in (Mode.JSON, Mode.RAW):
        output.write_json(totals)
    else:
        rows = [[name.replace("_", " "), _format(value)] for name, value in totals.items()]
        output.write_rows(["what", "value"], rows, output_mode())

    for name, plan in plans:
        if name not in done and (missing := missing_package(plan)):
            output.message(f"{name} is left out: {missing}")
    for name, reason in summary.incomplete.items():
        output.message(f"{name} is incomplete: {reason}")
    if summary.unexpected:
        return _UNEXPECTED_VERDICT
    return Exit.OK if summary.runs and not summary.incomplete else Exit.UNKNOWN


def _format(value: Any) -> str:
    """A value of a suite's summary, for the table. Its floats are shares."""
    if isinstance(value, dict):
        return ", ".join(f"{name} {count:,}" for name, count in value.items()) or "-"
    if isinstance(value, list):
        return ", ".join(value) or "-"
    if isinstance(value, float):
        return f"{value:.4%}"
    return f"{value:,}"
