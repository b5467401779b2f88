"""Freshly installed Debian hosts on one switch: systemd, Python, and a package index that is a local folder.

Each is a `Machine`, so its users, /etc and /var exist only in memory. `Site.type` runs the lines of a page on the
operator's machine; it carries out `scp` and `ssh` itself, since the hosts have no SSH server.
"""

import importlib.metadata
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.cluster.namespaces import Network
from tests.support.commands import ROOT
from tests.support.programs.systemd import Machine

PYTHON = "/usr/bin/python3"
WORKSTATION = "desk"
PATIENCE_S = 600.0

_ENVIRONMENT = "env -i HOME=/root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin"
_CLONE_PATH = "/srv/kvstore"
_SOURCES = ("kvstore", "cli", "cluster", "jepsen-like", "pyproject.toml", "README.md", "LICENSE")
# Compiling every module of every dependency would take half of a test's time.
_PIP_CONF = "[global]\ncompile = false\nno-index = true\nfind-links = /srv/index\ndisable-pip-version-check = true\n"


def fill_index(directory: Path) -> str:
    """Download the dependencies, in the versions that are installed here. Returns why it failed, or ""."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    names = [re.match(r"[\w-]+", each)[0] for each in (*project["dependencies"], *extras["auth"], *extras["lua"])]
    pins = [f"{name}=={importlib.metadata.version(name)}" for name in (*names, "hatchling")]
    venv = directory / "venv"
    download = [venv / "bin/pip", "download", "-q", "-d", directory / "index", *pins, "setuptools", "wheel"]
    for command in ([PYTHON, "-m", "venv", venv], download):
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
        if done.returncode:
            return (done.stdout + done.stderr)[-300:]
    return ""


class EmptyHost(Machine):
    def __init__(self, directory: Path, name: str, address: str) -> None:
        (directory / name).mkdir()
        super().__init__(directory / name)
        self.name, self.address = name, address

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
        return [self._line(line, code) for line in script.splitlines()]

    def _line(self, line: str, code: int | None) -> str:
        desk = self.hosts[WORKSTATION]
        match shlex.split(line):
            case ["scp", file, target]:
                shutil.copy(desk.path(f"{_CLONE_PATH}/{file}"), self.hosts[target.removesuffix(":")].path("/root"))
                return ""
            case ["ssh", "-t", host, "sudo", *command]:
                return self.hosts[host].shell(f"cd; umask 077; {shlex.join(command)}", code=code)
            case ["export", _]:
                self._session.append(line)
                return ""
            case ["prometheus", *_]:
                line += " > prometheus.log 2>&1 &"
        return desk.shell("\n".join([*self._session, line]), code=code)


@contextmanager
def site(directory: Path, names: Sequence[str]) -> Iterator[Site]:
    """Boot hosts with these names, and WORKSTATION. `fill_index` must have filled `directory`."""
    hosts = {
        name: EmptyHost(directory, name, f"10.80.0.{number}") for number, name in enumerate([*names, WORKSTATION], 1)
    }
    network = Network(directory, [])
    with network, ExitStack() as running:
        for host in hosts.values():
            running.callback(host.destroy)
            assert not (problem := host.boot()), problem
            network.connect(host)
            # Debian's installer maps the machine's own name to a loopback address.
            lines = [f"{'127.0.1.1' if each is host else each.address} {each.name}\n" for each in hosts.values()]
            host.run("cat > /etc/hosts", stdin="".join(["127.0.0.1 localhost\n", *lines]))
            host.run("rm -rf /opt/kvstore /root/.config/pip /root/.pip; cat > /etc/pip.conf", stdin=_PIP_CONF)
            shutil.copytree(directory / "index", host.path("/srv/index"))
        clone = hosts[WORKSTATION].path(_CLONE_PATH)
        clone.mkdir()
        subprocess.run(["cp", "-r", *_SOURCES, clone], cwd=ROOT, check=True)
        hosts[WORKSTATION].shell(f"cd {_CLONE_PATH}; python3 -m venv .venv")
        yield Site(hosts)
