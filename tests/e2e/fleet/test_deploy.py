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
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvcli.help.shapes import ELSEWHERE
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from tests.support.cli.json_shapes import shape_of
from tests.support.commands import with_authorities
from tests.support.fleet import wheels
from tests.support.fleet.callers import Outcomes, send_requests
from tests.support.fleet.hosts import RUN_AS
from tests.support.steady import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin") is None, reason="needs haproxy"),
]
PATIENCE_S = 60.0
DEPLOY_OPTIONS = [
    *("-f", "quick.toml"),
    *("--command", "exec python -m shop"),
    *("--health", "/up"),
    *("--route", "/"),
    *("--replicas", "3"),
]
QUICK_STRATEGY = "[service.shop]\nstrategy = {min_ready_s = 1}\n"


class DeployHost:
    """A host with a running agent and HAProxy, on which `kv` commands can be run."""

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
            f'services = ["*"]\nuser = "{RUN_AS}"\n'
        )
        (directory / "quick.toml").write_text(QUICK_STRATEGY)
        self.agent = self.start()

    def start(self, config: str = "agent.toml") -> subprocess.Popen[bytes]:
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

    def instance_pids(self) -> dict[str, int]:
        """The pid of each instance that runs."""
        pids = {}
        for path in self.directory.glob("kv-agent/tasks/shop-*/status"):
            with suppress(FileNotFoundError):  # the agent has just removed the task
                status = path.read_text().strip()  # blank until the shim has started
                if status and (process := json.loads(status)["process"]):
                    pids[path.parent.name] = process[0]
        return pids


@pytest.fixture
def host(kv_cluster: ClusterFactory, tmp_path: Path) -> Iterator[DeployHost]:
    host = DeployHost(tmp_path, ",".join(kv_cluster(1).endpoints))
    yield host
    host.agent.terminate()  # an agent that is still starting would miss the stop command below
    host.agent.wait()
    host.kv("agent", "--stop")


async def outcomes_under_load(host: DeployHost, action: Awaitable[object]) -> Outcomes:
    """Send requests through HAProxy while `action` runs, and count their outcomes."""
    stop = asyncio.Event()
    load = asyncio.create_task(send_requests(f"http://{host.proxy}", stop))
    try:
        await action
    finally:
        stop.set()
        await load
    return load.result()


async def test_ten_updates_under_load_fail_no_request(host: DeployHost) -> None:
    for number in range(11):
        wheels.shop(host.directory / "wheels", f"1.{number}")
    first = json.loads(
        await asyncio.to_thread(host.kv, "deploy", "shop==1.0", *DEPLOY_OPTIONS, "--replicas", "2", "-o", "json")
    )
    assert shape_of(first) == ELSEWHERE["deploy new"]
    wait_for(lambda: host.kv("service", "resolve", "shop").count("\n") == 2)

    async def update() -> None:
        for number in range(1, 11):
            await asyncio.to_thread(host.kv, "deploy", f"shop==1.{number}")

    outcomes = await outcomes_under_load(host, update())
    assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
    assert outcomes["GET", "200"] > 1_000
    print(f"{sum(outcomes.values()):,} requests")
    wait_for(lambda: [name.rpartition("-")[0] for name in host.instance_pids()] == ["shop-11"] * 2)


async def test_bad_releases_change_nothing(host: DeployHost) -> None:
    directory = host.directory / "wheels"
    wheels.shop(directory, "1.0")
    wheels.shop(directory, "1.1", before="print('no licence'); sys.exit(3)")
    wheels.shop(directory, "1.2", before="time.sleep(1000)")
    wheels.shop(directory, "1.3", before="time.sleep(3)")
    wheels.shop(directory, "1.4", needs="nowhere-to-be-found")
    host.kv("deploy", "shop==1.0", *DEPLOY_OPTIONS)
    before = host.instance_pids()
    (host.directory / "shop.toml").write_text(
        '[service.shop]\ncommand = "exec python -m shop"\nhealth = "/up"\nroute = "/"\nreplicas = 3\n'
        "strategy = {min_ready_s = 1, deadline_s = 8}\n"
    )

    async def deploy() -> None:
        for version, reason in (
            ("1.1", "ended with status 3"),
            ("1.2", "not ready within 8 s"),
        ):
            output = await asyncio.to_thread(host.kv, "deploy", "-f", "shop.toml", "shop==" + version, code=4)
            assert reason in output
            assert ("no licence" in output) is (version == "1.1")
            assert ("waits for shop-" in output) or version == "1.1"
            assert host.instance_pids().items() >= before.items()
        await asyncio.to_thread(host.kv, "deploy", "shop==1.4", code=4)

    outcomes = await outcomes_under_load(host, deploy())
    assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
    wait_for(lambda: host.instance_pids() == before)

    host.kv("deploy", "shop==1.3")  # starts slowly, but is healthy
    assert {name.rpartition("-")[0] for name in host.instance_pids()} >= {"shop-4"}


def test_settings_are_changed_compared_and_rolled_back(host: DeployHost) -> None:
    def kv_json(*arguments: str, code: int = 0) -> Any:
        document = json.loads(host.kv(*arguments, "-o", "json", code=code))
        shape = ELSEWHERE[" ".join(arguments[:2])].partition(" or ")[0]
        actual = f"{{NAME: {shape_of(next(iter(document.values())))}}}" if "NAME" in shape else shape_of(document)
        assert actual == shape
        return document

    wheels.shop(host.directory / "wheels", "1.0", before="if os.environ.get('LEVEL') == 'bad': sys.exit('bad level')")
    host.kv("deploy", "shop==1.0", *DEPLOY_OPTIONS, "--replicas", "1")

    assert kv_json("config", "set", "shop", "LEVEL=info")["status"] == "success"
    (host.directory / "pem").write_text("a certificate")
    kv_json("config", "set", "shop", "--file", "CERTIFICATE=pem")

    refused = kv_json("config", "set", "shop", "LEVEL=bad", code=4)
    assert refused["status"] == "failed"
    assert "bad level" in refused["log"]
    assert kv_json("config", "show", "shop")["LEVEL"]["value"] == "info"
    assert kv_json("config", "diff", "shop", "1") == ["+CERTIFICATE=(secret)"]
    assert [each["version"] for each in kv_json("config", "history", "shop")] == [1, 2, 3]

    kv_json("config", "rollback", "shop", "1")
    kv_json("config", "unset", "shop", "LEVEL")
    assert kv_json("deploy", "status")["shop"]["good"] == 6
    assert host.kv("config", "show", "shop") == ""
    assert json.loads(host.kv("scale", "shop", "0", "-o", "json")) == {"service": "shop", "replicas": 0}


def test_logs_are_read_from_any_host(host: DeployHost) -> None:
    (host.directory / "second.toml").write_text(
        '[agent]\nname = "second"\nlisten = "127.0.0.1:0"\naddress = "127.0.0.1"\ndata_dir = "second"\n'
        f'services = ["*"]\nuser = "{RUN_AS}"\n'
    )
    second = host.start("second.toml")

    try:
        wait_for(lambda: "fleet/status/second" in host.kv("get", "fleet/status/", "--prefix"))
        program = 'echo "I am $SERVICE_ID"; exec sleep 1000'
        host.kv("deploy", "web", "--command", program, "--replicas", "2")

        lines = host.kv("logs", "web").splitlines()
        assert lines == ["web-1-1 | I am web-1-1", "web-1-2 | I am web-1-2"]

        with socket.socket() as closed_port:
            closed_port.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
            agent_url = host.env["KV_AGENT"]
            host.env["KV_AGENT"] = f"http://127.0.0.1:{closed_port.getsockname()[1]}"
            assert host.kv("logs", "web").splitlines() == lines
            assert host.kv("logs", "web-1-1") == "I am web-1-1\n"
            host.env["KV_AGENT"] = agent_url

        assert host.kv("logs", "news", code=1) == ""
    finally:
        host.kv("agent", "--stop", "--config", "second.toml")
        second.wait()


async def test_killed_instance_fails_only_its_requests_in_flight(host: DeployHost) -> None:
    wheels.shop(host.directory / "wheels", "1.0")
    host.kv("deploy", "shop==1.0", *DEPLOY_OPTIONS)

    async def kill() -> None:
        await asyncio.sleep(1)
        for _ in range(3):
            os.kill(next(iter(host.instance_pids().values())), signal.SIGKILL)
            await asyncio.sleep(3)
        host.agent.kill()  # HAProxy keeps serving without its agent
        await asyncio.sleep(2)

    outcomes = await outcomes_under_load(host, kill())
    assert {kind for kind in outcomes if kind[0] == "GET"} <= {("GET", "200"), ("GET", "cut")}, outcomes
    assert outcomes["GET", "cut"] <= 3 * 2
    lost = sum(count for (method, outcome), count in outcomes.items() if method == "POST" and outcome != "200")
    assert lost <= 3 * 4, outcomes

    host.agent.wait()
    host.agent = host.start()


async def test_update_continues_whichever_process_is_killed(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    """The agent, which is also the controller, is killed about once a second. Then the store is killed once."""
    cluster = kv_cluster(1)
    host = DeployHost(tmp_path, ",".join(cluster.endpoints))
    for number in range(3):
        wheels.shop(tmp_path / "wheels", f"1.{number}")

    try:
        host.kv("deploy", "shop==1.0", *DEPLOY_OPTIONS)

        async def updates() -> None:
            rng = random.Random(5)
            await asyncio.to_thread(host.kv, "deploy", "shop==1.1", "--detach")
            for _ in range(6):
                await asyncio.sleep(rng.uniform(0.5, 2.5))
                host.agent.kill()
                host.agent.wait()
                host.agent = host.start()
            await asyncio.to_thread(wait_for, lambda: all(task.startswith("shop-2-") for task in host.instance_pids()))
            await asyncio.to_thread(wait_for, lambda: "success" in host.kv("deploy", "status"))

            await asyncio.to_thread(host.kv, "deploy", "shop==1.2", "--detach")
            await asyncio.sleep(2)
            await asyncio.to_thread(cluster.kill, "n1")
            running = host.instance_pids()
            await asyncio.sleep(15)
            assert host.instance_pids().items() <= running.items()
            assert len(host.instance_pids()) >= 3

            await asyncio.to_thread(cluster.up)
            await asyncio.to_thread(
                wait_for, lambda: len(host.instance_pids()) == 3 and "shop-3-3" in host.instance_pids()
            )

        outcomes = await outcomes_under_load(host, updates())
        assert outcomes.keys() == {("GET", "200"), ("POST", "200")}, outcomes
        for log in (tmp_path / "kv-agent" / "tasks").glob("shop-*/log"):
            assert "Address already in use" not in log.read_text()  # nothing was started twice
    finally:
        host.kv("agent", "--stop")


def test_the_demo_fails_no_request_and_leaves_nothing(tmp_path: Path) -> None:
    env = with_authorities(os.environ) | {"TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "kvcli", "demo"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=5 * PATIENCE_S)
    if "find" in done.stderr and "datasette" in done.stderr:
        pytest.skip("no index of packages can be reached")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "kv deploy datasette==0.65.5: success" in done.stdout
    assert "kv deploy datasette==0.65.1: failed" in done.stdout
    assert done.stdout.splitlines()[-1].endswith("requests were made, and none failed")
    assert list(tmp_path.glob("kv-demo-*")) == []


def test_config_run_logs_restart_and_drain_commands_work(host: DeployHost) -> None:
    def document(*arguments: str, command: str = "") -> Any:
        printed = json.loads(host.kv(*arguments, "-o", "json"))
        assert shape_of(printed) == ELSEWHERE[command or " ".join(arguments[:2])]
        return printed

    host.kv("config", "set", "web", "LEVEL=very high")
    wait_for(lambda: "public_key" in host.kv("get", "fleet/status/", "--prefix", "--level", "quorum", code=None))
    (host.directory / ".env").write_text("LEVEL='very high'\nPASSWORD=hunter2\nPORT=1\n")
    host.kv("config", "set", "web", "--env-file", ".env")
    host.env |= {"KEY": "k", "TOKEN": "t"}
    host.kv("config", "set", "web", "--secret", "KEY", "--secret", "TOKEN")

    secrets = [f"# {name} is a secret" for name in ("KEY", "PASSWORD", "TOKEN")]
    assert host.kv("config", "export", "web").splitlines() == ['LEVEL="very high"', *secrets]

    (host.directory / "web.toml").write_text(
        '[service.web]\ncommand = "exec python3 -m http.server $PORT"\nhealth = "/web.toml"\nroute = "/"\n'
        "strategy = {min_ready_s = 0}\n"
    )
    host.kv("deploy", "-f", "web.toml")
    assert host.kv("run", "web", "--", "sh", "-c", "echo $PASSWORD $KEY $TOKEN; exit 9", code=9) == "hunter2 k t\n"

    follow = [sys.executable, "-m", "kvcli", "logs", "-f", "-t", "-n", "1000", "web"]
    with socket.socket() as no_agent:
        no_agent.bind(("127.0.0.1", 0))
        for agent in (host.env["KV_AGENT"], f"http://127.0.0.1:{no_agent.getsockname()[1]}"):
            path = host.directory / "followed"
            with (
                path.open("w") as file,
                subprocess.Popen(follow, env=host.env | {"KV_AGENT": agent}, stdout=file) as logs,
            ):
                try:
                    wait_for(lambda: path.read_text())  # noqa: B023
                    assert document("restart", "web", command="restart")["status"] == "success"
                    wait_for(lambda: re.search(r"(?m)^20\S+ web-\d-1 \| Serving HTTP", path.read_text()))  # noqa: B023
                finally:
                    logs.send_signal(signal.SIGINT)
            assert "GET /web.toml" not in path.read_text()
    assert "GET /web.toml" in host.kv("logs", "web")

    assert document("stop", "web", command="stop")["replicas"] == 0
    assert document("start", "web", command="start")["replicas"] == 1

    document("agent", "drain", socket.gethostname(), "--detach")
    document("agent", "undrain", socket.gethostname())
    assert len(document("agent", "admit", "web-4")["password"]) > 20
    assert document("deploy", "grant", "agent-web-4", "web")["password"] is None
