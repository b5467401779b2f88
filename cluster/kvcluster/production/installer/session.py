"""The host's side of a session of `kv cluster apply` or `adopt` (`kvcluster.production.ssh`). It runs as root.

A request is a line of JSON, [method, arguments...]; a bundle follows its request. An empty line is a keepalive. The
response is any number of ["progress", line], and then ["result", value] or ["error", message, exit code].

A request that has begun is finished even if the connection is lost, including its rollback. The bundle is kept in a
file without a name, so that none stays on the host, however the session ends.
"""

import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Final

from kvcluster import limits
from kvcluster.production.installer import guards
from kvcluster.production.installer.history import History
from kvcluster.production.installer.installation import Changes, Installation
from kvcluster.production.installer.manifest import CA_FILE, HISTORY_FILE, KEY_FILE, Bundle, Options
from kvcluster.production.installer.node import Inventory, Node, installed_names
from kvcluster.production.installer.system import InstallError, create_folder, host_lock, read_text, write_text
from kvstore.util.file_status import exists

_CHUNK_BYTES: Final = 64 << 10
_EXIT_INTERNAL: Final = 8


def serve() -> None:
    """Answer the requests on standard input, until it ends or stays silent."""
    signal.signal(signal.SIGHUP, lambda *_: None)  # a lost connection must not interrupt a request
    with ExitStack() as resources, suppress(EOFError):
        session = Session(resources)
        while True:
            if line := _receive().strip():
                method, *arguments = json.loads(line)
                try:
                    _send("result", getattr(session, method)(*arguments))
                except InstallError as error:
                    _send("error", str(error), error.exit_code)
                except OSError as error:
                    _send("error", str(error), _EXIT_INTERNAL)


def _receive(size: int | None = None) -> bytes:
    """Read a line, or up to `size` bytes. Raises EOFError. SIGALRM ends the process if the operator's side is gone."""
    signal.alarm(limits.SESSION_SILENCE_S_MAX)
    data = sys.stdin.buffer.readline() if size is None else sys.stdin.buffer.read(size)
    signal.alarm(0)
    if not data:
        raise EOFError
    return data


def _send(*message: object) -> None:
    with suppress(OSError):
        print(json.dumps(message, default=str), flush=True)


def _report(line: str) -> None:
    _send("progress", line)


class Session:
    """The methods that the operator's side calls. `name` is the name of a node."""

    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        self._is_locked = False
        self._installation: Installation  # set by `load`

    def lock(self) -> None:
        """Exclude other installers until the session ends."""
        self._resources.enter_context(host_lock(_report))
        self._is_locked = True

    def machine_id(self) -> str:
        """The same for all addresses of this host. /etc/machine-id would not do: cloned machines share it."""
        boot_id = read_text(Path("/proc/sys/kernel/random/boot_id")).strip()
        return f"{boot_id} {os.uname().nodename} {os.stat('/run').st_dev}"  # containers share the boot id

    def names(self) -> list[str]:
        """The nodes that are installed on this host. If there are none, the uninstalled ones, whose history stays."""
        if installed := installed_names():
            return installed
        return sorted(path.parent.name for path in Path("/etc/kvstore").glob(f"*/{HISTORY_FILE}"))

    def inventory(self, name: str) -> Inventory:
        """See `Node.inventory`."""
        return Node(name).inventory()

    def not_ready(self, name: str) -> str | None:
        """See `Node.not_ready`."""
        return Node(name).not_ready()

    def export_software(self, name: str) -> dict[str, str]:
        """See `Releases.export`."""
        return Node(name).releases.export()

    def private_key(self, name: str) -> str:
        """The key of the node's certificate."""
        return read_text(Node(name).etc / KEY_FILE)

    def trust(self, name: str, ca: str) -> bool:
        """Add a CA to those that the node trusts, and return whether it is new. The node loads it within seconds."""
        node = Node(name)
        trusted = read_text(node.etc / CA_FILE)
        if ca in trusted:
            return False
        # The new CA goes last, because on a host without a history the first one counts as the issuer of certificates.
        node.write(node.etc / CA_FILE, f"{trusted.rstrip()}\n{ca}")
        return True

    def record(self, name: str, encoded_history: str) -> None:
        """Store the history for the node, unless it lacks a generation that the host has. Raises InstallError."""
        node = Node(name)
        history = History.decode(encoded_history)
        lock = nullcontext() if self._is_locked else host_lock(_report)
        with lock:
            guards.check_history(node, history)
            node.record(history)

    def has_previous_software(self, name: str, digest: str) -> bool:
        """See `Node.previous_software_file`."""
        return exists(Node(name).previous_software_file(digest))

    def previous_software(self, name: str, digest: str) -> str:
        """The content of `Node.previous_software_file`; empty if the host lacks it."""
        return read_text(Node(name).previous_software_file(digest))

    def store_previous_software(self, name: str, digest: str, content: str) -> None:
        """Write `Node.previous_software_file`, and delete that of an earlier upgrade."""
        path = Node(name).previous_software_file(digest)
        create_folder(path.parent)
        write_text(path, content)
        for earlier in set(path.parent.iterdir()) - {path}:
            earlier.unlink()

    def load(self, size: int, replace_data: bool, force: bool, leaving: list[str]) -> Changes:
        """Receive a bundle of `size` bytes for the following steps, run the guards, and compare it with its node.
        `leaving` are the nodes that will be uninstalled from this host first.
        """
        try:
            # Not in /tmp, which may be in memory.
            file = self._resources.enter_context(tempfile.TemporaryFile(dir="/var/tmp"))  # noqa: SIM115
            while file.tell() < size:
                file.write(_receive(min(_CHUNK_BYTES, size - file.tell())))
        except OSError as error:
            # The rest of the bundle must not be read as requests.
            sys.exit(f"the bundle cannot be stored in /var/tmp: {error}")

        bundle = Bundle(file)
        node = Node(bundle.manifest.name)
        if node.service is None:
            raise InstallError("this host does not run systemd; install its bundle by hand", exit_code=2)
        options = Options(replace_data=replace_data, kv=node.external_kv(), force=force)
        if options.kv:
            _report(f"keeps the kvstore of {options.kv[0]}, with which it was installed")

        guards.check_no_other_node(node, bundle, leaving)
        guards.check(node, bundle, options)
        self._installation = Installation(node, bundle, options, _report)
        return self._installation.changes()

    def prepare(self) -> None:
        """See `Installation.prepare`."""
        self._installation.prepare()

    def install_certificates(self) -> None:
        """See `Installation.install_certificates`."""
        self._installation.install_certificates()

    def changes(self) -> Changes:
        """See `Installation.changes`."""
        return self._installation.changes()

    def activate(self) -> None:
        """See `Installation.activate`."""
        self._installation.activate()

    def roll_back(self) -> str:
        """See `Installation.roll_back`."""
        return self._installation.roll_back()

    def stop(self, name: str) -> None:
        """See `Node.stop`."""
        Node(name).stop()

    def uninstall(self, name: str, keep_software: bool) -> None:
        """See `Node.uninstall`."""
        Node(name).uninstall(keep_software=keep_software)
