"""Installs a node on this host from its bundle.

This module is copied into every bundle and runs before kvstore is installed, so it imports only the standard library.

    /opt/kvstore                         a virtual environment with kvstore
    /etc/kvstore/NAME/                   settings, certificates, cluster token; the node can only read them
    /var/lib/kvstore/NAME/               the data directory
    /var/backups/kvstore/                backups, unless `backup_dir` names another place
    /etc/systemd/system/kvstore@.service and a drop-in for NAME

Each step first checks whether it is needed, so a run can be repeated, also after an interruption. Data is never
deleted. With --replace-data, the data directory of an earlier member is renamed.
"""

import argparse
import fcntl
import hashlib
import http.client
import json
import os
import pwd
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

FORMAT: Final = 1
MANIFEST_FILE: Final = "manifest.json"
UNIT_FILE: Final = "kvstore@.service"
BACKUP_FILE: Final = "backup.kvsnap"
SECRET_FILES: Final = {
    "tls_ca": "ca.pem",
    "tls_key": "node-key.pem",
    "tls_cert": "node.pem",
    "cluster_token_file": "cluster-token",
}
"""The name of the bundle's file for each of these node settings."""

_SERVICE_USER: Final = "kvstore"
_DATA_ID_FILE: Final = "bundle-data-id"
_READY_TIMEOUT_S: Final = 60.0
# How long a new member looks for the other first members, which may not be installed yet.
_FIRST_ELECTION_WAIT_S: Final = 3.0
# Parts of the reasons that /readyz gives meanwhile: for an empty member, and for a restored one.
_FIRST_ELECTION_REASON: Final = "first election"
_NO_QUORUM_REASON: Final = "no quorum"
_POLL_S: Final = 0.2
_WILDCARD_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
# The unit hides these from the node.
_PATHS_HIDDEN_BY_UNIT: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")


class InstallError(Exception):
    """The installation has failed; the message gives the cause and a remedy. `exit_code` follows the exit codes of
    `kv`: 4 if the installation was refused or the node is not ready, 2 for wrong usage.
    """

    def __init__(self, message: str, exit_code: int = 4) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class Manifest(NamedTuple):
    """Describes the node that a bundle installs. `origin` and `data_id`: see `plan.Member`. `wheel` is the name of the
    wheel file in the bundle.
    """

    name: str
    origin: str
    data_id: str
    wheel: str
    extras: list[str]
    settings: dict[str, Any]
    format: int = FORMAT


class Options(NamedTuple):
    """The installer's options. If `kv` is set, it is the command that runs an existing installation of kvstore, and the
    bundle's wheel is not installed.
    """

    dry_run: bool = False
    replace_data: bool = False
    root: Path | None = None
    kv: Sequence[str] = ()


def main(bundle: str, arguments: Sequence[str]) -> int:
    """The entry point of `python3 NAME.pyz`. Returns the exit code."""
    parser = argparse.ArgumentParser(description="Install a kvstore node on this host and start it. Can be repeated.")
    parser.add_argument("--dry-run", action="store_true", help="only print what would be done")
    parser.add_argument("--replace-data", action="store_true", help="move the data of an earlier member aside")
    parser.add_argument("--root", type=Path, metavar="DIR", help="write below DIR; leave users and systemd alone")
    try:
        install(Path(bundle), Options(**vars(parser.parse_args(arguments))), lambda line: print(line, flush=True))
    except InstallError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        print("interrupted; run the same command again", file=sys.stderr)
        return 130
    return 0


def install(bundle: Path, options: Options, report: Callable[[str], None]) -> None:
    """Install and start the node of `bundle`. `report` is called with a line of text for each step. Raises
    InstallError.
    """
    try:
        with zipfile.ZipFile(bundle) as archive:
            if (damaged := archive.testzip()) is not None:
                raise zipfile.BadZipFile(f"{damaged} is damaged")
            _Installation(archive, _read_manifest(archive), options, report).run()
    except zipfile.BadZipFile as error:
        raise InstallError(f"{bundle} is not a complete bundle ({error}); copy it again", 7) from None
    except OSError as error:
        raise InstallError(str(error), 8) from None


def _read_manifest(archive: zipfile.ZipFile) -> Manifest:
    try:
        document = json.loads(archive.read(MANIFEST_FILE))
        if document["format"] != FORMAT:
            raise InstallError(
                f"this bundle is from another version of kvstore; run it: python3 {archive.filename}",
                7,
            )
        manifest = Manifest(**document)
        if any(name != Path(name).name or name.startswith(".") for name in (manifest.name, manifest.wheel)):
            raise ValueError("a name is a path")
    except (KeyError, TypeError, ValueError) as error:
        raise zipfile.BadZipFile(f"{MANIFEST_FILE}: {error}") from None
    return manifest


class _Installation:
    def __init__(
        self, archive: zipfile.ZipFile, manifest: Manifest, options: Options, report: Callable[[str], None]
    ) -> None:
        self._archive, self._manifest, self._options, self._report = archive, manifest, options, report
        root, name = (options.root or Path("/")).absolute(), manifest.name
        self._on_host = options.root is None
        self._systemd = self._on_host and Path("/run/systemd/system").is_dir()
        self._service = f"kvstore@{name}"
        self._software = root / "opt/kvstore"
        self._units = root / "etc/systemd/system"
        self._etc = root / "etc/kvstore" / name
        self._config = self._etc / "kvstore.toml"
        self._data = root / "var/lib/kvstore" / name
        self._backups = root / manifest.settings.get("backup_dir", "/var/backups/kvstore").lstrip("/")
        self._kv = [*options.kv] or [str(self._software / "bin/kv")]
        self._wheel_digest = hashlib.sha256(archive.read(manifest.wheel)).hexdigest()
        self._owner = (-1, -1)

    def run(self) -> None:
        self._preflight_check()
        if not self._options.kv:
            self._install_software()
        if self._on_host:
            self._create_user()
        self._create_folders()
        if self._has_other_member_data():
            self._move_data_aside()
        settings, unit, drop_in = self._render_settings(), self._archive.read(UNIT_FILE), self._render_drop_in()
        for file in SECRET_FILES.values():
            self._write(self._etc / file, self._archive.read(file), 0o640, self._owner[1])
        self._write(self._config, settings, 0o640, self._owner[1])
        self._write(self._units / UNIT_FILE, unit, 0o644)
        self._write(self._units / f"{self._service}.service.d" / "bundle.conf", drop_in, 0o644)
        if not self._has_this_member_data():
            self._create_data()
        if self._systemd:
            self._start_service(hashlib.sha256(settings + unit + drop_in + self._wheel_digest.encode()).hexdigest())
        else:
            command = [*self._kv, "serve", "--config", str(self._config)]
            self._report("start the node, or restart it, with this command; systemd is not used:")
            self._report(shlex.join(["runuser", "-u", _SERVICE_USER, "--", *command] if self._on_host else command))

    def _announce_step(self, description: str) -> bool:
        """Print a step. Return True if it should be carried out, False in a dry run."""
        self._report(f"would {description}" if self._options.dry_run else description)
        return not self._options.dry_run

    def _preflight_check(self) -> None:
        """Raise InstallError for every problem that can be detected before the first change."""
        name = self._manifest.name
        if self._on_host and os.geteuid() != 0:
            raise InstallError("only root can install a node, or see what is installed: use sudo", 2)
        program = Path(self._options.kv[0] if self._options.kv else sys.executable)
        paths = (program.resolve(), *([program] if self._options.kv else []))
        if self._systemd and any(path.is_relative_to(hidden) for path in paths for hidden in _PATHS_HIDDEN_BY_UNIT):
            raise InstallError(f"the service cannot see {program}; use the system's Python, or one below /opt", 2)
        if self._has_other_member_data() and not self._options.replace_data:
            raise InstallError(
                f"{self._data} has the data of an earlier {name}, or of another cluster. Nothing was changed. If this "
                "is the newest bundle, add --replace-data: it stops that node and renames its directory"
            )
        if self._has_other_member_data() and not self._systemd and self._data_is_locked():
            raise InstallError(f"a node is running in {self._data}; stop it first")
        if (
            self._manifest.origin == "restore"
            and not self._has_this_member_data()
            and BACKUP_FILE not in self._archive.namelist()
        ):
            raise InstallError(
                f"{name} was restored from a backup, and this host does not have that data. If the other members run: "
                f"kv cluster replace {name}. Otherwise: kv cluster restore BACKUP"
            )

    # -- software, user, files

    def _install_software(self) -> None:
        stamp, python = self._software / "bundle-wheel", str(self._software / "bin/python")
        extras = f"[{','.join(self._manifest.extras)}]"
        wanted = f"{self._wheel_digest}{extras} {sys.version_info.major}.{sys.version_info.minor}".encode()
        if _read_if_exists(stamp) == wanted or not self._announce_step(
            f"install {self._manifest.wheel} in {self._software}"
        ):
            return
        stamp.unlink(missing_ok=True)
        _run([sys.executable, "-m", "venv", str(self._software)], "On Debian and Ubuntu: apt install python3-venv")
        with tempfile.TemporaryDirectory() as directory:
            wheel = self._archive.extract(self._manifest.wheel, directory)
            pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            advice = "The dependencies come from the package index that pip is configured to use (/etc/pip.conf)"
            upgrade = Path(self._kv[0]).exists()
            _run([*pip, wheel + extras], advice)
            if upgrade:  # pip keeps another build that has the same version number
                _run([*pip, "--force-reinstall", "--no-deps", wheel])
        stamp.write_bytes(wanted)

    def _create_user(self) -> None:
        if not _has_user(_SERVICE_USER):
            if not self._announce_step(f"create the user {_SERVICE_USER}"):
                return
            useradd = shutil.which("useradd", path=f"/usr/sbin:/sbin:{os.defpath}") or "useradd"
            home = ["--home-dir", str(self._data.parent), "--shell", "/usr/sbin/nologin"]
            _run([useradd, "--system", "--user-group", *home, _SERVICE_USER])
        user = pwd.getpwnam(_SERVICE_USER)
        self._owner = (user.pw_uid, user.pw_gid)

    def _create_folders(self) -> None:
        self._create_folder(self._etc, 0o750, (-1, self._owner[1]))
        self._create_folder(self._units / f"{self._service}.service.d", 0o755, (-1, -1))
        self._create_folder(self._backups, 0o700, self._owner)

    def _create_folder(self, path: Path, mode: int, owner: tuple[int, int]) -> None:
        """Create a folder unless it exists. An existing one keeps its owner: it may be a shared mount point."""
        if path.is_dir() or not self._announce_step(f"create {path}"):
            return
        for parent in reversed(path.parents):
            if not parent.is_dir():
                parent.mkdir()
                parent.chmod(0o755)
        temporary = tempfile.mkdtemp(dir=path.parent, prefix=f".{path.name}.")
        os.chown(temporary, *owner)
        os.chmod(temporary, mode)
        os.rename(temporary, path)

    def _write(self, path: Path, content: bytes, mode: int, group: int = -1) -> None:
        if _read_if_exists(path) != content and self._announce_step(f"write {path}"):
            _write_atomically(path, content, mode, group)

    def _render_settings(self) -> bytes:
        paths = {"data_dir": self._data, "backup_dir": self._backups}
        paths |= {setting: self._etc / file for setting, file in SECRET_FILES.items()}
        settings = self._manifest.settings | {setting: str(path) for setting, path in paths.items()}
        # For strings, lists of strings and booleans, JSON is also TOML.
        lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items()]
        return "".join(["# Installed from a bundle. Change it with: kv cluster set\n[serve]\n", *lines]).encode()

    def _render_drop_in(self) -> bytes:
        command = " ".join(map(_quote_for_unit, [*self._kv, "serve", "--config", str(self._config)]))
        writable = _quote_for_unit(f"-{self._backups}")
        return f"[Service]\nEnvironmentFile=\nExecStart=\nExecStart={command}\nReadWritePaths={writable}\n".encode()

    # -- data

    def _has_this_member_data(self) -> bool:
        return _read_if_exists(self._data / _DATA_ID_FILE) == self._manifest.data_id.encode()

    def _has_other_member_data(self) -> bool:
        in_use = any((self._data / file).exists() for file in ("identity.json", _DATA_ID_FILE))
        return in_use and not self._has_this_member_data()

    def _data_is_locked(self) -> bool:
        try:
            with (self._data / "lock").open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except FileNotFoundError:
            return False
        except BlockingIOError:
            return True
        return False

    def _move_data_aside(self) -> None:
        aside = self._data.with_name(f"{self._data.name}.replaced-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
        if self._systemd and (self._units / UNIT_FILE).exists() and self._announce_step(f"stop {self._service}"):
            # Disabled, so that a reboot before the end does not start it in an empty directory.
            _run(["systemctl", "disable", "--quiet", "--now", self._service])
        if self._announce_step(f"move {self._data} to {aside}"):
            self._data.rename(aside)

    def _create_data(self) -> None:
        self._create_folder(self._data, 0o700, self._owner)
        if self._manifest.origin == "restore" and self._announce_step(f"restore the bundle's backup into {self._data}"):
            # Not in /tmp, which may be in memory.
            with tempfile.TemporaryDirectory(dir=self._data.parent, prefix=".restore.") as directory:
                backup = self._archive.extract(BACKUP_FILE, directory)
                for path in (directory, backup):
                    os.chown(path, *self._owner)
                _run([*self._kv, "snapshot", "restore", backup, "--config", str(self._config)], owner=self._owner)
        if not self._options.dry_run:
            _write_atomically(self._data / _DATA_ID_FILE, self._manifest.data_id.encode(), 0o644)

    # -- the service

    def _start_service(self, digest: str) -> None:
        """Start the service, or restart it if `digest` has changed. `digest` is a hash of the settings, the unit files
        and the software. It omits the certificates, because the node reloads them without a restart.
        """
        stamp = self._etc / "started-with"
        running = _command_succeeds("systemctl", "is-active", self._service)
        if running and _read_if_exists(stamp) == digest.encode():
            if not self._options.dry_run:
                _run(["systemctl", "reload", self._service])
        elif self._announce_step(f"{'restart' if running else 'start'} {self._service}"):
            _run(["systemctl", "daemon-reload"])
            _run(["systemctl", "enable", "--quiet", self._service])
            _run(["systemctl", "restart", self._service], f"See: journalctl -u {self._service}")
            stamp.write_text(digest)
        if not self._options.dry_run:
            self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        name, deadline = self._manifest.name, time.monotonic() + _READY_TIMEOUT_S
        waiting = _NO_QUORUM_REASON if BACKUP_FILE in self._archive.namelist() else _FIRST_ELECTION_REASON
        waiting_since = None
        while (reason := self._readiness_error()) is not None:
            if not _command_succeeds("systemctl", "is-active", self._service):
                command = ["journalctl", "--unit", self._service, "--lines", "10", "--output", "cat", "--no-pager"]
                log = subprocess.run(command, capture_output=True, text=True, errors="replace").stdout
                raise InstallError(f"{self._service} has exited. From journalctl -u {self._service}:\n{log}")
            if waiting in reason:
                waiting_since = waiting_since or time.monotonic()
                if time.monotonic() > waiting_since + _FIRST_ELECTION_WAIT_S:
                    port = self._manifest.settings["listen_peer"].rpartition(":")[2]
                    self._report(f"{name} is running; {reason}")
                    self._report(f"if their bundles are installed already, check that hosts reach each other at {port}")
                    return
            if time.monotonic() > deadline:
                raise InstallError(f"{name} is running, but not ready after {_READY_TIMEOUT_S:g} s: {reason}")
            time.sleep(_POLL_S)
        self._report(f"{name} is ready")

    def _readiness_error(self) -> str | None:
        """The reason that /readyz gives for not being ready; None if the node is ready."""
        host, _, port = self._manifest.settings["listen"].rpartition(":")
        host = _WILDCARD_TO_LOOPBACK.get(host.strip("[]"), host.strip("[]"))
        context = ssl.create_default_context(cafile=self._etc / SECRET_FILES["tls_ca"])
        context.load_cert_chain(self._etc / SECRET_FILES["tls_cert"], self._etc / SECRET_FILES["tls_key"])
        try:
            with closing(http.client.HTTPConnection(host, int(port))) as connection:
                connection.sock = socket.create_connection((host, int(port)), timeout=5)
                connection.sock = context.wrap_socket(connection.sock, server_hostname=self._manifest.name)
                connection.request("GET", "/readyz")
                response = connection.getresponse()
                return None if response.status == 200 else str(json.load(response)["detail"])
        except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
            return f"port {port}: {error}"


def _read_if_exists(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def _write_atomically(path: Path, content: bytes, mode: int, group: int = -1) -> None:
    """Replace a file atomically. `kvstore.util.atomic_file` does the same, but cannot be imported before kvstore is
    installed.
    """
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fchown(descriptor, -1, group)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _has_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _quote_for_unit(word: str) -> str:
    """Quote one word of a command line for a systemd unit."""
    return json.dumps(word, ensure_ascii=False).replace("%", "%%")


def _command_succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True).returncode == 0


def _run(command: Sequence[str], advice: str = "", owner: tuple[int, int] = (-1, -1)) -> None:
    """Run `command`. `owner`, if given, is the (uid, gid) to run it as. The operator's KV_* environment variables are
    not passed on, because they are not meant for the node.
    """
    user: dict[str, Any] = {} if owner[0] < 0 else {"user": owner[0], "group": owner[1], "extra_groups": []}
    env = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=env, cwd="/", umask=0o022, **user
    )
    if result.returncode:
        lines = [f"{shlex.join(command)} failed:", (result.stdout + result.stderr).strip(), advice]
        raise InstallError("\n".join(filter(None, lines)))
