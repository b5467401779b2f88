"""The shipped systemd units work under a real systemd."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.alerts.rules import DEPLOY
from tests.support.commands import SOURCES
from tests.support.programs import stalling_node
from tests.support.programs.systemd import Machine, skip_reason
from tests.support.steady import wait_for

# The units hide these from what they start.
PATHS_HIDDEN_BY_UNITS = tuple(map(Path, ("/home", "/root", "/tmp", "/run")))
KV_WRAPPER = f'#!/bin/sh\nPYTHONPATH="{SOURCES}" exec "{sys.executable}" -m kvcli "$@"\n'
AGENT_UNIT = (DEPLOY / "systemd" / "kv-agent.service").read_text()
AGENT_CONFIG = """
[service.clock]
command = "mktemp; while date; do sleep 1; done"
[service.low]
port = 80
check = {http = "/"}
command = "exec python3 -m http.server $PORT"
"""
# Like a prefork server, it lets its child finish after the stop signal.
WORKER = """
import pathlib, signal, subprocess, time
job = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
report = pathlib.Path("/tmp/job")
report.write_text("running")
signal.sigwait([signal.SIGTERM])
time.sleep(1)
job.communicate()
report.write_text("killed" if job.returncode else "finished")
"""
# The pids of the shims and their services, without the clock's short-lived `sleep`.
LIST_SERVICE_PIDS = "exec pgrep -f 'kvfleet/process/shim.py|while date|http.server'"


def agent_state(machine: Machine) -> list[str]:
    """The ActiveState and MainPID of the agent's unit."""
    return machine.run("systemctl show --property=ActiveState,MainPID --value kv-agent | sort -r").split()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    if reason := skip_reason():
        pytest.skip(reason)

    sources = [Path(each).resolve() for each in (sys.executable, sys.prefix, *SOURCES.split(":"))]
    if any(each.is_relative_to(hidden) for each in sources for hidden in PATHS_HIDDEN_BY_UNITS):
        pytest.skip("the sources are in a directory that the units hide")

    machine = Machine(tmp_path)
    try:
        if reason := machine.boot():
            pytest.skip(f"systemd does not run here: {reason}")
        yield machine
    finally:
        machine.destroy()


def install_units(machine: Machine) -> None:
    machine.run("mkdir -p /opt/kvstore/bin /etc/kvstore; cat > /opt/kvstore/bin/kv", stdin=KV_WRAPPER)
    machine.run("chmod 755 /opt/kvstore/bin/kv")
    machine.run("id kvstore || useradd --system --home-dir /var/lib/kvstore --shell /usr/sbin/nologin kvstore")
    machine.run("id kv-agent || " + re.search(r"(?m)^#   (useradd .*)$", AGENT_UNIT)[1])
    for unit in ("kvstore@.service", "kv-agent.service"):
        machine.run(f"cat > /etc/systemd/system/{unit}", stdin=(DEPLOY / "systemd" / unit).read_text())


@pytest.mark.long
def test_busy_reporter_runs_in_the_sandbox_of_the_unit(machine: Machine) -> None:
    install_units(machine)
    machine.run("cat > /opt/kvstore/bin/kv", stdin=KV_WRAPPER.replace("-m kvcli", f"-m {stalling_node.PROGRAM}"))
    for number in (1, 2):
        settings = f"KV_LISTEN=127.0.0.{number}:8480\nKV_LISTEN_PEER=127.0.0.{number}:8481\n"
        settings += "KV_PEERS=n1=127.0.0.1:8481,n2=127.0.0.2:8481\n"
        machine.run(f"cat > /etc/kvstore/n{number}.env", stdin=settings)
    machine.run("systemctl daemon-reload; systemctl start kvstore@n1 kvstore@n2")

    def metrics() -> str:
        return machine.run("curl -s --noproxy '*' http://127.0.0.1:8480/metrics", code=None)

    wait_for(lambda: machine.run("/opt/kvstore/bin/kv put k v --level all && echo stored", code=None).count("stored"))
    machine.run("systemctl kill --kill-whom=main --signal=USR1 kvstore@n2")
    wait_for(lambda: re.search(r"^kv_busy_reports_total [1-9]", metrics(), re.MULTILINE))


@pytest.mark.long
def test_services_survive_restart_kill_and_stop_of_the_agent(machine: Machine) -> None:
    install_units(machine)
    machine.run("cat > /etc/kvstore/agent.toml", stdin=AGENT_CONFIG)
    machine.run("echo KV_ENDPOINTS=http://127.0.0.1:8480 > /etc/kvstore/agent.env")
    machine.run("echo KV_LISTEN=127.0.0.1:8480 > /etc/kvstore/n1.env")
    machine.run("systemctl daemon-reload; systemctl enable --now kvstore@n1 kv-agent")

    def healthy() -> bool:
        output = machine.run("/opt/kvstore/bin/kv service list", code=None)
        return output.count("1/1") == 2

    wait_for(healthy)
    service_pids = machine.run(LIST_SERVICE_PIDS)
    assert len(service_pids.split()) == 4

    for action, expected_state in (
        ("restart", "active"),
        ("kill --kill-who=main --signal=KILL", "active"),
        ("stop", "inactive"),
        ("start", "active"),
    ):
        previous = agent_state(machine)
        machine.run(f"systemctl {action} kv-agent")
        wait_for(
            lambda previous=previous, expected_state=expected_state: (
                agent_state(machine) != previous and agent_state(machine)[0] == expected_state
            )
        )
        assert machine.run(LIST_SERVICE_PIDS) == service_pids, action

    wait_for(healthy)
    machine.run("systemctl reload kvstore@n1; systemctl restart kvstore@n1; systemctl is-active kvstore@n1")
    wait_for(lambda: "leader n1" in machine.run("/opt/kvstore/bin/kv status", code=None))


@pytest.mark.long
@pytest.mark.parametrize("follows_changelog", [True, False])
def test_upgraded_agent_keeps_its_state_and_its_services_cannot_read_the_nodes_files(
    machine: Machine, follows_changelog: bool
) -> None:
    files = ["/var/lib/kvstore/n1/identity.json", "/var/backups/kvstore/backup", "/etc/kvstore/n1/node-key.pem"]
    command = f"echo $USER reads $(find {' '.join(files)} -readable 2>/dev/null); exec python3 /opt/worker.py"
    install_units(machine)
    machine.run("cat > /opt/worker.py; chmod 644 /opt/worker.py", stdin=WORKER)
    machine.run("cat > /etc/kvstore/agent.toml", stdin=f'[service.reader]\ncommand = "{command}"\n')
    machine.run("echo KV_ENDPOINTS=http://127.0.0.1:8480 > /etc/kvstore/agent.env; touch /etc/kvstore/n1.env")
    machine.run(f"install -D -m 644 /dev/null {files[1]}; install -D -m 640 -g kvstore /dev/null {files[2]}")

    def install_agent(unit: str) -> None:
        machine.run("cat > /etc/systemd/system/kv-agent.service", stdin=unit)
        machine.run("systemctl daemon-reload; systemctl start kvstore@n1; systemctl restart kv-agent")

    def readable_by(user: str) -> list[str]:
        search = f"grep '^{user} reads' /var/lib/kv-agent/tasks/reader-1/log"
        return wait_for(lambda: machine.run(search, code=None)).split()[2:]

    def agent_id() -> str:
        return json.loads(machine.run("cat /var/lib/kv-agent/agent.json"))["agent"]

    # The unit of 0.15.
    install_agent(re.sub(r"(?m)^(User|Group)=.*", r"\1=kvstore", AGENT_UNIT).replace("InaccessiblePaths", "#"))
    assert readable_by("kvstore") == files
    old_agent_id = agent_id()

    wait_for(lambda: machine.run("cat /tmp/job", code=None) == "running")
    if follows_changelog:
        changelog = (Path(__file__).parents[3] / "docs/operations/full-stop.md").read_text()
        machine.run(re.search(r"Run `(systemctl kill .*?)`", changelog)[1])
        wait_for(lambda: agent_state(machine)[0] == "inactive")
    else:
        # The new agent refuses to start while services still run as the node's user, and says how to stop them.
        install_agent(AGENT_UNIT)
        wait_for(lambda: agent_state(machine)[0] == "failed")
        refusal = machine.run(
            "cd /; runuser -u kv-agent -- /opt/kvstore/bin/kv agent --data-dir /var/lib/kv-agent 2>&1", code=2
        )
        machine.run("PATH=/opt/kvstore/bin:$PATH; " + refusal.rpartition(": ")[2])
    wait_for(lambda: not machine.run(LIST_SERVICE_PIDS, code=None))
    assert machine.run("cat /tmp/job; rm /tmp/job") == "finished"

    install_agent(AGENT_UNIT)
    assert readable_by("kv-agent") == []
    assert agent_id() == old_agent_id
