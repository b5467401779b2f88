"""Freshly installed Debian hosts on one switch: systemd, sshd, Python, and a package index that is a local folder.

Each is a `Machine`, so its users, /etc and /var exist only in memory. `Site.type` runs the lines of a page on the
operator's machine, from which `ssh` logs in to the others as a user who may use `sudo`.
"""

import importlib.metadata
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kvcluster.production.installer.guards import path_problem
from tests.support.cluster import namespaces
from tests.support.commands import ROOT
from tests.support.programs import systemd
from tests.support.programs.systemd import Machine
from tests.support.steady import wait_for

PYTHON = os.path.realpath(sys.executable)
"""The interpreter of the tests. Each host links to it from /usr/bin/python3.14, and keeps Debian's `python3`."""
WORKSTATION = "desk"
OPERATOR = "ops"
APPLY = "kv cluster apply"
PATIENCE_S = 900.0

_ENVIRONMENT = "env -i HOME=/root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin"
_CLONE_PATH = "/srv/kvstore"
_SOURCES = ("kvstore", "cli", "cluster", "jepsen-like", "pyproject.toml", "README.md", "LICENSE")
# Compiling every module of every dependency would take half of a test's time.
_PIP_CONF = "[global]\ncompile = false\nno-index = true\nfind-links = /srv/index\ndisable-pip-version-check = true\n"
# Instead, a node compiles what it imports at its first start.
_BYTECODE_CACHE = "[Service]\nCacheDirectory=kvstore\nEnvironment=PYTHONPYCACHEPREFIX=/var/cache/kvstore\n"
_PROGRAMS = ("sshd", "ssh", "sudo", "curl", "prometheus")
# Reads the operator's public key, and prints the host's.
_START_SSHD = f"""
useradd --create-home --password '*' {OPERATOR}
printf 'Defaults umask=077\\n{OPERATOR} ALL=(ALL) NOPASSWD: ALL\\n' > /etc/sudoers.d/operator
mkdir -m 755 -p /run/sshd /etc/test-sshd
cd /etc/test-sshd
cat > authorized_keys
chmod 644 authorized_keys
ssh-keygen -q -t ed25519 -N '' -f key
printf '%s\\n' "HostKey $PWD/key" "AuthorizedKeysFile $PWD/authorized_keys" 'Subsystem sftp internal-sftp' > config
printf '%s\\n' [Service] Type=notify "ExecStart=/usr/sbin/sshd -D -f $PWD/config" > ../systemd/system/test-sshd.service
systemctl start systemd-journald test-sshd
cat key.pub
"""
# The default key exchange takes ten times the CPU.
_SSH_CONFIG = f"User {OPERATOR}\nLogLevel ERROR\nKexAlgorithms curve25519-sha256\n"


def _locked_requirements() -> list[str]:
    """The dependencies of a node, in the versions that are installed here."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    names = [re.match(r"[\w-]+", each)[0] for each in (*project["dependencies"], *extras["auth"], *extras["lua"])]
    return [f"{name}=={importlib.metadata.version(name)}" for name in (*names, "hatchling")]


def fill_index(directory: Path, python: str, *requirements: str) -> str:
    """Download packages for `python` into the index of the site in `directory`. Returns why it failed, or ""."""
    venv = directory / "venv"
    download = [venv / "bin/pip", "download", "-q", "-d", directory / "index", *requirements, "setuptools", "wheel"]
    for command in ([python, "-m", "venv", "--clear", venv], download):
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
        if done.returncode:
            return (done.stdout + done.stderr)[-300:]
    return ""


class EmptyHost(Machine):
    def __init__(self, directory: Path, name: str, address: str) -> None:
        (directory / name).mkdir()
        super().__init__(directory / name)
        self.name = name
        self.address = address

    def path(self, path: str) -> Path:
        """The path at which the test can access a file of this host."""
        return Path(f"/proc/{self.pid}/root{path}")

    def shell(self, script: str, *, code: int | None = 0) -> str:
        """Run a script in root's login environment, and return its standard output and error."""
        return self.run(f"{_ENVIRONMENT} bash -ec {shlex.quote(script)} 2>&1", code=code, timeout_s=PATIENCE_S)


class Site:
    """The hosts by name. WORKSTATION has a clone of the project and an active, empty Python environment."""

    def __init__(self, hosts: dict[str, EmptyHost]) -> None:
        self.hosts = hosts
        self._session = [f"cd {_CLONE_PATH}", ". .venv/bin/activate"]

    def type(self, script: str, *, code: int | None = 0) -> list[str]:
        """Run each line of `script` on the operator's machine, and return the output of each."""
        return [self.run(line, code=code) for line in script.splitlines()]

    def run(self, line: str, *, code: int | None = 0) -> str:
        """Run one command line on the operator's machine, and return its output."""
        if line.startswith("export "):
            self._session.append(line)
            return ""
        if line.startswith("prometheus "):
            line += " > prometheus.log 2>&1 &"
        printed = self.hosts[WORKSTATION].shell("\n".join([*self._session, line]), code=code)
        print(f"$ {line}\n{printed}")  # pytest shows it after a failure
        return printed

    def type_with_interruptions(self, script: str, *, code: int = 0) -> list[str]:
        """Like `type`, but `kv cluster apply` is killed at each of its steps, and repeated."""
        printed = self.type(script.replace(APPLY, f"python /srv/interrupter.py {APPLY}"), code=code)
        assert "-- interrupted" in "".join(printed)
        return printed

    def node_pid(self, name: str) -> str:
        return self.hosts[name].shell(f"systemctl show --property=MainPID --value kvstore@{name}").strip()

    def get(self, name: str, path: str) -> str:
        """The response of a node to a request with the certificate of Prometheus."""
        files = f"{_CLONE_PATH}/kv-production/prometheus/kvstore"
        tls = f"--cacert {files}-ca.pem --cert {files}-client.pem --key {files}-client-key.pem"
        return self.hosts[WORKSTATION].shell(f"curl -sf {tls} https://{name}:8480/{path}")

    @contextmanager
    def writer(self) -> Iterator[list[str]]:
        """Write during the block, and check that no acknowledged write is lost. Afterwards the list has the errors."""
        pid = self.run("python /srv/numbered_writer.py > /srv/writer.json 2>&1 & echo $!").strip()
        errors = []
        yield errors

        desk = self.hosts[WORKSTATION]
        desk.shell(f"kill {pid}")
        wait_for(lambda: not desk.path(f"/proc/{pid}").exists(), PATIENCE_S)

        outcome = json.loads(self.run("cat /srv/writer.json").splitlines()[-1])
        assert outcome["acknowledged"] > 0
        assert outcome["lost"] == []
        errors += outcome["errors"]


@contextmanager
def site(directory: Path, names: Sequence[str]) -> Iterator[Site]:
    """Boot hosts with these names, and WORKSTATION. Skips the test if that is not possible here."""
    if why := systemd.skip_reason() or namespaces.skip_reason():
        pytest.skip(why)
    if absent := [program for program in _PROGRAMS if not shutil.which(program, path="/usr/sbin:/usr/bin")]:
        pytest.skip(f"needs {', '.join(absent)}: cluster/install-extras.sh")
    if why := path_problem("Python", PYTHON):
        pytest.skip(why)
    if why := fill_index(directory, PYTHON, *_locked_requirements()):
        pytest.skip(f"needs a package index: {why}")

    hosts = {
        name: EmptyHost(directory, name, f"10.80.0.{number}") for number, name in enumerate([*names, WORKSTATION], 1)
    }
    network = namespaces.Network(directory, [])
    with network, ExitStack() as running:
        for host in hosts.values():
            running.callback(host.destroy)
            assert not (problem := host.boot()), problem
            network.connect(host)
            # Debian's installer maps the machine's own name to a loopback address.
            lines = [f"{'127.0.1.1' if each is host else each.address} {each.name}\n" for each in hosts.values()]
            host.run(f"hostname {host.name}; cat > /etc/hosts", stdin="".join(["127.0.0.1 localhost\n", *lines]))
            host.run("rm -rf /opt/kvstore /root/.config/pip /root/.pip; cat > /etc/pip.conf", stdin=_PIP_CONF)
            host.run(f"[ -e /usr/bin/python3.14 ] || ln -s {shlex.quote(PYTHON)} /usr/bin/python3.14")
            shutil.copytree(directory / "index", host.path("/srv/index"))
            host.run(
                "install -D -m 644 /dev/stdin /etc/systemd/system/kvstore@.service.d/a.conf", stdin=_BYTECODE_CACHE
            )

        _set_up_ssh(hosts[WORKSTATION], [hosts[name] for name in names])
        for script in ("interrupter.py", "numbered_writer.py"):
            shutil.copy(Path(__file__).with_name(script), hosts[WORKSTATION].path("/srv"))
        clone = hosts[WORKSTATION].path(_CLONE_PATH)
        clone.mkdir()
        subprocess.run(["cp", "-r", *_SOURCES, clone], cwd=ROOT, check=True)
        hosts[WORKSTATION].shell(f"cd {_CLONE_PATH}; python3.14 -m venv .venv")
        yield Site(hosts)


def _set_up_ssh(desk: EmptyHost, servers: Sequence[EmptyHost]) -> None:
    """Start the servers with new keys. The keys and the configuration of this machine's root are hidden."""
    desk.run("mkdir -p ~root/.ssh; mount -t tmpfs -o mode=700 tmpfs ~root/.ssh")
    desk.run("umask 077; cat > ~root/.ssh/config", stdin=_SSH_CONFIG)
    key = desk.run("cd ~root/.ssh; ssh-keygen -q -t ed25519 -N '' -f id_ed25519; cat id_ed25519.pub")
    known_hosts = [f"{server.name} {server.run(_START_SSHD, stdin=key)}" for server in servers]
    desk.run("cat > ~root/.ssh/known_hosts", stdin="".join(known_hosts))
