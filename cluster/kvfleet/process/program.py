"""The program of a service: its command, directory, user and resource limits. Also reads Procfiles.

[service.shop]
command = "uvicorn shop:app --port $PORT"
"""

import hashlib
import os
import pwd
import re
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from kvfleet import limits
from kvstore.errors import BadRequest
from kvstore.util.text_files import NotText, read_text

# The agent's environment variables that a program inherits; the others may include the agent's password.
_INHERITED_VARIABLES: Final = ("PATH", "LANG", "LC_ALL", "LC_CTYPE", "TZ", "TMPDIR")
_STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH", "KILL")
_PROCESS_TYPE: Final = re.compile(r"([A-Za-z0-9_-]+):\s*(\S.*)")
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Program(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A service's command and limits. If `command` is a string it is run by the shell, and if it is a list it is run
    directly. The port is passed in the variable PORT.

    `user`: the user to run as.
    `memory_mib`: the service is restarted if it uses more memory. 0 means no limit.
    `open_files`: the limit on open files. 0 means no limit.
    `stop_s`: how long the service may take to exit after its main process has received `stop_signal`.
    `log_files`, `log_mib`: the number and size of the files in which its output is kept.
    """

    command: str | tuple[str, ...] = ""
    directory: str = ""
    env: dict[str, str] = {}
    user: str = ""
    memory_mib: int = 0
    open_files: int = 0
    stop_s: float = 10.0
    log_mib: int = 10
    log_files: int = 5
    stop_signal: str = "TERM"


class User(msgspec.Struct, frozen=True):
    """The numeric user and group ids that a program runs with."""

    uid: int
    gid: int
    groups: tuple[int, ...]


class Task(msgspec.Struct, frozen=True):
    """A program with all its settings resolved for this host, as it is passed to the shim (its supervising process).
    `digest` is a hash of the configuration; a running process is replaced only if the digest changes. With `once`, the
    program is not restarted after it exits.
    """

    digest: str
    command: tuple[str, ...]
    directory: str
    env: dict[str, str]
    user: User | None
    memory_bytes_max: int
    open_files_max: int
    stop_s: float
    log_bytes_max: int
    log_files: int
    lease: bool = False
    """Whether the task may run only until the deadline in its lease file."""
    stop_signal: int = 15  # SIGTERM
    once: bool = False


def validate_program(program: Program) -> None:
    """Raises BadRequest for a program that no host could run."""
    if not program.command:
        raise BadRequest("a command is missing")
    if invalid := [name for name in program.env if not _VARIABLE.fullmatch(name)]:
        raise BadRequest(f"{invalid[0]!r} is not the name of a variable")

    texts = (program.directory, program.user, *program.env.values())
    texts += (program.command,) if isinstance(program.command, str) else program.command
    if any("\0" in text for text in texts):
        raise BadRequest("a program's settings must not contain a zero byte")

    _signal_number(program.stop_signal)  # raises for an unknown signal
    for name, minimum, maximum in (
        ("memory_mib", 0, limits.FLEET_MEMORY_MIB_MAX),
        ("open_files", 0, limits.FLEET_OPEN_FILES_MAX),
        ("stop_s", 0, limits.FLEET_STOP_S_MAX),
        ("log_mib", 1, limits.FLEET_LOG_MIB_MAX),
        ("log_files", 1, limits.FLEET_LOG_FILES_MAX),
    ):
        if not minimum <= getattr(program, name) <= maximum:
            raise BadRequest(f"{name} must be {minimum} to {maximum:,}")


def build_task(
    program: Program, variables: Mapping[str, str], *, user: str, path: Path | None = None, version: object = None
) -> Task:
    """Build the task that runs `program` on this host with the environment `variables`. Raises BadRequest.

    `user` applies unless the program names its own user. The directory `path` is prepended to PATH. `version` is
    included in the task's digest.
    """
    validate_program(program)
    account = _account(program.user or user)

    env = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    env |= {"PYTHONUNBUFFERED": "1", "HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}
    if path is not None:
        env |= {"PATH": f"{path}{os.pathsep}{env.get('PATH', os.defpath)}", "VIRTUAL_ENV": str(path.parent)}

    directory = os.path.abspath(program.directory or ".")
    if not os.path.isdir(directory):
        raise BadRequest(f"{directory} is not a directory of this host")

    identity = msgspec.json.encode((program, dict(variables), user, version), order="deterministic")
    command = ("/bin/sh", "-c", program.command) if isinstance(program.command, str) else program.command
    return Task(
        digest=hashlib.sha256(identity).hexdigest(),
        command=command,
        directory=directory,
        env=env | dict(variables) | program.env,
        user=_user_ids(account),
        memory_bytes_max=program.memory_mib << 20,
        open_files_max=program.open_files,
        stop_s=program.stop_s,
        log_bytes_max=program.log_mib << 20,
        log_files=program.log_files,
        stop_signal=_signal_number(program.stop_signal),
    )


def _signal_number(name: str) -> int:
    """The number of a stop signal. Raises BadRequest."""
    if (short := name.upper().removeprefix("SIG")) not in _STOP_SIGNALS:
        raise BadRequest(f"stop_signal must be one of {', '.join(_STOP_SIGNALS)}, not {name!r}")
    return int(signal.Signals[f"SIG{short}"])


def resolve_user(program: Program, user: str) -> User | None:
    """The user that a program runs as; None if that is the agent's own user. Raises BadRequest."""
    return _user_ids(_account(program.user or user))


def _account(name: str) -> pwd.struct_passwd:
    """The system account called `name`. An empty name means the agent's own account; this is an error if the agent runs
    as root. Raises BadRequest.
    """
    if not name and os.geteuid() == 0:
        raise BadRequest('this agent runs as root, so programs need an explicit user: set user = "NAME"')
    try:
        return pwd.getpwnam(name) if name else pwd.getpwuid(os.geteuid())
    except KeyError:
        raise BadRequest(f"this host has no user {name or os.geteuid()}") from None


def _user_ids(account: pwd.struct_passwd) -> User | None:
    if account.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise BadRequest(f"only root can run something as {account.pw_name}")
    groups = os.getgrouplist(account.pw_name, account.pw_gid)
    return User(account.pw_uid, account.pw_gid, tuple(groups))


def read_procfile(path: str) -> dict[str, str]:
    """The command of each process type in a Procfile. Raises BadRequest, OSError."""
    try:
        lines = read_text(path).splitlines()
    except NotText as error:
        raise BadRequest(f"{path}: {error}") from None

    commands: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        match = _PROCESS_TYPE.fullmatch(line.strip())
        if match is None:
            raise BadRequest(f"{path}, line {number}: not NAME: COMMAND")
        process_type, command = match.groups()
        name = process_type.lower().replace("_", "-")
        if name in commands:
            raise BadRequest(f"{path}, line {number}: {process_type} appears twice")
        commands[name] = command
    return commands


def task_to_json(task: Task) -> dict[str, Any]:
    """A task in the JSON form that its shim reads."""
    return {name: msgspec.to_builtins(getattr(task, name)) for name in task.__struct_fields__}
