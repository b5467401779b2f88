"""The host's files, commands and systemd."""

import fcntl
import os
import pwd
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from kvcluster import limits
from kvstore.util.file_status import is_dir

Report = Callable[[str], None]
"""Takes one line of progress."""
Owner = tuple[int, int]
"""A uid and a gid; -1 stands for that of this process."""

CURRENT_USER: Final = (-1, -1)
_LOCK_FILE: Final = "/run/kvstore-installer.lock"


class InstallError(Exception):
    """The installation has failed; the message gives the cause and a remedy. `exit_code` follows the exit codes of
    `kv`: 4 if the installation was refused or the node is not ready, 2 for wrong usage.
    """

    def __init__(self, message: str, exit_code: int = 4) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class Service:
    """A service of systemd."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._log_start_s = time.time()

    def is_running(self) -> bool:
        """Whether it has a process, which may still be starting."""
        if subprocess.run(["systemctl", "is-active", self.name], capture_output=True).returncode == 0:
            return True
        return run(["systemctl", "show", "--property=SubState", "--value", self.name]).strip() == "start"

    def is_enabled(self) -> bool:
        """Whether it starts at boot."""
        return subprocess.run(["systemctl", "is-enabled", self.name], capture_output=True).returncode == 0

    def enable(self) -> None:
        """Make it start at boot."""
        run(["systemctl", "enable", "--quiet", self.name])

    def restart(self) -> None:
        """Start or restart it from its current unit files. Raises InstallError."""
        run(["systemctl", "daemon-reload"])
        self._log_start_s = time.time()
        try:
            run(["systemctl", "restart", self.name], timeout_s=limits.NODE_START_S_MAX)
        except InstallError:
            raise InstallError(f"{self.name} did not start. {self.log_tail()}") from None

    def reload(self) -> None:
        """Make it reread its certificates and keys."""
        run(["systemctl", "reload", self.name])

    def disable(self) -> None:
        """Stop it, and keep it from starting at boot."""
        run(["systemctl", "disable", "--quiet", "--now", self.name])

    def log_tail(self) -> str:
        """The end of its log since the last `restart`, with a heading."""
        command = ["journalctl", "--unit", self.name, "--lines", "10", "--output", "cat", "--no-pager"]
        command += ["--since", f"@{int(self._log_start_s)}"]
        log = subprocess.run(command, capture_output=True, text=True, errors="replace").stdout
        return f"From journalctl -u {self.name}:\n{log.strip()}"


@contextmanager
def host_lock(report: Report) -> Iterator[None]:
    """Wait until no other installer runs on this host, and exclude others during the block."""
    with open(os.open(_LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600), "r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            report(f"wait for another installer, process {file.read().strip()}")
            fcntl.flock(file, fcntl.LOCK_EX)
        os.pwrite(file.fileno(), f"{os.getpid():<10}".encode(), 0)
        yield


def read_text(path: Path) -> str:
    """The content of a file; empty if it does not exist."""
    try:
        return path.read_bytes().decode(errors="replace")
    except FileNotFoundError:
        return ""


def write_text(path: Path, content: str, mode: int = 0o644, group: int = -1) -> None:
    """Replace a file atomically. Unlike `kvstore.util.atomic_file`, it sets the group, and it replaces a symbolic link
    instead of following it, because it runs as root.
    """
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content.encode())
            file.flush()
            os.fchown(descriptor, -1, group)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Make the entries of a folder durable. The record of a finished step may be on another disk than its result."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def create_folder(path: Path, mode: int = 0o755, owner: Owner = CURRENT_USER) -> None:
    """Create a folder and its parents, whatever the umask. An existing one keeps its owner: it may be a shared mount
    point.
    """
    if is_dir(path):
        return
    create_folder(path.parent)
    temporary = tempfile.mkdtemp(dir=path.parent, prefix=f".{path.name}.")
    os.chown(temporary, *owner)
    os.chmod(temporary, mode)
    os.rename(temporary, path)
    sync_folder(path.parent)


def run(command: Sequence[str], advice: str = "", owner: Owner = CURRENT_USER, timeout_s: float | None = None) -> str:
    """Run `command` as `owner`, and return its output. The operator's KV_* environment variables are not passed on,
    because they are not meant for the node. Raises InstallError.
    """
    options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "cwd": "/", "umask": 0o022, "timeout": timeout_s}
    if owner != CURRENT_USER:
        uid, gid = owner
        groups = os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
        options |= {"user": uid, "group": gid, "extra_groups": groups}
    env = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}

    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", env=env, **options)
    except subprocess.TimeoutExpired as error:
        raise InstallError(f"{shlex.join(command)} did not finish in {error.timeout:.0f} s") from None
    if result.returncode:
        lines = [f"{shlex.join(command)} failed:", (result.stdout + result.stderr).strip(), advice]
        raise InstallError("\n".join(filter(None, lines)))
    return str(result.stdout)
