"""Simulated hosts in Linux namespaces, each with its own address, host name, uptime and processes. A test can
disconnect them or power them off.

A host has no named resources, so it needs no cleanup: its network and processes end with its init process, which ends
when its creator exits for any reason.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Protocol

from kvfleet.process.shim import children

PATIENCE_S = 60.0

_TOOLS: Final = ("unshare", "nsenter", "setpriv", "ip", "mount")
_NAMESPACE_FLAGS: Final = ("--mount", "--uts", "--ipc", "--net", "--pid", "--time")
_SUBNET: Final = "10.80.0"
# The mount point of a host's own directory: one that exists, is open to every user, and does not hide this checkout.
DISK: Final = "/media" if Path(__file__).resolve().is_relative_to("/srv") else "/srv"
# A host's uptime when its services start.
_UPTIME_S: Final = 10
# The host's init process. It ignores SIGCHLD, so the kernel reaps orphans.
_INIT_PROGRAM: Final = """
import signal
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
print("up", flush=True)
while True:
    signal.pause()
"""
_BOOT_SCRIPT: Final = """
set -e
echo "$1" > /proc/sys/kernel/hostname
mount --bind "$2" /etc/hosts
mount --bind "$3" /proc/sys/kernel/random/boot_id
mount --bind "$4" "$5"
ip link set lo up
exec "$6" -I -S -c "$7"
"""


def skip_reason() -> str:
    """The reason why such hosts cannot be created here, or "" if they can."""
    if absent := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        return f"hosts of their own need {', '.join(absent)} (util-linux, iproute2)"
    if os.geteuid() != 0:
        return "hosts of their own need root"

    command = [*_unshare_command(), "ip", "link", "add", "probe", "type", "bridge"]
    done = subprocess.run(command, capture_output=True, text=True)
    return f"no namespaces here: {done.stderr.strip()}" if done.returncode else ""


def _unshare_command() -> list[str]:
    since_s = int(time.clock_gettime(time.CLOCK_MONOTONIC)) - _UPTIME_S
    clocks = [f"--monotonic={-since_s}", f"--boottime={-since_s}"] if since_s > 0 else []
    return ["setpriv", "--pdeathsig=KILL", "unshare", *_NAMESPACE_FLAGS, *clocks, "--kill-child", "--mount-proc"]


class Process:
    """A process on a host. Its output goes to a file on that host's disk."""

    def __init__(self, host: Host, name: str, child: subprocess.Popen[bytes]) -> None:
        self._host = host
        self._name = name
        self._child = child

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send the signal, and return the exit code."""
        pid = (self._host.directory / f"{self._name}.pid").read_text().strip()
        self._host.run("kill", f"-{number.value}", pid)
        return self._child.wait(PATIENCE_S)

    def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        return self._child.wait(PATIENCE_S)

    @property
    def runs(self) -> bool:
        """Whether the process is still running."""
        return self._child.poll() is None


class Host:
    """A simulated host. `directory` is its disk, mounted at DISK; it survives `power_off`."""

    def __init__(self, network: Network, name: str, address: str, directory: Path) -> None:
        self.name = name
        self.address = address
        self.directory = directory
        self.processes: list[Process] = []
        self._network = network
        self._init: subprocess.Popen[bytes] | None = None
        self.pid = 0
        directory.mkdir()

    def power_on(self) -> None:
        """Start the host and connect its network."""
        boot = self.directory / "boot_id"
        boot.write_text(f"{uuid.uuid4()}\n")
        arguments = [
            self.name,
            str(self._network.names),
            str(boot),
            str(self.directory),
            DISK,
            sys.executable,
            _INIT_PROGRAM,
        ]

        with (self.directory / "boot.log").open("ab") as log:
            command = [*_unshare_command(), "sh", "-c", _BOOT_SCRIPT, "boot", *arguments]
            self._init = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)

        assert self._init.stdout is not None
        assert self._init.stdout.readline() == b"up\n"
        (self.pid,) = children(self._init.pid)
        self._network.connect(self)

    def power_off(self) -> None:
        """Kill all the host's processes at once, without notice to peers. Idempotent."""
        if self._init is None:
            return

        self._network.disconnect(self)  # first, or the kernel would tell peers about the closed connections
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)  # the kernel kills all other processes in the namespace first
        else:
            self._init.kill()
        self._init.wait()
        assert self._init.stdout is not None
        self._init.stdout.close()

        self._init = None
        self.pid = 0
        for process in self.processes:
            process.wait()
        self.processes.clear()

    def unplug(self) -> None:
        """Drop all traffic silently."""
        self._network.switch(self.name, "down")

    def plug(self) -> None:
        """Undo `unplug`."""
        self._network.switch(self.name, "up")

    def command(self, words: Sequence[str]) -> list[str]:
        """The command line that runs `words` on the host, with the host's disk as its working directory."""
        return ["nsenter", f"--target={self.pid}", *_NAMESPACE_FLAGS, "env", f"--chdir={DISK}", *words]

    def run(self, *words: str, env: Mapping[str, str] | None = None, stdin: str = "", code: int | None = 0) -> str:
        """Run a command on the host with `stdin` as input; return its output. It must exit with `code`, unless that is
        None."""
        done = subprocess.run(
            self.command(words), env=env, input=stdin, capture_output=True, text=True, timeout=2 * PATIENCE_S
        )
        assert code in (None, done.returncode), (self.name, words, done.returncode, done.stdout, done.stderr)
        return done.stdout

    def start(self, name: str, *words: str, env: Mapping[str, str] | None = None) -> Process:
        """Start a command on the host in the background. Its output goes to the file NAME.log."""
        with_pid_file = ["sh", "-c", 'echo $$ > "$0.pid"; exec "$@"', name, *words]
        with (self.directory / f"{name}.log").open("ab") as log:
            child = subprocess.Popen(
                self.command(with_pid_file),
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        process = Process(self, name, child)
        self.processes.append(process)
        return process


class Connectable(Protocol):
    """A machine that can be connected to the switch. Its first process, `pid`, has its own network namespace."""

    name: str
    address: str
    pid: int


class Network:
    """Hosts on one switch that resolve each other's names. Entering it powers them on and returns them by name."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        self.names = directory / "hosts"
        addresses = {name: f"{_SUBNET}.{number}" for number, name in enumerate(names, 1)}
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in addresses.items())]
        self.names.write_text("\n".join(lines) + "\n")
        self.hosts = {name: Host(self, name, address, directory / name) for name, address in addresses.items()}
        self._switch = Host(self, "switch", "", directory / "switch")

    def __enter__(self) -> dict[str, Host]:
        try:
            self._switch.power_on()
            self._switch.run("ip", "link", "add", "switch", "type", "bridge")
            self._switch.run("ip", "link", "set", "switch", "up")
            for host in self.hosts.values():
                host.power_on()
        except BaseException:
            self.end()
            raise
        return self.hosts

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def end(self) -> None:
        """Power off all hosts and the switch."""
        for host in (*self.hosts.values(), self._switch):
            host.power_off()

    def connect(self, host: Connectable) -> None:
        """Connect the host to the switch."""
        if host is self._switch:
            return

        port = ["link", "add", host.name, "type", "veth", "peer", "name", "eth0", "netns", str(host.pid)]
        # The switch has its own /proc, where the host's pid would be unknown.
        subprocess.run(["nsenter", f"--net=/proc/{self._switch.pid}/ns/net", "ip", *port], check=True)
        self._switch.run("ip", "link", "set", host.name, "master", "switch", "up")
        for words in (["address", "add", f"{host.address}/24", "dev", "eth0"], ["link", "set", "eth0", "up"]):
            subprocess.run(["nsenter", f"--net=/proc/{host.pid}/ns/net", "ip", *words], check=True)

    def disconnect(self, host: Host) -> None:
        """Remove the host's link."""
        if host is not self._switch:
            self._switch.run("ip", "link", "delete", host.name, code=None)

    def switch(self, port: str, state: str) -> None:
        """Turns a port of the switch "up" or "down"."""
        self._switch.run("ip", "link", "set", port, state)
