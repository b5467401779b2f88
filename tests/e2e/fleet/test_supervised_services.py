"""`kv agent` as a supervisor: its services survive it, whenever it is killed."""

import json
import random
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvfleet.agent.settings import load
from kvfleet.process.logs import log_files
from tests.support.fleet.hosts import RUN_AS
from tests.support.pages import blocks, run_commands
from tests.support.steady import wait_for

PATIENCE_S = 30.0
# A million lines at full speed, then under 100 kB a second: the 100 MiB that are kept last a quarter of an hour.
COUNTER_SCRIPT = "i=0; while :; do i=$((i+1)); echo $i; [ $((i < 1000000 || i % 100)) = 1 ] || sleep 0.01; done"
AGENT_CONFIG = f"""
[agent]
listen = "127.0.0.1:0"
address = "127.0.0.1"
user = "{RUN_AS}"
[service.printer]
command = "echo begins; [ $SERVICE_ID = printer-1 ] || exec sleep 1000; {COUNTER_SCRIPT}"
log_mib = 1
log_files = 100
"""


class AgentHost:
    """Starts agents in one directory, with a store that is never reachable."""

    def __init__(self, directory: Path, endpoint: str) -> None:
        self.directory = directory
        self.log = directory / "agent.log"
        self.env = {"KV_ENDPOINTS": endpoint, "PATH": "/usr/bin:/bin"}

    def command(self, *options: str) -> list[str]:
        return [sys.executable, "-m", "kvcli", "agent", "--config", "agent.toml", "--data-dir", "data", *options]

    def start(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(self.command(), cwd=self.directory, env=self.env, stderr=log)

    def log_events(self, event: str) -> list[dict[str, object]]:
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        return [entry for entry in map(json.loads, lines) if entry["event"] == event]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[AgentHost]:
    (tmp_path / "agent.toml").write_text(AGENT_CONFIG)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        host = AgentHost(tmp_path, f"127.0.0.1:{closed_port.getsockname()[1]}")
        yield host
        subprocess.run(host.command("--stop"), cwd=tmp_path, env=host.env, timeout=PATIENCE_S, check=True)


@pytest.mark.long
def test_killed_agent_loses_no_log_line_and_starts_nothing_twice(host: AgentHost) -> None:
    """In each round, a new agent must start one more instance than the previous agent ran.

    The test kills the agent just as it starts that instance: shortly before, during or after the fork.
    """
    rng = random.Random(7)
    rounds = 20
    for number in range(1, rounds + 1):
        (host.directory / "agent.toml").write_text(f"{AGENT_CONFIG}replicas = {number}\n")
        agent = host.start()
        wait_for(
            lambda expected=number: any(
                each["task"] == f"printer-{expected}" for each in host.log_events("starting task")
            )
        )
        time.sleep(rng.uniform(0.0, 0.05))
        agent.kill()
        agent.wait()

    earlier_starts = len(host.log_events("agent"))
    agent = host.start()
    wait_for(lambda: len(host.log_events("agent")) > earlier_starts)
    tasks = [host.directory / "data" / "tasks" / f"printer-{number}" for number in range(1, rounds + 1)]
    wait_for(lambda: all(log_files(task) and log_files(task)[-1].stat().st_size for task in tasks))
    done = subprocess.run(host.command("--stop"), cwd=host.directory, env=host.env, capture_output=True, text=True)
    assert sorted(done.stdout.splitlines()) == sorted(f"{task.name} has ended" for task in tasks), done.stderr
    assert agent.wait(PATIENCE_S) == 0

    for task in tasks:
        lines = b"".join(path.read_bytes() for path in reversed(log_files(task))).decode().splitlines()
        printed = [line for line in lines if not line.startswith("[agent]")]
        assert printed == ["begins", *(str(each) for each in range(1, len(printed)))]
        assert (len(printed) > 10_000) is (task == tasks[0])


def runnable_blocks() -> list[str]:
    """From the manual: the table of a service, the commands that run it, and the settings of a deploying agent."""
    shown = (*blocks("docs/services/processes.md"), *blocks("docs/services/deploy.md"))
    return [block.text for block in shown if block.reason is None]


def test_documented_agent_settings_load(tmp_path: Path) -> None:
    _, _, agent_settings = runnable_blocks()
    path = tmp_path / "agent.toml"
    path.write_text(agent_settings)

    settings, *_ = load(str(path), {})

    assert settings.services == ("shop", "news-*")


@pytest.mark.long
def test_documented_commands_work(host: AgentHost) -> None:
    """Between two commands, the test waits only for the state that the next command needs."""
    service_table, commands, _ = runnable_blocks()
    agent_table, _, _ = AGENT_CONFIG.partition("[service")
    (host.directory / "agent.toml").write_text(agent_table + service_table)

    ready = "until kv service list 2> /dev/null | grep -q 2/2 && kv logs clock | grep -q 20; do sleep 0.1; done"
    commands = commands.replace("kv service", f"{ready}\nkv service")
    commands = commands.replace(" --run", " --listen 127.0.0.1:8490 --run")
    commands = f"export KV_AGENT=http://127.0.0.1:8490\n{commands}"  # `run_commands` substitutes a free port
    variables = {"KV_ENDPOINTS": host.env["KV_ENDPOINTS"]}

    (output,) = run_commands([commands], host.directory, PATIENCE_S, variables=variables)
    assert "web      2/2" in output
    assert "web-1 has ended" in output
