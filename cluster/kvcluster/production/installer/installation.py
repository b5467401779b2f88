"""The steps that make a node match its bundle.

1. `prepare` does what cannot disturb the running node: software, user, folders.
2. `install_certificates` needs no restart. It is never rolled back, because the previous ones may have expired.
3. `activate` switches the software and the settings, and restarts the node. The previous ones are recorded on disk
   until the node is back, and are restored if it does not come back.

Each step first checks whether it is needed, so a run can be repeated, also after an interruption. Data is never
deleted: the data directory of an earlier member is renamed.

A step under `if self._announce(...)` is printed, and is carried out unless this is a dry run.
"""

import hashlib
import json
import os
import shlex
import shutil
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvcluster import limits
from kvcluster.production.installer.guards import WRITTEN_PATH_SETTINGS, check_free_space, lost_data_message
from kvcluster.production.installer.manifest import (
    BACKUP_FILE,
    CA_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    SECRET_FILES,
    TOKEN_FILE,
    UNIT_FILE,
    Bundle,
    Options,
    version_of,
)
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR, SERVICE_USER, Node, Receipt
from kvcluster.production.installer.probe import certificates_in, split_address
from kvcluster.production.installer.releases import describe_stamp, stamp_of
from kvcluster.production.installer.system import (
    CURRENT_USER,
    InstallError,
    Owner,
    Report,
    Service,
    create_folder,
    read_text,
    run,
    write_text,
)
from kvstore.util.file_status import exists, is_dir

MEMBER_LIST_SETTINGS: Final = ("peers", "join")
"""A running node learns its members from the log, so a change of these needs no restart."""

_TLS_FILES: Final = (CA_FILE, KEY_FILE, CERTIFICATE_FILE)
_SAME_USER: Final = -1  # as in chown

# Two shell scripts that systemd runs before it starts the node.
# `$0` is the script `kv`, whose first line names its interpreter. systemd would only report that `kv` does not exist.
_CHECK_INTERPRETER: Final = (
    'read -r line < "$0"; test -x "${line#??}" && exit; '
    'echo "The Python of this node is gone. To install the node for the present one, run: kv cluster apply"; exit 1'
)
# Founders that all start empty would found a second cluster. `$0` is the installer's mark in the data directory, `$1`
# the node's identity file, and `$2` the refusal.
_CHECK_DATA: Final = 'test -e "$0" || test -e "$1" || { echo "$2"; exit 1; }'
# How a new data directory is filled, by the member's origin.
_NEW_DATA: Final = {
    "first": "start a new, empty cluster",
    "join": "join the cluster as a new member",
    "restore": "restore the bundle's backup",
}


class Changes(NamedTuple):
    """How a node differs from its bundle, line by line, and whether installing it stops a running node."""

    lines: list[str]
    stops_node: bool


class Installation:
    """Installs `bundle` as `node`. The caller has run the guards. Every step may raise InstallError and OSError."""

    def __init__(self, node: Node, bundle: Bundle, options: Options, report: Report) -> None:
        self._node = node
        self._bundle = bundle
        self._options = options
        self._report = report
        self._manifest = bundle.manifest
        # The stamp of the release to install; empty if the node runs an existing installation of kvstore.
        self._release = "" if options.kv else stamp_of(bundle)
        kv_command = options.kv or [str(node.releases.kv)]
        self._command = [*kv_command, "serve", "--config", str(node.config)]
        self._previous: dict[str, Any] | None = None  # what `roll_back` restores; see `_record_previous`

        self._settings = self._settings_with_paths()
        # The content that each file should have.
        self._files = {
            node.etc / TOKEN_FILE: bundle.text(TOKEN_FILE),
            node.config: _render_settings(self._settings),
            node.unit: bundle.text(UNIT_FILE),
            node.drop_in: self._render_drop_in(),
        }

    # -- the comparison

    def changes(self) -> Changes:
        """Compare the node with the bundle."""
        node = self._node
        running = self._node.is_running()
        if not self._has_data():
            steps = [] if node.data_id() is None else [f"move the present {node.data} aside"]
            steps.append(f"install the node, and {_NEW_DATA[self._manifest.origin]}")
            return Changes(steps, stops_node=running)

        lines = []
        if self._changes_release():
            builds = " -> ".join(map(describe_stamp, (node.releases.current(), self._release)))
            lines.append(f"software: {builds} (version {version_of(self._manifest.wheel)})")
        elif self._release and not node.releases.has(self._release):
            lines.append("software: install it again, because its Python is gone")

        installed = node.settings()
        for name in sorted(installed.keys() | self._settings.keys()):
            old = installed.get(name)
            new = self._settings.get(name)
            if old != new:
                lines.append(f"{name}: {setting_text(old)} -> {setting_text(new)}")

        if self._has_new_certificates():
            lines.append("new certificates")
        lines += [f"update {path}" for path in self._changed_files() if path != node.config]
        if node.service is not None and not node.service.is_enabled():
            lines.append("enable the service")

        restarts = running and self._is_outdated()
        if restarts:
            lines.append("restart the node")
        elif not running:
            lines.append("start the node")
        return Changes(lines, stops_node=restarts)

    def _has_data(self) -> bool:
        """Whether the node has the bundle's data directory, and not none or that of an earlier member."""
        return self._node.data_id() == self._manifest.data_id

    def _changes_release(self) -> bool:
        current = self._node.releases.current()
        return bool(self._release) and self._release != current

    def _has_new_certificates(self) -> bool:
        return any(read_text(self._node.etc / file) != self._bundle.text(file) for file in _TLS_FILES)

    def _changed_files(self) -> list[Path]:
        return [path for path, content in self._files.items() if read_text(path) != content]

    def _is_outdated(self) -> bool:
        """Whether the node may have been started with other software or settings than the bundle's."""
        node = self._node
        wanted_digest = self._digest(self._settings)
        return (
            read_text(node.started_file) != wanted_digest  # what the node was last started with
            or self._digest(node.settings()) != wanted_digest  # what it would be started with now
            or any(path != node.config for path in self._changed_files())  # the digests cover the settings file
            or self._changes_release()
        )

    def _digest(self, settings: dict[str, Any]) -> str:
        """A digest of the software, and of the settings whose change needs a restart."""
        ignored = () if "peers_fixed" in settings else MEMBER_LIST_SETTINGS
        relevant = {name: value for name, value in settings.items() if name not in ignored}
        text = json.dumps([relevant, self._bundle.wheel_digest], sort_keys=True, default=str)
        return hashlib.sha256(text.encode()).hexdigest()

    # -- the steps

    def prepare(self) -> None:
        """Install the software next to the current one, create the user and the folders, and verify the backup."""
        node = self._node
        lacks_release = self._release and not node.releases.has(self._release)
        if lacks_release and self._announce(f"install {self._manifest.wheel} in {node.releases.path}"):
            node.releases.install(self._bundle, self._report)

        self._create_service_user()
        self._create_folders()
        if self._has_data():
            return

        check_free_space(node, self._bundle)  # the guards did so too, but the new software may be on the same disk
        # This host may lack the backup's encryption key. That must show before its node is stopped.
        if self._bundle.has_backup and self._announce("verify the bundle's backup"):
            key_flags = [
                f"--{name.replace('_', '-')}={value}"
                for name, value in self._settings.items()
                if name.startswith("encryption_key_")
            ]
            self._run_on_backup("verify", *key_flags)

    def _create_service_user(self) -> None:
        node = self._node
        is_missing = node.on_host and node.owner() == CURRENT_USER
        if is_missing and self._announce(f"create the user {SERVICE_USER}"):
            useradd = shutil.which("useradd", path=f"/usr/sbin:/sbin:{os.defpath}") or "useradd"
            home = ["--home-dir", str(node.data.parent), "--shell", "/usr/sbin/nologin"]
            run([useradd, "--system", "--user-group", *home, SERVICE_USER])

    def _create_folders(self) -> None:
        node = self._node
        _, group = node.owner()
        self._create_folder(node.etc, 0o750, (_SAME_USER, group))
        self._create_folder(node.drop_in.parent, 0o755, CURRENT_USER)
        for folder in self._writable_folders():
            self._create_folder(folder, 0o700, node.owner())
            if node.on_host and not self._options.dry_run:
                advice = f"The user {SERVICE_USER} cannot write there. Allow it, or name a new folder"
                run(["test", "-w", str(folder)], advice, node.owner())

    def install_certificates(self) -> None:
        """Replace the certificates of an installed member, and wait until its running node presents the new one."""
        node = self._node
        if not self._has_data():
            return

        old_certificate = None  # stays None if the node does not respond
        if node.service is not None and node.settings():
            old_certificate = node.probe(node.settings()).certificate()
        self._write_certificates()
        if node.service is None or not old_certificate or self._options.dry_run:
            return

        node.service.reload()
        deadline_s = time.monotonic() + limits.NODE_UNREADY_S_MAX
        chain = certificates_in(self._bundle.text(CERTIFICATE_FILE))
        while node.probe(node.settings()).certificate() != chain[0]:
            if time.monotonic() >= deadline_s:
                raise InstallError(f"{node.name} has not loaded its new certificate. {node.service.log_tail()}")
            time.sleep(limits.POLL_S)

    def activate(self) -> None:
        """Switch to the bundle's software, settings and data, and wait until the node is ready."""
        node = self._node
        service = self._node.service
        if service is None:
            self._switch()
            self._report("start the node, or restart it, with this command; systemd is not used:")
            as_service_user = ["runuser", "-u", SERVICE_USER, "--"] if node.on_host else []
            self._report(shlex.join([*as_service_user, *self._command]))
            return

        restarts = not self._has_data() or not node.is_running() or self._is_outdated()
        if self._options.dry_run:
            self._switch()
            if restarts:
                self._announce_start(service)
        elif restarts:
            self._restart(service)
        else:
            self._switch()
            service.enable()
            self._wait(peers_may_be_down=True)

    def _restart(self, service: Service) -> None:
        node = self._node
        was_ready = self._has_data() and node.not_ready() is None
        previous = self._record_previous()
        self._previous = previous
        node.started_file.unlink(missing_ok=True)

        try:
            self._switch()
            self._announce_start(service)
            service.enable()
            service.restart()
            self._wait(peers_may_be_down=not was_ready)
        except (InstallError, OSError) as error:
            if previous is None:
                raise
            raise InstallError(f"{error}\n{self.roll_back()}") from None

        node.rollback_file.unlink(missing_ok=True)
        write_text(node.started_file, self._digest(self._settings))
        if previous is not None and self._release and self._release != previous["release"]:
            node.releases.prune(self._release, previous["release"])

    def _switch(self) -> None:
        """Put the bundle's files, release and data in place, without starting the node."""
        node = self._node
        if not self._has_data():
            self._move_data_aside()
            self._write_certificates()
        for path, content in self._files.items():
            self._write(path, content)
        if self._release and not self._options.dry_run:
            node.releases.activate(self._release)
        if not self._has_data():
            self._create_data()
        if not self._options.dry_run:
            write_text(node.receipt_file, json.dumps(Receipt(self._manifest.data_id, self._manifest.written_s)))

    def _wait(self, *, peers_may_be_down: bool) -> None:
        reason = self._node.wait_until_ready(peers_may_be_down=peers_may_be_down)
        if reason is None:
            self._report(f"{self._node.name} is ready")
        else:
            _, port = split_address(self._settings["listen_peer"])
            self._report(f"{self._node.name} is running, and needs the other members at port {port}: {reason}")

    # -- the rollback

    def _record_previous(self) -> dict[str, Any] | None:
        """Save the present release and files for a rollback, and return them. A record that an interrupted run has
        left is kept. Returns None if there is nothing to go back to: the member is new, or nothing changes.
        """
        node = self._node
        if not self._has_data() or not exists(node.config):
            node.rollback_file.unlink(missing_ok=True)
            return None

        if not exists(node.rollback_file):
            if not self._changed_files() and not self._changes_release():
                return None
            files = {str(path): read_text(path) for path in (*self._files, node.receipt_file, node.started_file)}
            write_text(node.rollback_file, json.dumps({"release": node.releases.current(), "files": files}), 0o600)
        return dict(json.loads(read_text(node.rollback_file)))

    def roll_back(self) -> str:
        """Restore the software and the settings from before `activate`, and describe the outcome."""
        node = self._node
        service = self._node.service
        previous = self._previous
        if service is None or previous is None:
            return "There is no change to roll back"

        self._report(f"{node.name} did not come back; roll back")
        try:
            if previous["release"]:
                node.releases.activate(previous["release"])
            for path, content in previous["files"].items():
                node.write(Path(path), content)
            service.restart()
            reason = node.wait_until_ready(peers_may_be_down=True)
        except (InstallError, OSError) as error:
            return f"The rollback to the previous software and settings has failed too: {error}"

        node.rollback_file.unlink(missing_ok=True)
        state = "ready" if reason is None else f"not ready: {reason}"
        return f"Rolled back: {node.name} runs with its previous software and settings, and is {state}"

    # -- data

    def _move_data_aside(self) -> None:
        data = self._node.data
        aside = data.with_name(f"{data.name}.replaced-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
        if not self._options.dry_run:
            # This also disables the service. Otherwise a reboot could start the node in an empty directory.
            self._node.stop()
        if self._node.data_id() is not None and self._announce(f"move {data} to {aside}"):
            data.rename(aside)

    def _create_data(self) -> None:
        node = self._node
        manifest = self._manifest
        if self._announce(f"{_NEW_DATA[manifest.origin]} in {node.data}"):
            create_folder(node.data, 0o700, node.owner())
            if manifest.origin == "restore":
                self._run_on_backup("restore", "--config", str(node.config))
            write_text(node.data_id_file, manifest.data_id)

    def _run_on_backup(self, verb: str, *flags: str) -> None:
        """Run `kv snapshot VERB` on the bundle's backup, as the node's user."""
        node = self._node
        kv = self._options.kv or [str(node.releases.command(self._release))]
        # Not in /tmp, which may be in memory. The name is fixed, so the next run removes what a killed one leaves.
        folder = node.data.with_name(f".{node.name}.restore")
        shutil.rmtree(folder, ignore_errors=True)
        _, group = node.owner()
        create_folder(folder, 0o750, (_SAME_USER, group))
        try:
            backup = self._bundle.archive.extract(BACKUP_FILE, folder)
            os.chown(backup, *node.owner())
            run([*kv, "snapshot", verb, backup, *flags], owner=node.owner())
        finally:
            shutil.rmtree(folder)

    # -- files

    def _announce(self, step: str) -> bool:
        """Print a step. Return True if it should be carried out, False in a dry run."""
        self._report(f"would {step}" if self._options.dry_run else step)
        return not self._options.dry_run

    def _announce_start(self, service: Service) -> None:
        self._announce(f"{'restart' if service.is_running() else 'start'} {service.name}")

    def _create_folder(self, path: Path, mode: int, owner: Owner) -> None:
        if not is_dir(path) and self._announce(f"create {path}"):
            create_folder(path, mode, owner)

    def _write(self, path: Path, content: str) -> None:
        if read_text(path) != content and self._announce(f"write {path}"):
            self._node.write(path, content)

    def _write_certificates(self) -> None:
        for file in _TLS_FILES:
            self._write(self._node.etc / file, self._bundle.text(file))

    def _settings_with_paths(self) -> dict[str, Any]:
        node = self._node
        settings = dict(self._manifest.settings)
        settings.setdefault("backup_dir", DEFAULT_BACKUP_DIR)
        paths = {name: node.root / settings[name].lstrip("/") for name in WRITTEN_PATH_SETTINGS if name in settings}
        paths |= {"data_dir": node.data} | {name: node.etc / file for name, file in SECRET_FILES.items()}
        return settings | {name: str(path) for name, path in paths.items()}

    def _writable_folders(self) -> list[Path]:
        folders = [Path(self._settings["backup_dir"])]
        if audit_log := self._settings.get("audit_log"):
            folders.append(Path(audit_log).parent)
        return folders

    def _render_drop_in(self) -> str:
        command = " ".join(map(_quote_for_unit, self._command))
        # For systemd, "-" marks a folder that may be missing, and an empty value clears that of the main unit.
        writable = " ".join(_quote_for_unit(f"-{folder}") for folder in self._writable_folders())
        lines = ["[Service]", "EnvironmentFile=", "ExecStart=", f"ExecStart={command}", f"ReadWritePaths={writable}"]

        node = self._node
        scripts = [
            [_CHECK_DATA, str(node.data_id_file), str(node.data / "identity.json"), lost_data_message(node.name)]
        ]
        if self._release:
            scripts.append([_CHECK_INTERPRETER, str(node.releases.kv)])
        for script in scripts:
            check = " ".join(map(_quote_for_unit, ["/bin/sh", "-c", *script]))
            lines.append("ExecStartPre=" + check.replace("$", "$$"))  # systemd itself would expand a single $
        return "\n".join(lines) + "\n"


def _render_settings(settings: dict[str, Any]) -> str:
    # For strings, lists of strings and booleans, JSON is also TOML.
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items()]
    return "".join(["# Installed from a bundle. Change it with: kv cluster set\n[serve]\n", *lines])


def setting_text(value: object) -> str:
    """A value of the settings file as `kv cluster set` takes it; None stands for the default."""
    if isinstance(value, list):
        return ",".join(map(str, value))
    if isinstance(value, bool):
        return str(value).lower()
    return "(default)" if value is None else str(value)


def _quote_for_unit(word: str) -> str:
    """Quote one word of a command line for a systemd unit."""
    return json.dumps(word, ensure_ascii=False).replace("%", "%%")
