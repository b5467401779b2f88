"""`kv deploy` end to end: packages, HAProxy, load, and bad releases."""

import asyncio
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvcli.help.shapes import ELSEWHERE
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from tests.support.cli.json_shapes import shape_of
from tests.support.fleet import wheels
from tests.support.fleet.callers import Told, call
from tests.support.steady import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin") is None, reason="needs haproxy"),
]
PATIENCE_S = 60.0
COMMAND = ["-f", "quick.toml", "--command", "exec python -m shop", "--health", "/up", "--route", "/", "--replicas", "3"]
QUICK = "[service.shop]\nstrategy = {min_ready_s = 1}\n"


class Fixture:
    """A host, its agent, and the deploying user."""

    def __init__(self, directory: Path, endpoints: str) -> None:
        self.directory = directory
        listen, self.proxy = (f"127.0.0.1:{port}" for port in free_ports(2))
        (directory / "wheels").mkdir()
        self.env = {
            "KV_ENDPOINTS": endpoints,
            "KV_AGENT": f"http://{listen}",
            "KV_AGENT_CONFIG": "agent.toml",
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(directory / "wheels"),
            "UV_OFFLINE": "1",
            "UV_FIND_LINKS": str(directory / "wheels"),
        }
        (directory / "agent.toml").write_text(
            f'[agent]\nlisten = "{listen}"\nlisten_proxy = "{self.proxy}"\naddress = "127.0.0.1"\n'
            f'services = ["*"]\nuser = "{"root" if os.geteuid() == 0 else ""}"\n'
        )
        (directory / "quick.toml").write_text(QUICK)
        self.agent = self.start()

    def start(self, config: str = "agent.toml") -> "subprocess.Popen[bytes]":
        with (self.directory / "log").open("ab") as log:
            command = [sys.executable, "-m", "kvcli", "agent", "--config", config]
            return subprocess.Popen(command, cwd=self.directory, env=self.env, stderr=log)

    def kv(self, *arguments: str, code: int | None = 0) -> str:
        command = [sys.executable, "-m", "kvcli", *arguments]
        done = subprocess.run(
            command, cwd=self.directory, env=self.env, input="", capture_output=True, text=True, timeout=2 * PATIENCE_S
        )
        assert code in (None, done.returncode), (done.stdout, done.stderr, (self.directory / "log").read_text()[-3000:])
        return done.stdout

    def tasks(self) -> dict[str, int]:
        """The pid of each instance that runs."""
        status = self.directory / "kv-agent" / "tasks"
        found = {path.parent.name: json.loads(path.read_text())["process"] for path in status.glob("shop-*/status")}
        return {name: process[0] for name, process in found.items() if process is not None}


@pytest.fixture
def fixture(kv_cluster: ClusterFactory, tmp_path: Path) -> Iterator[Fixture]:
    fixture = Fixture(tmp_path, ",".join(kv_cluster(1).endpoints))
    yield fixture
    fixture.agent.terminate()  # one that is only just starting would not hear of the next line
    fixture.agent.wait()
    fixture.kv("agent", "--stop")


async def loaded(fixture: Fixture, action: Awaitable[object]) -> Told:
    """The outcome of each request while `action` ran."""
    done = asyncio.Event()
    calling = asyncio.create_task(call(f"http://{fixture.proxy}", done))
    try:
        await action
    finally:
        done.set()
        await calling
    return calling.result()


async def test_ten_updates_under_load_fail_no_request(fixture: Fixture) -> None:
    for number in range(11):
        wheels.shop(fixture.directory / "wheels", f"1.{number}")
    first = json.loads(
        await asyncio.to_thread(fixture.kv, "deploy", "shop==1.0", *COMMAND, "--replicas", "2", "-o", "json")
    )
    assert shape_of(first) == ELSEWHERE["deploy new"]
    wait_for(lambda: fixture.kv("service", "resolve", "shop").count("\n") == 2)

    async def update() -> None:
        for number in range(1, 11):
            await asyncio.to_thread(fixture.kv, "deploy", f"shop==1.{number}")

    outcomes = await loaded(fixture, update())
    assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
    assert outcomes["GET", "200"] > 1_000
    print(f"{sum(outcomes.values()):,} requests")
    wait_for(lambda: [name.rpartition("-")[0] for name in fixture.tasks()] == ["shop-11"] * 2)


async def test_bad_releases_change_nothing(fixture: Fixture) -> None:
    directory = fixture.directory / "wheels"
    wheels.shop(directory, "1.0")
    wheels.shop(directory, "1.1", before="print('no licence'); sys.exit(3)")
    wheels.shop(directory, "1.2", before="time.sleep(1000)")
    wheels.shop(directory, "1.3", before="time.sleep(3)")
    wheels.shop(directory, "1.4", needs="nowhere-to-be-found")
    fixture.kv("deploy", "shop==1.0", *COMMAND)
    before = fixture.tasks()
    (fixture.directory / "shop.toml").write_text(
        '[service.shop]\ncommand = "exec python -m shop"\nhealth = "/up"\nroute = "/"\nreplicas = 3\n'
        "strategy = {min_ready_s = 1, deadline_s = 8}\n"
    )

    async def deploy() -> None:
        for version, why in (
            ("1.1", "ended with status 3"),
            ("1.2", "not ready within 8 s"),
        ):
            output = await asyncio.to_thread(fixture.kv, "deploy", "-f", "shop.toml", "shop==" + version, code=4)
            assert why in output
            assert ("no licence" in output) is (version == "1.1")
            assert ("waits for shop-" in output) or version == "1.1"
            assert fixture.tasks().items() >= before.items()
        await asyncio.to_thread(fixture.kv, "deploy", "shop==1.4", code=4)
        # One that was locked, and is gone when the host wants it.
        wheels.shop(directory, "1.5")

    outcomes = await loaded(fixture, deploy())
    assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
    wait_for(lambda: fixture.tasks() == before)
    fixture.kv("deploy", "shop==1.3")  # slow, and good
    assert {name.rpartition("-")[0] for name in fixture.tasks()} >= {"shop-4"}


def test_settings_are_changed_compared_and_rolled_back(fixture: Fixture) -> None:
    def told(*arguments: str, code: int = 0) -> Any:
        document = json.loads(fixture.kv(*arguments, "-o", "json", code=code))
        shape = ELSEWHERE[" ".join(arguments[:2])].partition(" or ")[0]
        shown = f"{{NAME: {shape_of(next(iter(document.values())))}}}" if "NAME" in shape else shape_of(document)
        assert shown == shape
        return document

    wheels.shop(
        fixture.directory / "wheels", "1.0", before="if os.environ.get('LEVEL') == 'bad': sys.exit('bad level')"
    )
    fixture.kv("deploy", "shop==1.0", *COMMAND, "--replicas", "1")
    assert told("config", "set", "shop", "LEVEL=info")["status"] == "success"
    (fixture.directory / "pem").write_text("a certificate")
    told("config", "set", "shop", "--file", "CERTIFICATE=pem")
    refused = told("config", "set", "shop", "LEVEL=bad", code=4)
    assert (refused["status"], "bad level" in refused["log"]) == ("failed", True)
    assert told("config", "show", "shop")["LEVEL"]["value"] == "info"
    assert told("config", "diff", "shop", "1") == ["+CERTIFICATE=(secret)"]
    assert [each["version"] for each in told("config", "history", "shop")] == [1, 2, 3]
    told("config", "rollback", "shop", "1")
    told("config", "unset", "shop", "LEVEL")
    assert told("deploy", "status")["shop"]["good"] == 6
    assert fixture.kv("config", "show", "shop") == ""
    assert json.loads(fixture.kv("scale", "shop", "0", "-o", "json")) == {"service": "shop", "replicas": 0}


def test_logs_are_read_from_any_host(fixture: Fixture) -> None:
    (fixture.directory / "second.toml").write_text(
        '[agent]\nname = "second"\nlisten = "127.0.0.1:0"\naddress = "127.0.0.1"\ndata_dir = "second"\n'
        f'services = ["*"]\nuser = "{"root" if os.geteuid() == 0 else ""}"\n'
    )
    second = fixture.start("second.toml")
    try:
        wait_for(lambda: "fleet/status/second" in fixture.kv("get", "fleet/status/", "--prefix"))
        program = 'echo "I am $SERVICE_ID"; exec sleep 1000'
        fixture.kv("deploy", "web", "--command", program, "--replicas", "2")
        lines = fixture.kv("logs", "web").splitlines()
        assert lines == ["web-1-1 | I am web-1-1", "web-1-2 | I am web-1-2"]
        with socket.socket() as nobody:
            nobody.bind(("127.0.0.1", 0))  # and does not listen
            here, fixture.env["KV_AGENT"] = fixture.env["KV_AGENT"], f"http://127.0.0.1:{nobody.getsockname()[1]}"
            assert fixture.kv("logs", "web").splitlines() == lines
            assert fixture.kv("logs", "web-1-1") == "I am web-1-1\n"
            fixture.env["KV_AGENT"] = here
        assert fixture.kv("logs", "news", code=1) == ""
    finally:
        fixture.kv("agent", "--stop", "--config", "second.toml")
        second.wait()


async def test_killed_instance_fails_only_its_requests_in_flight(fixture: Fixture) -> None:
    wheels.shop(fixture.directory / "wheels", "1.0")
    fixture.kv("deploy", "shop==1.0", *COMMAND)

    async def kill() -> None:
        await asyncio.sleep(1)
        for _ in range(3):
            os.kill(next(iter(fixture.tasks().values())), signal.SIGKILL)
            await asyncio.sleep(3)
        fixture.agent.kill()  # and the agent: HAProxy goes on
        await asyncio.sleep(2)

    outcomes = await loaded(fixture, kill())
    assert {kind for kind in outcomes if kind[0] == "GET"} <= {("GET", "200"), ("GET", "cut")}, outcomes
    assert outcomes["GET", "cut"] <= 3 * 2
    lost = sum(count for (method, outcome), count in outcomes.items() if method == "POST" and outcome != "200")
    assert lost <= 3 * 4, outcomes
    fixture.agent.wait()
    fixture.agent = fixture.start()


async def test_update_continues_whichever_process_is_killed(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    """The agent, which is also the controller, is killed about once a second; then the store is killed and
    restarted."""
    cluster = kv_cluster(1)
    fixture = Fixture(tmp_path, ",".join(cluster.endpoints))
    for number in range(3):
        wheels.shop(tmp_path / "wheels", f"1.{number}")
    try:
        fixture.kv("deploy", "shop==1.0", *COMMAND)

        async def updates() -> None:
            chance = random.Random(5)
            await asyncio.to_thread(fixture.kv, "deploy", "shop==1.1", "--detach")
            for _ in range(6):
                await asyncio.sleep(chance.uniform(0.5, 2.5))
                fixture.agent.kill()
                fixture.agent.wait()
                fixture.agent = fixture.start()
            await asyncio.to_thread(wait_for, lambda: all(task.startswith("shop-2-") for task in fixture.tasks()))
            await asyncio.to_thread(wait_for, lambda: "success" in fixture.kv("deploy", "status"))
            await asyncio.to_thread(fixture.kv, "deploy", "shop==1.2", "--detach")
            await asyncio.sleep(2)
            await asyncio.to_thread(cluster.kill, "n1")
            running = fixture.tasks()
            await asyncio.sleep(15)
            assert fixture.tasks().items() <= running.items()
            assert len(fixture.tasks()) >= 3
            await asyncio.to_thread(cluster.up)
            await asyncio.to_thread(wait_for, lambda: len(fixture.tasks()) == 3 and "shop-3-3" in fixture.tasks())

        outcomes = await loaded(fixture, updates())
        assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
        for log in (tmp_path / "kv-agent" / "tasks").glob("shop-*/log"):
            assert "Address already in use" not in log.read_text()  # nothing was started twice
    finally:
        fixture.kv("agent", "--stop")


def test_the_demo_fails_no_request_and_leaves_nothing(tmp_path: Path) -> None:
    # It asks an index of packages, so it needs the authorities that the other tests do without (tests/run.sh).
    env = {name: value for name, value in os.environ.items() if name not in ("SSL_CERT_FILE", "SSL_CERT_DIR")}
    env["TMPDIR"] = str(tmp_path)
    command = [sys.executable, "-m", "kvcli", "demo"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=5 * PATIENCE_S)
    if "find" in done.stderr and "datasette" in done.stderr:
        pytest.skip("no index of packages can be reached")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "kv deploy datasette==0.65.5: success" in done.stdout
    assert "kv deploy datasette==0.65.1: failed" in done.stdout
    assert done.stdout.splitlines()[-1].endswith("requests were made, and none failed")
    assert list(tmp_path.glob("kv-demo-*")) == []


def test_on_call_commands_work(fixture: Fixture) -> None:
    def document(*arguments: str, command: str = "") -> Any:
        printed = json.loads(fixture.kv(*arguments, "-o", "json"))
        assert shape_of(printed) == ELSEWHERE[command or " ".join(arguments[:2])]
        return printed

    fixture.kv("config", "set", "web", "LEVEL=info")
    wait_for(lambda: "public_key" in fixture.kv("get", "fleet/status/", "--prefix", "--level", "quorum", code=None))
    (fixture.directory / ".env").write_text("LEVEL='very high'\nPASSWORD=hunter2\nPORT=1\n")
    fixture.kv("config", "set", "web", "--env-file", ".env")
    fixture.env |= {"KEY": "k", "TOKEN": "t"}
    fixture.kv("config", "set", "web", "--secret", "KEY", "--secret", "TOKEN")
    secrets = [f"# {name} is a secret" for name in ("KEY", "PASSWORD", "TOKEN")]
    assert fixture.kv("config", "export", "web").splitlines() == ['LEVEL="very high"', *secrets]

    (fixture.directory / "web.toml").write_text(
        '[service.web]\ncommand = "exec python3 -m http.server $PORT"\nhealth = "/web.toml"\nroute = "/"\n'
        "strategy = {min_ready_s = 0}\n"
    )
    fixture.kv("deploy", "-f", "web.toml")
    assert fixture.kv("run", "web", "--", "sh", "-c", "echo $PASSWORD $KEY $TOKEN; exit 9", code=9) == "hunter2 k t\n"
    follow = [sys.executable, "-m", "kvcli", "logs", "-f", "-t", "-n", "1000", "web"]
    with socket.socket() as no_agent:
        no_agent.bind(("127.0.0.1", 0))
        for agent in (fixture.env["KV_AGENT"], f"http://127.0.0.1:{no_agent.getsockname()[1]}"):
            path = fixture.directory / "followed"
            with (
                path.open("w") as file,
                subprocess.Popen(follow, env=fixture.env | {"KV_AGENT": agent}, stdout=file) as logs,
            ):
                try:
                    wait_for(lambda: path.read_text())  # noqa: B023
                    assert document("restart", "web", command="restart")["status"] == "success"
                    wait_for(lambda: re.search(r"(?m)^20\S+ web-\d-1 \| Serving HTTP", path.read_text()))  # noqa: B023
                finally:
                    logs.send_signal(signal.SIGINT)
            assert "GET /web.toml" not in path.read_text()
    assert "GET /web.toml" in fixture.kv("logs", "web")

    assert document("stop", "web", command="stop")["replicas"] == 0
    assert document("start", "web", command="start")["replicas"] == 1
    for command in ("drain", "undrain"):
        document("agent", command, socket.gethostname(), *["--detach"] * (command == "drain"))
    assert len(document("agent", "admit", "web-4")["password"]) > 20
    assert document("deploy", "grant", "agent-web-4", "web")["password"] is None
