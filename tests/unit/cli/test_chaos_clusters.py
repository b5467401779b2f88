"""`kv chaos` uses an existing cluster only if the command line itself names it."""

from pathlib import Path
from typing import Any

import pytest

from kvcli import main
from kvcli.connection import profile
from kvcli.connection.client_pool import keep_open
from kvjepsen.odds import clusters
from kvjepsen.run import runner
from kvjepsen.run.plan import BadPlan

THERE = "http://127.0.0.1:9"


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("ENDPOINTS", "CONFIG"):
        monkeypatch.delenv(f"KV_{name}", raising=False)
    profile._read.cache_clear()
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """The endpoints that each run was given; none is made."""
    seen: list[tuple[str, ...]] = []

    def instead(*arguments: Any, endpoints: tuple[str, ...] = (), **more: Any) -> None:
        seen.append(endpoints)
        raise BadPlan("not in this test")

    monkeypatch.setattr(runner, "run", instead)
    monkeypatch.setattr("kvjepsen.run.runner.run", instead)
    monkeypatch.setattr(clusters, "real_cluster_factory", instead)
    return seen


def run(*words: str) -> int:
    return main.run(["chaos", *words])


@pytest.mark.parametrize(
    "words",
    [
        ("chaos", "run", "--endpoints", THERE),
        ("chaos", "--endpoints", THERE, "run"),
        ("--endpoints", THERE, "chaos", "run"),
    ],
)
def test_run_attaches_to_endpoints_on_the_command_line(
    words: tuple[str, ...], asked: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(words) == 2
    assert asked == [(THERE,)]
    assert "temporary" not in capsys.readouterr().err


@pytest.mark.parametrize("command", ["run", "suite", "odds"])
@pytest.mark.parametrize("source", ["KV_ENDPOINTS", "kv.toml: client.endpoints"])
def test_cluster_in_the_environment_is_ignored_with_a_notice(
    command: str,
    source: str,
    asked: list[tuple[str, ...]],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if source == "KV_ENDPOINTS":
        monkeypatch.setenv(source, THERE)
    else:
        (tmp_path / "kv.toml").write_text(f'[client]\nendpoints = ["{THERE}"]\n')
        monkeypatch.setenv("KV_CONFIG", "kv.toml")
    assert run(command) == 2
    assert asked == [()]
    first = capsys.readouterr().err.splitlines()[0]
    assert f"; {source} is ignored. " in first
    assert "--endpoints URL,..." in first


@pytest.mark.parametrize("command", ["run", "suite", "odds"])
def test_no_notice_without_a_configured_cluster(
    command: str, asked: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(command) == 2
    assert asked == [()]
    assert "ignored" not in capsys.readouterr().err


@pytest.mark.parametrize("command", ["suite", "odds"])
def test_commands_that_start_their_own_clusters_refuse_endpoints(
    command: str, asked: list[tuple[str, ...]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(command, "--endpoints", THERE) == 2
    assert f"kv chaos {command} starts temporary clusters and takes no --endpoints" in capsys.readouterr().err
    assert asked == []
    assert not list(tmp_path.iterdir())


def test_shell_endpoints_do_not_count_as_command_line_endpoints(
    asked: list[tuple[str, ...]], capsys: pytest.CaptureFixture[str]
) -> None:
    with keep_open():
        assert main.run(["--endpoints", THERE, "chaos", "run"]) == 2
        assert "the cluster of this shell is ignored" in capsys.readouterr().err
        assert main.run(["--endpoints", "http://127.0.0.1:8", "chaos", "run", "--endpoints", THERE]) == 2
    assert asked == [(), (THERE,)]
