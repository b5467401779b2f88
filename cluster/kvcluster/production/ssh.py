"""Sessions on hosts, through the system's `ssh` and the host's `sudo`.

Each host gets one connection, so a password is needed at most once. The connection starts Python as root, which loads
the installer into memory and then answers requests (`kvcluster.production.installer.session`).
"""

import io
import json
import shlex
import shutil
import subprocess
import tempfile
import threading
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any, Final

import msgspec

from kvcluster import limits
from kvcluster.production import bundle
from kvcluster.production.installer.history import History
from kvcluster.production.installer.node import Inventory
from kvcluster.production.installer.system import InstallError, Report
from kvcluster.production.wheel import Software

_PASSWORD_PROMPT: Final = "kvstore-sudo-password:"
_GREETING: Final = "kvstore-session:"
# Greets, reads the size and the bytes of the zipped installer from stdin, and imports it from memory, since the
# disk may be full. Not with `os.memfd_create`, which portable builds of Python lack.
_BOOTSTRAP: Final = (
    f'import sys, tempfile; print("{_GREETING}", flush=True); stdin = sys.stdin.buffer; '
    'code = tempfile.TemporaryFile(dir="/dev/shm"); '
    "code.write(stdin.read(int(stdin.readline()))); code.flush(); "
    'sys.path.insert(0, f"/proc/self/fd/{code.fileno()}"); '
    "from kvcluster.production.installer import session; session.serve()"
)
# Runs the script in `$0` with the first Python that has annotationlib, which came with 3.14. That version comes first,
# because lz4 has no wheel for a newer one. On some systems, the PATH of sudo lacks /usr/local/bin.
_START_PYTHON: Final = (
    "PATH=$PATH:/usr/local/bin; for python in python3.14 python3 python3.15; do "
    '$python -I -c "import annotationlib" 2>/dev/null && exec $python -I -c "$0"; done; '
    'echo "kvstore needs Python 3.14 or newer"'
)
# Runs its arguments as root: directly, or through sudo, which reads the password from stdin.
_AS_ROOT: Final = f'exec 2>&1; [ "$(id -u)" = 0 ] && exec "$@"; exec sudo -S -p {_PASSWORD_PROMPT} "$@"'
# Each of the three scripts starts the next. The "sh" after _AS_ROOT is only that script's `$0`.
_REMOTE_COMMAND: Final = shlex.join(["sh", "-c", _AS_ROOT, "sh", "sh", "-c", _START_PYTHON, _BOOTSTRAP])
_SSH_OPTIONS: Final = (
    "-T",
    f"-oConnectTimeout={limits.SSH_CONNECT_S_MAX}",
    f"-oServerAliveInterval={limits.SESSION_KEEPALIVE_S}",
)
_SSH_FAILED: Final = 255

PasswordPrompt = Callable[[str, bool], str]
"""Returns the password for `sudo` on a host. The second argument is whether the previous one was refused there."""


class Unreachable(InstallError):
    """`ssh` cannot log in to the host, or has lost the connection, or the host did not respond in time."""


class Host:
    """A session on one host. Every method raises InstallError, with the host's name in its message.

    The session ends if a response takes longer than `timeout_s`.
    """

    def __init__(self, address: str, report: Report, timeout_s: float | None) -> None:
        self.address = address
        self._report = report
        self._timeout_s = timeout_s
        self._timed_out = False

        self._ssh_errors = tempfile.TemporaryFile()  # noqa: SIM115
        command = ["ssh", *_SSH_OPTIONS, "--", address, _REMOTE_COMMAND]
        self._ssh = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._ssh_errors)
        assert self._ssh.stdin is not None
        assert self._ssh.stdout is not None
        self._requests = self._ssh.stdin
        self._responses = self._ssh.stdout
        self._sending = threading.Lock()
        self._closed = threading.Event()

    def log_in(self, password: PasswordPrompt) -> None:
        """Answer the prompts of `sudo`, and start the installer."""
        attempts = 0
        while self._is_asked_for_password():
            if attempts == limits.SUDO_ATTEMPTS_MAX:
                raise InstallError(f"{self.address}: sudo has refused the password", exit_code=6)
            was_refused = attempts > 0
            self._send(password(self.address, was_refused))
            attempts += 1

        code = io.BytesIO()
        with zipfile.ZipFile(code, "w") as archive:
            bundle.add_installer(archive)
        code_bytes = code.tell()
        self._send(str(code_bytes), upload=code)  # as _BOOTSTRAP reads it
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def _is_asked_for_password(self) -> bool:
        """Wait for a prompt of `sudo` (True), or for the greeting of the started Python (False)."""
        # The newline matters, because a refusal of sudo quotes the command, which contains the greeting.
        received = self._read_until(f"{_GREETING}\n", _PASSWORD_PROMPT)
        return received.endswith(_PASSWORD_PROMPT.encode())

    def call(self, method: str, *arguments: object, upload: IO[bytes] | None = None) -> Any:
        """Call a method of the host's `Session`, report its progress, and return its result."""
        self._send(json.dumps([method, *arguments]), upload)
        other_output = b""
        with self._timeout():
            for line in self._responses:
                match _decode(line):
                    case ["progress", text]:
                        self._report(f"{self.address}: {text}")
                    case ["result", value]:
                        return value
                    case ["error", message, exit_code]:
                        raise InstallError(f"{self.address}: {message}", exit_code)
                    case _:
                        other_output += line
        raise self._ended(other_output)

    def inventory(self, name: str) -> Inventory:
        """What the host has of the node `name`."""
        return Inventory(*self.call("inventory", name))

    def record(self, name: str, history: History, previous: Software | None = None) -> None:
        """Store the plan's history for the node `name`, and before it the software that a rollback needs."""
        if previous is not None and not self.call("has_previous_software", name, previous.digest):
            self.call("store_previous_software", name, previous.digest, msgspec.json.encode(previous).decode())
        self.call("record", name, history.encode())

    def close(self) -> None:
        """End the session. The host finishes a request that it has begun."""
        self._closed.set()
        self._ssh.terminate()
        self._ssh.wait()
        with self._sending:
            for file in (self._requests, self._responses, self._ssh_errors):
                with suppress(BrokenPipeError):
                    file.close()

    def _send(self, line: str, upload: IO[bytes] | None = None) -> None:
        with self._sending, suppress(BrokenPipeError):  # the next read reports the cause
            if self._closed.is_set():
                return
            self._requests.write(f"{line}\n".encode())
            if upload is not None:
                upload.seek(0)
                shutil.copyfileobj(upload, self._requests)
            self._requests.flush()

    def _read_until(self, *endings: str) -> bytes:
        received = b""
        encoded = tuple(ending.encode() for ending in endings)
        with self._timeout():
            while not received.endswith(encoded):
                if not (byte := self._responses.read(1)):
                    raise self._ended(received)
                received += byte
        return received

    @contextmanager
    def _timeout(self) -> Iterator[None]:
        """Terminate `ssh` if the block outlasts `timeout_s`. A blocked read of its output then sees the end of file."""
        with ExitStack() as stack:
            if self._timeout_s is not None:
                timer = threading.Timer(self._timeout_s, self._time_out)
                stack.callback(timer.cancel)
                timer.start()
            yield

    def _time_out(self) -> None:
        self._timed_out = True
        self._ssh.terminate()

    def _keep_alive(self) -> None:
        while not self._closed.wait(limits.SESSION_KEEPALIVE_S):
            self._send("")

    def _ended(self, output: bytes) -> InstallError:
        """The error for a session that has ended early. `output` is what the host printed instead of a response."""
        exit_code = self._ssh.wait()
        if self._timed_out:
            return Unreachable(f"{self.address}: no response within {self._timeout_s:g} s", exit_code=3)

        self._ssh_errors.seek(0)
        text = (self._ssh_errors.read() + output).decode(errors="replace").strip()
        message = f"{self.address}: {text or 'the connection was closed'}"
        return Unreachable(message, exit_code=3) if exit_code == _SSH_FAILED else InstallError(message)


def _decode(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError:
        return None


class Hosts(ExitStack):
    """Opens sessions, and closes them all at the end of the block."""

    def __init__(self, password: PasswordPrompt, report: Report) -> None:
        super().__init__()
        self._password = password
        self._report = report

    def connect(self, address: str, timeout_s: float | None = None) -> Host:
        """Open a session. Raises Unreachable, InstallError."""
        if shutil.which("ssh") is None:
            raise InstallError(
                "the command ssh is not installed. On Debian and Ubuntu: apt install openssh-client", exit_code=2
            )
        host = Host(address, self._report, timeout_s)
        self.callback(host.close)
        host.log_in(self._password)
        return host
