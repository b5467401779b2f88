"""The advice that `kv` gives for unreachable endpoints.

It depends on their cluster directory, or on how they were specified.
"""

import json
import os
import shlex
import ssl
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvcli import main
from kvcli.commands.doctor import gather
from kvcli.connection.settings import Settings
from kvcli.exit_codes import Exit
from kvcli.help import connection_help
from kvcli.help.connection_help import advise_on_connecting, local_remedies, remedy_for
from kvcluster import processes
from kvcluster.advice import advice_of
from kvcluster.topology import FILE_NAME, Topology, free_ports
from kvstore import errors
from kvstore.client._http.reasons import distrust_reason

DEFAULT_ENDPOINTS = ("http://127.0.0.1:8480",)


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working directory, without records of other clusters' ports."""
    for name in ("KV_CLUSTER_DIR", "KV_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "notes").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "notes"))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def advice(endpoints: Sequence[str]) -> list[str]:
    return list(map(str, connection_help.advice(endpoints)))


def quoted(path: Path) -> str:
    return shlex.quote(str(path))


def fake_cluster(directory: Path, *, running: tuple[str, ...] = ()) -> Topology:
    """A three-node cluster directory. This process stands in for the `running` nodes; the others appear killed."""
    directory.mkdir()
    topology = Topology.create(directory, 3)
    topology.save()

    me = processes.identify(os.getpid())
    assert me is not None
    for name in topology.names:
        topology.home(name).mkdir()
        recorded = me if name in running else me._replace(started=me.started + 1)
        topology.pid_path(name).write_text(json.dumps(recorded))
    return topology


def test_default_endpoint_advice_explains_how_to_start_a_cluster() -> None:
    assert advice(DEFAULT_ENDPOINTS) == [
        'To start a cluster: kv cluster up --dir demo; then: eval "$(kv cluster env --dir demo)"',
        "For a single node, run 'kv serve'. For remote nodes, set --endpoints or KV_ENDPOINTS.",
    ]
    assert advice(("https://127.0.0.1:8480",)) == advice(DEFAULT_ENDPOINTS)


def test_unknown_explicit_endpoints_suggest_kv_serve() -> None:
    (line,) = advice(("http://db.example:8480", "http://127.0.0.1:1"))
    assert line.startswith("Is a node running there? Start one with 'kv serve'")


def test_stopped_cluster_is_named_however_its_endpoints_were_given(workdir: Path) -> None:
    topology = fake_cluster(workdir / "a b")
    assert advice(topology.endpoints) == [
        f"The cluster in {workdir}/a b is not running: kv cluster up --dir '{workdir}/a b'"
    ]
    assert advice([topology.endpoints[0].replace("127.0.0.1", "localhost")]) == advice(topology.endpoints)


def test_environment_variable_identifies_the_cluster_without_port_records(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topology = fake_cluster(workdir / "c")
    monkeypatch.setattr(tempfile, "tempdir", str(workdir / "c"))
    assert "kv serve" in advice(topology.endpoints)[0]

    monkeypatch.setenv("KV_CLUSTER_DIR", str(workdir / "c"))
    assert advice(topology.endpoints)[0].startswith(f"The cluster in {workdir}/c is not running")


def test_foreign_port_records_are_ignored(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = fake_cluster(workdir / "c")
    uid = os.getuid()
    (workdir / "notes" / f"kv-ports-{uid}").rename(workdir / "notes" / f"kv-ports-{uid + 1}")
    monkeypatch.setattr(os, "getuid", lambda: uid + 1)
    assert "kv serve" in advice(topology.endpoints)[0]


def test_single_down_node_is_named(workdir: Path) -> None:
    topology = fake_cluster(workdir / "c", running=("n1", "n3"))
    assert advice(topology.endpoints[1:2]) == [
        f"n2 of the cluster in {workdir}/c is not running: kv cluster up n2 --dir {quoted(workdir / 'c')}"
    ]
    assert advice(topology.endpoints[:1]) == [
        f"The cluster in {workdir}/c is running; is it still starting? kv cluster status --dir {quoted(workdir / 'c')}"
    ]


def test_paused_node_suggests_resume(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = fake_cluster(workdir / "c", running=("n1", "n2"))
    monkeypatch.setattr(processes, "state", lambda process: "paused" if process.pid == os.getpid() else "dead")
    assert advice(topology.endpoints[:2]) == [
        f"n1, n2 of the cluster in {workdir}/c are paused: kv cluster resume n1 n2 --dir {quoted(workdir / 'c')}"
    ]


def test_directory_without_endpoints_gets_advice_for_its_state(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_CLUSTER_DIR", "c")
    follow_up = 'eval "$(kv cluster env --dir c)"'
    assert advice(DEFAULT_ENDPOINTS) == [f"There is no cluster in c: kv cluster up --dir c; then: {follow_up}"]

    topology = fake_cluster(workdir / "c")
    assert advice(DEFAULT_ENDPOINTS) == [f"The cluster in c is not running: kv cluster up --dir c; then: {follow_up}"]

    me = processes.identify(os.getpid())
    topology.pid_path("n1").write_text(json.dumps(me))
    assert advice(DEFAULT_ENDPOINTS) == [f"The cluster in c is running, and has other endpoints: {follow_up}"]


@pytest.mark.parametrize("name", ["kv-cluster", "kv-quickstart"])
def test_default_cluster_directory_is_inspected(workdir: Path, name: str) -> None:
    fake_cluster(workdir / name)
    assert advice(DEFAULT_ENDPOINTS)[0].startswith(f"The cluster in {name} is not running: kv cluster up --dir {name}")


def test_directory_for_hosts_gets_no_local_commands(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (workdir / FILE_NAME).write_text('{"format": 1}')
    monkeypatch.setenv("KV_CLUSTER_DIR", str(workdir))
    assert str(workdir) not in " ".join(advice(DEFAULT_ENDPOINTS))


def test_endpoints_belong_to_a_local_cluster_only_if_no_other_has_one(workdir: Path) -> None:
    ours = fake_cluster(workdir / "c").endpoints
    theirs = fake_cluster(workdir / "d").endpoints
    stopped = connection_help.advice(ours)

    assert local_remedies([*ours, "http://127.0.0.1:1"]) == stopped  # a node that was removed
    assert local_remedies([*ours, theirs[0]]) == []
    assert local_remedies([*ours, "http://db.example:8480"]) == []
    assert local_remedies(ours, has_responded=True) == []  # another node has taken a port


def test_variables_of_a_deleted_cluster_are_explained(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_CLUSTER_DIR", f"{workdir}/gone")
    monkeypatch.setenv("KV_ENDPOINTS", "127.0.0.1:41001,127.0.0.1:41002")
    assert advice(("http://127.0.0.1:41001", "http://127.0.0.1:41002"))[0].startswith(
        f"There is no cluster in {workdir}"
    )
    assert advice(("http://127.0.0.1:41003",))[0].startswith("Is a node running there?")  # by --endpoints


@pytest.mark.parametrize("damaged", [FILE_NAME, "n1/pid"])
def test_unreadable_directory_causes_no_further_error(workdir: Path, damaged: str) -> None:
    topology = fake_cluster(workdir / "c")
    text = (workdir / "c" / FILE_NAME).read_text()
    (workdir / "c" / damaged).write_text(f"[{text}")
    assert advice(topology.endpoints)[0].startswith("Is a node running there?")


def test_advice_accompanies_only_connection_failures() -> None:
    unreachable = errors.CannotConnect("x")
    refused = errors.NotFound("x")
    for error in (unreachable, refused):
        advise_on_connecting(error, DEFAULT_ENDPOINTS)
    assert list(map(str, advice_of(unreachable))) == advice(DEFAULT_ENDPOINTS)
    assert list(map(str, advice_of(refused))) == []


async def test_doctor_gives_advice_for_each_unreachable_endpoint(workdir: Path) -> None:
    topology = fake_cluster(workdir / "c", running=("n1",))
    evidence = await gather(Settings(tuple(topology.endpoints[1:]), chosen_output=None, timeout_s=1.0))

    flag = f"--dir {quoted(workdir / 'c')}"
    assert evidence.todos == {
        topology.endpoints[1]: f"n2 of the cluster in {workdir}/c is not running: kv cluster up n2 {flag}",
        topology.endpoints[2]: f"n3 of the cluster in {workdir}/c is not running: kv cluster up n3 {flag}",
    }


def test_responding_node_is_not_advised_to_start() -> None:
    url = "http://127.0.0.1:1"
    assert "kv serve" in remedy_for(errors.CannotConnect("x"), url)
    assert "--user" in remedy_for(errors.Unauthenticated("auth is enabled", read=True), url)

    ssl_error = ssl.SSLError("x")
    ssl_error.reason = "CERTIFICATE_VERIFY_FAILED"
    distrust = errors.CannotConnect(distrust_reason(ssl_error))
    assert remedy_for(distrust, url) == remedy_for(errors.BadRequest("this port requires TLS"), url) == ""
    advise_on_connecting(distrust, [url])
    assert list(map(str, advice_of(distrust))) == []


@pytest.mark.parametrize("line", ["get a", "bench put --clients 1", "bench watch --watches 1", "status"])
def test_every_command_prints_the_advice_once(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    (port,) = free_ports(1)
    assert main.run([*line.split(), "--endpoints", f"http://127.0.0.1:{port}"]) == Exit.CANNOT_CONNECT
    _, *lines = capsys.readouterr().err.splitlines()
    assert [each.strip() for each in lines] == advice((f"http://127.0.0.1:{port}",))
