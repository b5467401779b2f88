"""Chaos run plans and the bundled scenarios."""

import shlex
import sys
from pathlib import Path

import click
import msgspec
import pytest

from kvcli import main
from kvcli.commands.chaos_run import StatusLine, _plan, _with_mutant_defaults, run_chaos
from kvcli.help.pages import COLUMNS
from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.mutants.servers import MUTANTS as SERVER_MUTANTS
from kvjepsen.nemesis import FAULTS, split_pair
from kvjepsen.run.capabilities import probe
from kvjepsen.run.plan import BadPlan, Plan, read_scenario, scenario_names
from kvjepsen.run.runner import Status, _select_faults, run
from kvjepsen.run.suite import suite_plans
from kvjepsen.workloads import WORKLOADS


def test_bundled_scenarios_are_valid_and_distinct() -> None:
    names = scenario_names()
    assert len(names) >= 20
    plans = [read_scenario(name, {}) for name in names]
    assert len({plan.seed for plan in plans}) == len(plans)
    assert len({plan.title for plan in plans}) == len(plans)


def test_together_the_scenarios_use_every_fault_and_every_workload() -> None:
    plans = [read_scenario(name, {}) for name in scenario_names() if name != "everything"]
    assert {part for plan in plans for fault in plan.faults for part in split_pair(fault)} == set(FAULTS)
    assert {workload for plan in plans for workload in plan.workloads} == set(WORKLOADS)
    assert {plan.nodes for plan in plans} == {3, 4, 5}


@pytest.mark.parametrize(
    ("values", "expected_text"),
    [
        pytest.param({"workloads": ("registre",)}, "there is no workload 'registre'", id="unknown workload"),
        pytest.param({"faults": ("kil",)}, "there is no fault 'kil'", id="unknown fault"),
        pytest.param({"faults": ("kill", "kill")}, "named twice", id="fault twice"),
        pytest.param({"faults": ("kill+isolatte",)}, "there is no fault 'isolatte'", id="unknown fault in a pair"),
        pytest.param({"faults": ("isolate+kill",)}, "a pair is one of kill", id="pair in the wrong order"),
        pytest.param({"workloads": ("roles",)}, "roles: needs auth", id="roles without auth"),
        pytest.param({"workers": -1}, "-1 workers", id="negative workers"),
        pytest.param({"workloads": ()}, "at least one workload", id="no workloads"),
        pytest.param({"protocols": ()}, "at least one protocol", id="no protocols"),
        pytest.param({"protocols": ("grpc",)}, "there is no protocol 'grpc'", id="unknown protocol"),
        pytest.param({"protocols": ("http", "http")}, "named twice", id="protocol twice"),
        pytest.param(
            {"protocols": ("redis",)},
            "lock, lease, events: cannot use the protocol redis; register, counter, jobs, deadline can",
            id="workloads without redis",
        ),
        pytest.param({"nodes": 0}, "0 nodes", id="no nodes"),
        pytest.param({"seconds": 0.5}, "0.5 s", id="too short"),
        pytest.param({"rate_hz": 0.0}, "0 operations a second", id="no load"),
    ],
)
def test_invalid_plan_is_rejected(values: dict, expected_text: str) -> None:
    with pytest.raises(BadPlan, match=expected_text):
        Plan(**values).validate()


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [("nodes = 'three'", "nodes"), ("nodse = 3", "nodse"), ("nodes = [", "cannot be read")],
)
def test_a_scenario_that_cannot_be_used_says_why(tmp_path: Path, text: str, expected_text: str) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(text)
    with pytest.raises(BadPlan, match=expected_text):
        read_scenario(str(path), {})


def test_options_override_a_scenario_file(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text('title = "Mine"\nnodes = 3\nfaults = ["kill"]\n')
    plan = read_scenario(str(path), {"nodes": 4, "seed": 9})
    assert (plan.title, plan.nodes, plan.faults, plan.seed) == ("Mine", 4, ("kill",), 9)


def test_unknown_scenario_error_lists_known_ones() -> None:
    with pytest.raises(BadPlan, match="leader-dies"):
        read_scenario("no-such", {})
    with pytest.raises(BadPlan, match=r"there is no file 'no-such.toml'$"):
        read_scenario("no-such.toml", {})


@pytest.mark.parametrize("command", [("run", "--scenario"), ("suite",)], ids=["run", "suite"])
def test_scenario_typo_suggests_nearest_name_and_help(
    command: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main.run(["chaos", *command, "leeder-dies"]) == 2

    stderr = capsys.readouterr().err
    assert "scenario 'leeder-dies'. Did you mean 'leader-dies'? 'kv chaos run --scenario help' lists them" in stderr
    assert "split" not in stderr
    assert not list(tmp_path.iterdir())


def test_plan_records_its_scenario_name(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text("nodes = 3\n")
    assert read_scenario("split", {}).scenario == "split"
    assert read_scenario(str(path), {}).scenario == "mine"
    assert Plan().scenario == ""


@pytest.mark.parametrize(
    ("faults", "name"),
    [
        pytest.param((), "3 nodes, 1 workload, no faults", id="no faults"),
        pytest.param(("kill",), "3 nodes, 1 workload, 1 kind of faults", id="one fault"),
        pytest.param(("kill", "delay"), "3 nodes, 1 workload, 2 kinds of faults", id="two faults"),
    ],
)
def test_untitled_plan_is_named_after_its_contents(faults: tuple[str, ...], name: str) -> None:
    assert Plan(nodes=3, workloads=("set",), faults=faults).name == name


def test_scenario_help_lists_one_title_per_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["chaos", "run", "--scenario", "help"]) == 0
    lines = capsys.readouterr().out.splitlines()

    column = lines[0].index("description")
    assert [line[:column].strip() for line in lines[1:]] == scenario_names()
    assert [line[column:] for line in lines[1:]] == [read_scenario(name, {}).title for name in scenario_names()]
    assert all(line[column - 2 : column] == "  " for line in lines)
    assert max(map(len, lines)) <= COLUMNS


def test_printed_command_of_a_plan_reproduces_the_plan() -> None:
    plan = Plan(nodes=3, workloads=("set",), faults=(), seconds=7.5, seed=4, rate_hz=50.0)
    words = plan.command().split()
    assert words[:3] == ["kv", "chaos", "run"]

    with click.Context(run_chaos, info_name="run") as parent:
        given = run_chaos.make_context("run", words[3:], parent=parent).params

    assert (given["nodes"], given["workloads"], given["faults"]) == (3, "set", "none")
    assert (given["seconds"], given["seed"], given["rate_hz"]) == (7.5, 4, 50.0)


@pytest.mark.parametrize("name", scenario_names())
def test_printed_command_of_a_scenario_gives_the_same_plan(name):
    plan = read_scenario(name, {})
    with click.Context(run_chaos, info_name="run") as parent:
        given = run_chaos.make_context("run", shlex.split(plan.command())[3:], parent=parent).params

    options = {field: given[field] for field in Plan.__struct_fields__ if field in given and field != "scenario"}
    assert msgspec.structs.replace(_plan(None, options), title=plan.title, scenario=name) == plan


def test_plan_command_includes_the_program_of_the_nodes():
    assert shlex.split(Plan().command(mutant="no-fsync"))[-2:] == ["--mutant", "no-fsync"]
    assert shlex.split(Plan().command(kv=Path("/old release/kv")))[-2:] == ["--kv", "/old release/kv"]


def test_help_counts_the_default_faults():
    (option,) = (option for option in run_chaos.params if option.name == "faults")
    assert f"[default: {len(Plan().faults)} kinds]" in option.help


def test_plan_command_includes_protocols() -> None:
    plan = Plan(workloads=("set", "register"), protocols=("http", "redis"))
    with click.Context(run_chaos, info_name="run") as parent:
        given = run_chaos.make_context("run", plan.command().split()[3:], parent=parent).params
    assert given["protocols"] == "http,redis"
    assert "--protocol" not in Plan().command()


def test_plan_command_includes_external_endpoints() -> None:
    endpoints = ("http://[::1]:1", "http://b:2")
    words = shlex.split(Plan().command(endpoints))
    assert words[-2:] == ["--endpoints", "http://[::1]:1,http://b:2"]
    assert "--endpoints" not in Plan().command()


HTTP_WORKLOADS = tuple(name for name in WORKLOADS if name not in ("jobs", "deadline", "roles"))


@pytest.mark.parametrize(
    ("options", "workloads", "protocols"),
    [
        pytest.param({}, HTTP_WORKLOADS, ("http",), id="default"),
        pytest.param({"workloads": "all"}, HTTP_WORKLOADS, ("http",), id="all"),
        pytest.param(
            {"workloads": "all", "protocols": "redis"},
            ("register", "counter", "jobs", "deadline"),
            ("redis",),
            id="all over redis",
        ),
        pytest.param({"protocols": "redis"}, ("register", "counter", "jobs", "deadline"), ("redis",), id="redis"),
        pytest.param(
            {"protocols": "http,redis"}, (*HTTP_WORKLOADS, "jobs", "deadline"), ("http", "redis"), id="http and redis"
        ),
        pytest.param({"protocols": "redis", "workloads": "counter"}, ("counter",), ("redis",), id="one over redis"),
        pytest.param({"mutant": "watch-ignored"}, ("register",), ("redis",), id="mutant"),
    ],
)
def test_default_workloads_depend_on_protocols(
    options: dict, workloads: tuple[str, ...], protocols: tuple[str, ...]
) -> None:
    mutant = options.pop("mutant", None)
    names = ("workloads", "faults", "protocols", "nodes")
    plan = _plan(None, _with_mutant_defaults(mutant, {name: options.get(name) for name in names}))
    assert (plan.workloads, plan.protocols) == (workloads, protocols)


def test_workload_all_selects_those_that_support_the_scenarios_protocols() -> None:
    assert _plan("redis-door", {"workloads": "all"}).workloads == ("register", "counter", "jobs", "deadline")
    assert _plan("split", {"workloads": "all"}).workloads == HTTP_WORKLOADS


def test_scenarios_cover_single_and_mixed_protocols() -> None:
    protocols = {read_scenario(name, {}).protocols for name in scenario_names()}
    assert protocols == {("http",), ("redis",), ("http", "redis"), ("http", "etcd"), ("http", "redis", "etcd")}


@pytest.mark.parametrize(
    ("given", "expected_text"),
    [
        pytest.param({"endpoints": ("http://127.0.0.1:1",)}, "the run starts itself", id="external cluster"),
        pytest.param({"mutant": "stock"}, "does not support the Redis and etcd protocols", id="stock library"),
    ],
)
@pytest.mark.parametrize("protocol", ["redis", "etcd"])
def test_protocol_unsupported_by_target_is_rejected(
    given: dict, expected_text: str, protocol: str, tmp_path: Path
) -> None:
    with pytest.raises(BadPlan, match=expected_text):
        run(Plan(workloads=("register",), protocols=(protocol,)), tmp_path / "out", **given)
    assert not (tmp_path / "out").exists()


def test_external_cluster_skips_every_fault_with_a_reason() -> None:
    possible, skipped = _select_faults(Plan(workloads=("register",), faults=tuple(FAULTS)), probe(None), node_count=5)
    assert possible == []
    assert {name for name, _ in skipped} == set(FAULTS)
    assert all("the cluster was not started by this run" in why for _, why in skipped)


def test_every_round_of_a_suite_has_other_seeds_and_folders() -> None:
    wanted = list(suite_plans(["leader-dies", "split"], rounds=3, overrides={"seconds": 5.0}))
    assert [name for name, _ in wanted][:2] == ["leader-dies-1", "split-7"]
    assert len({name for name, _ in wanted}) == len({plan.seed for _, plan in wanted}) == 6
    assert {plan.seconds for _, plan in wanted} == {5.0}


CHOICES_BY_OPTION = {
    ("run", "--workload"): tuple(WORKLOADS),
    ("run", "--nemesis"): tuple(FAULTS),
    ("run", "--scenario"): tuple(scenario_names()),
    ("run", "--mutant"): tuple(SERVER_MUTANTS),
    ("simulate", "--mutant"): tuple(MUTANTS),
}


@pytest.mark.parametrize(("command", "option"), CHOICES_BY_OPTION)
def test_help_lists_choices_and_fits_the_terminal(
    command: str, option: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main.run(["chaos", command, option, "help"]) == 0
    piped = capsys.readouterr().out.splitlines()
    assert tuple(line.split()[0] for line in piped[1:]) == CHOICES_BY_OPTION[command, option]

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main.run(["chaos", command, option, "help"]) == 0
    wrapped = capsys.readouterr().out.splitlines()
    assert max(map(len, wrapped)) <= 80

    # The same words, with each description wrapped within its own column.
    assert " ".join(wrapped).split() == " ".join(piped).split()
    column = piped[0].index(piped[0].split()[1])
    assert tuple(line[:column].strip() for line in wrapped[1:] if line[0] != " ") == CHOICES_BY_OPTION[command, option]


def test_non_empty_output_folder_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "something").write_text("kept")
    assert main.run(["chaos", "run", "--out", str(tmp_path)]) == 2
    assert "not empty" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("phase", "elapsed_s", "expected_text"),
    [
        ("before", 0.1, "before   0 of 60 s  "),
        ("faults", 12.3, "faults  12 of 60 s  "),
        ("after", 61.2, "after   60 of 60 s  "),
        ("final", 63.0, "final         63 s  "),
    ],
)
def test_progress_shows_elapsed_and_total_time(
    phase: str, elapsed_s: float, expected_text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    StatusLine().show(Status(phase=phase, elapsed_s=elapsed_s, load_s=60.0))
    assert capsys.readouterr().err.startswith(f"kv: {expected_text}0 ok")


def test_progress_counts_pending_writes_apart_from_unknown_outcomes(capsys):
    StatusLine().show(Status(phase="after", unknown=188, pending=184))
    assert " 4 unknown, 184 pending at ONE " in capsys.readouterr().err


def test_scenario_file_with_an_unknown_key_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "old.toml"
    path.write_text('workloads = ["register"]\ndoors = ["redis"]\n')
    with pytest.raises(BadPlan, match="unknown field `doors`"):
        read_scenario(str(path), {})
