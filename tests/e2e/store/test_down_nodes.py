"""Command line output and `kv doctor` findings while nodes of a real cluster are down."""

from pathlib import Path

import pytest

from kvcli.exit_codes import Exit
from kvcli.main import run
from kvcluster.pytest_plugin import ClusterFactory
from tests.support.steady import wait_for

pytestmark = pytest.mark.long


def test_refusal_names_the_down_nodes(
    kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = kv_cluster(3)
    monkeypatch.setenv("KV_ENDPOINTS", ",".join(cluster.endpoints))
    cluster.kill("n2")
    cluster.kill("n3")

    assert run(["put", "k", "v", "--timeout", "3"]) in (Exit.REFUSED, Exit.UNKNOWN)
    stderr = capfd.readouterr().err
    assert "n1 reaches 1 of 3 voters, and a majority is 2" in stderr
    assert "kv cluster up n2 n3 --dir" in stderr

    assert run(["doctor"]) == Exit.REFUSED
    output = capfd.readouterr().out
    assert "PROBLEM: n1 cannot reach n2" in output
    assert "1 of 3 voters are reachable, 2 are needed" in output

    assert run(["put", "k", "v", "--level", "one"]) == Exit.OK
    capfd.readouterr()
    assert run(["doctor"]) == Exit.REFUSED
    assert "n1 has 1 write at level one that it has not handed over" in capfd.readouterr().out

    cluster.kill("n1")
    assert run(["get", "k", "--timeout", "1"]) == Exit.CANNOT_CONNECT
    stderr = capfd.readouterr().err
    assert all(endpoint in stderr for endpoint in cluster.endpoints)
    assert "is not running: kv cluster up --dir" in stderr
    assert run(["top", "--once"]) == Exit.CANNOT_CONNECT


def test_the_doctor_sees_every_node_from_one_endpoint(
    kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = kv_cluster(2, tls=True)
    monkeypatch.setenv("KV_ENDPOINTS", cluster.endpoints[0])
    for name, path in cluster.describe()["tls"].items():
        monkeypatch.setenv(f"KV_{name.upper()}", str(Path(path)))
    assert run(["put", "k", "v"]) == Exit.OK

    def report_with_round_trips() -> str | None:
        capfd.readouterr()
        assert run(["doctor", "--all"]) == Exit.OK
        report = capfd.readouterr().out
        return None if "no node has measured a round trip" in report else report

    output = wait_for(report_with_round_trips)
    assert "advice: 2 voters survive no failures" in output
    assert "advice: one more failure, and writes are refused" in output

    lines = {line.split()[1]: line for line in output.splitlines() if line.startswith(("ok", "warn", "skipped"))}
    assert lines["certificates"].startswith("ok")
    assert all(name in lines[check] for name in ("n1", "n2") for check in ("disk", "clocks", "files", "certificates"))
    assert not [line for line in lines.values() if line.startswith("skipped")]
