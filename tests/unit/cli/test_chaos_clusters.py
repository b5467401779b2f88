"""`kv chaos` uses an existing cluster only if the command line itself names it."""

from pathlib import Path
from typing import Any

import pytest

from kvcli import main
from kvcli.connection import profile
from kvcli.connection.client_pool import pooled_clients
from kvjepsen.odds import clusters
from kvjepsen.run import runner
from kvjepsen.run.plan import BadPlan

ENDPOINT = "http://127.0.0.1:9"


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("ENDPOINTS", "CONFIG"):
        monkeypatch.delenv(f"KV_{name}", raising=False)
    profile._read.cache_clear()
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def run_endpoints(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """Records the endpoints that each run is given. No run actually starts."""
    seen: list[tuple[str, ...]] = []

    def record_and_abort(*arguments: Any, endpoints: tuple[str, ...] = (), **more: Any) -> None:
        seen.append(endpoints)
        raise BadPlan("not in this test")

    monkeypatch.setattr(runner, "run", record_and_abort)
    monkeypatch.setattr("kvjepsen.run.runner.run", record_and_abort)
    monkeypatch.setattr(clusters, "real_cluster_factory", record_and_abort)
    return seen


def run(*words: str) -> int:
    return main.run(["chaos", *words])


@pytest.mark.parametrize(
    "words",
    [
        ("chaos", "run", "--endpoints", ENDPOINT),
        ("chaos", "--endpoints", ENDPOINT, "run"),
        ("--endpoints", ENDPOINT, "chaos", "run"),
    ],
    ids=["after the command", "after the group", "before the group"],
)
def test_run_attaches_to_endpoints_on_the_command_line(
    words: tuple[str, ...], run_endpoints: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(words) == 2
    assert run_endpoints == [(ENDPOINT,)]
    assert "temporary" not in capsys.readouterr().err


@pytest.mark.parametrize("command", ["run", "suite", "odds"])
@pytest.mark.parametrize("source", ["KV_ENDPOINTS", "kv.toml: client.endpoints"])
def test_cluster_in_the_environment_is_ignored_with_a_notice(
    command: str,
    source: str,
    run_endpoints: list[tuple[str, ...]],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if source == "KV_ENDPOINTS":
        monkeypatch.setenv(source, ENDPOINT)
    else:
        (tmp_path / "kv.toml").write_text(f'[client]\nendpoints = ["{ENDPOINT}"]\n')
        monkeypatch.setenv("KV_CONFIG", "kv.toml")

    assert run(command) == 2
    assert run_endpoints == [()]

    first = capsys.readouterr().err.splitlines()[0]
    assert f"; {source} is ignored. " in first
    assert "--endpoints URL,..." in first


@pytest.mark.parametrize("command", ["run", "suite", "odds"])
def test_no_notice_without_a_configured_cluster(
    command: str, run_endpoints: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(command) == 2
    assert run_endpoints == [()]
    assert "ignored" not in capsys.readouterr().err


@pytest.mark.parametrize("command", ["suite", "odds"])
def test_commands_that_start_their_own_clusters_refuse_endpoints(
    command: str, run_endpoints: list[tuple[str, ...]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(command, "--endpoints", ENDPOINT) == 2
    assert f"kv chaos {command} starts temporary clusters and takes no --endpoints" in capsys.readouterr().err
    assert run_endpoints == []
    assert not list(tmp_path.iterdir())


def test_shell_endpoints_do_not_count_as_command_line_endpoints(
    run_endpoints: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    with pooled_clients():
        assert main.run(["--endpoints", ENDPOINT, "chaos", "run"]) == 2
        assert "the cluster of this shell is ignored" in capsys.readouterr().err
        assert main.run(["--endpoints", "http://127.0.0.1:8", "chaos", "run", "--endpoints", ENDPOINT]) == 2
    assert run_endpoints == [(), (ENDPOINT,)]


def test_suite_names_the_scenarios_that_it_leaves_out_and_does_not_pass_without_a_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "missing_package", lambda plan: "a package is missing")
    assert run("suite", "etcd-door") == 5
    assert "is left out: a package is missing" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--zones 2+1", "--zones needs --zone-p"),
        ("--zones 5+5 --zone-p 1%", "more than 9 nodes"),
        ("--zones 3+3 --zone-p 1%", "every subset of 6 nodes takes too long"),
        ("--zones 2+1 --zone-p 1% --over-time 9", "--zones cannot be used with --over-time"),
        ("--zones 2+1 --simulate --combinations 1", "--zones cannot be used with --combinations"),
        ("--p 0.1,nan,0.5", "'nan' is not a share"),
        ("--mutant none", "Choose from: half-quorum"),
    ],
)
def test_odds_start_no_cluster_with_impossible_options(options, message, run_endpoints, capsys):
    assert (run("odds", *options.split()), run_endpoints) == (2, [])
    assert message in capsys.readouterr().err
