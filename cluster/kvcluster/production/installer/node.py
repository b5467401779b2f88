"""The files and the service of a node on this host.

/etc/kvstore/NAME/                   settings, certificates, cluster token, history; the node cannot write here
/var/lib/kvstore/NAME/               the data directory
/var/backups/kvstore/                backups, unless `backup_dir` names another place
/etc/systemd/system/kvstore@.service and a drop-in for NAME
"""

import fcntl
import json
import pwd
import re
import shlex
import time
import tomllib
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvcluster import limits
from kvcluster.production.installer.history import History
from kvcluster.production.installer.manifest import (
    CA_FILE,
    CERTIFICATE_FILE,
    HISTORY_FILE,
    KEY_FILE,
    SECRET_FILES,
    TOKEN_FILE,
    UNIT_FILE,
)
from kvcluster.production.installer.probe import Probe
from kvcluster.production.installer.releases import Releases
from kvcluster.production.installer.system import CURRENT_USER, InstallError, Owner, Service, read_text, write_text
from kvstore.util.file_status import exists, is_dir

SERVICE_USER: Final = "kvstore"
DEFAULT_BACKUP_DIR: Final = "/var/backups/kvstore"
NOT_RUNNING: Final = "it is not running"

# Parts of the reasons of `Probe.not_ready`.
_WAITS_FOR_PEERS: Final = ("first election", "no quorum")
_STILL_STARTING: Final = ("Connection refused", "is starting", "catching up", "expired during an outage")


class Receipt(NamedTuple):
    """The manifest fields of the bundle that was installed last. It is kept outside the data directory, so that a lost
    or unmounted disk is not taken for a new host.
    """

    data_id: str = ""
    written_s: float = 0.0


class Inventory(NamedTuple):
    """What a host has of a node. `data_id`: see `Node.data_id`. `wheel_digest` is empty unless the node runs software
    from a bundle. `ca` and `certificate` are PEM. `from_old_installer`: see `Node.is_from_old_installer`.
    """

    settings: dict[str, Any]
    data_id: str | None
    token: str
    ca: str
    certificate: str
    wheel_digest: str
    encoded_history: str = ""
    from_old_installer: bool = False

    @property
    def history(self) -> History:
        """See `Node.history`."""
        return History.decode(self.encoded_history) if self.encoded_history else History()

    def is_member(self, token: str) -> bool:
        """Whether the node is installed, with its data, for the cluster that has this token."""
        return bool(self.settings and self.data_id) and self.token == token


def installed_names(root: Path | None = None) -> list[str]:
    """The nodes that bundles have installed on this host."""
    etc = (root or Path("/")) / "etc/kvstore"
    folders = etc.iterdir() if is_dir(etc) else ()  # `glob` would skip what it cannot read
    return sorted(folder.name for folder in folders if exists(folder / "kvstore.toml"))


class Node:
    """The node `name`, which need not be installed. With `root`, its files are below that folder, and it has neither a
    user nor a service.
    """

    def __init__(self, name: str, root: Path | None = None) -> None:
        self.name = name
        self.on_host = root is None
        self.root = (root or Path("/")).absolute()
        uses_systemd = self.on_host and is_dir("/run/systemd/system")
        self.service = Service(f"kvstore@{name}") if uses_systemd else None
        self.releases = Releases(self.root / "opt/kvstore")

        self.etc = self.root / "etc/kvstore" / name
        self.config = self.etc / "kvstore.toml"
        self.receipt_file = self.etc / "installed.json"
        self.history_file = self.etc / HISTORY_FILE
        self.generation_file = self.etc / "generation"
        self.started_file = self.etc / "started-with"  # a digest of the software and settings of the last start
        self.rollback_file = self.etc / "rollback.json"  # what to go back to, until a restarted node is back

        self.data = self.root / "var/lib/kvstore" / name
        self.data_id_file = self.data / "bundle-data-id"
        self.unit = self.root / "etc/systemd/system" / UNIT_FILE
        self.drop_in = self.unit.parent / f"kvstore@{name}.service.d/bundle.conf"

    def owner(self) -> Owner:
        """The user that runs the node; the current one if there is no such user."""
        try:
            user = pwd.getpwnam(SERVICE_USER)
        except KeyError:
            return CURRENT_USER
        return (user.pw_uid, user.pw_gid) if self.on_host else CURRENT_USER

    def write(self, path: Path, content: str) -> None:
        """Replace one of the node's files. Only root and the node can read those in its folder of settings."""
        if path.parent == self.etc:
            _, group = self.owner()
            write_text(path, content, 0o640, group)
        else:
            write_text(path, content)

    def settings(self) -> dict[str, Any]:
        """The installed settings; empty if their file is missing or damaged."""
        try:
            settings = dict(tomllib.loads(read_text(self.config)).get("serve", {}))
        except tomllib.TOMLDecodeError:
            return {}
        return settings if {"name", "listen", "peers"} <= settings.keys() else {}

    def data_id(self) -> str | None:
        """The id of its data: None without data, and empty for data that no bundle has created."""
        if data_id := read_text(self.data_id_file):
            return data_id
        return "" if exists(self.data / "identity.json") else None

    def receipt(self) -> Receipt:
        """What was installed last."""
        text = read_text(self.receipt_file)
        return Receipt(*json.loads(text)) if text else Receipt()

    def history(self) -> History:
        """The plan's history, as far as this host knows it; empty if it has none. Raises InstallError."""
        try:
            return History.decode(self.history_file.read_text())
        except FileNotFoundError:
            return History()
        except ValueError as error:
            raise InstallError(
                f"{self.history_file} cannot be read: {error}. If it is damaged, delete it", exit_code=7
            ) from None

    def record(self, history: History) -> None:
        """Add `history` to the stored one, or replace that of another cluster."""
        stored = self.history()
        if history.is_related(stored):
            history |= stored
        write_text(self.history_file, history.encode(), 0o600)
        # The node publishes this as a metric, so that `kv doctor` recognizes an outdated directory without ssh.
        self.write(self.generation_file, f"{len(history)} {history.generations[-1].id}\n")

    def previous_software_file(self, digest: str) -> Path:
        """Holds the software from before the last upgrade, so that every copy of the directory can roll back."""
        return self.releases.path / "previous" / self.name / f"{digest}.json"

    def external_kv(self) -> list[str]:
        """The `kv` command of a node that `kv cluster install` has installed; empty if it runs a bundle's software."""
        exec_start = re.search(r'^ExecStart=(.+) "serve" ', read_text(self.drop_in), re.MULTILINE)
        if exec_start is None:
            return []
        command = shlex.split(exec_start[1].replace("%%", "%"))  # a unit file doubles each %
        return [] if command == [str(self.releases.kv)] else command

    def is_from_old_installer(self) -> bool:
        """Whether it was last installed by a version before 0.13, which records no generation.

        Every installer rewrites the drop-in, and only the later ones add a check of the interpreter to it.
        """
        drop_in = read_text(self.drop_in)
        has_old_drop_in = bool(drop_in) and not self.external_kv() and "ExecStartPre=" not in drop_in
        return has_old_drop_in and not exists(self.history_file)

    def inventory(self) -> Inventory:
        """Read what is installed."""
        token, ca, certificate = (read_text(self.etc / file) for file in (TOKEN_FILE, CA_FILE, CERTIFICATE_FILE))
        stamp = "" if self.external_kv() else self.releases.current()
        wheel_digest, _, _ = stamp.partition("[")  # see `stamp_of`
        return Inventory(
            settings=self.settings(),
            data_id=self.data_id(),
            token=token.strip(),
            ca=ca,
            certificate=certificate,
            wheel_digest=wheel_digest,
            encoded_history=self.history().encode(),
            from_old_installer=self.is_from_old_installer(),
        )

    def probe(self, settings: dict[str, Any]) -> Probe:
        """A probe for the members in `settings`, with the installed certificates."""
        # A client certificate is sent only if required, because a node refuses an expired one even if it needs none.
        files = (CERTIFICATE_FILE, KEY_FILE) if self.settings().get("tls_client_auth") == "required" else ()
        return Probe(settings, read_text(self.etc / CA_FILE), *(self.etc / file for file in files))

    def is_running(self) -> bool:
        """Whether the node has a process."""
        if self.service is not None:
            return self.service.is_running()

        # Without systemd: a running node holds the lock in its data directory.
        try:
            with (self.data / "lock").open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # on NFS, an exclusive lock needs write access
        except FileNotFoundError:
            return False
        except BlockingIOError:
            return True
        return False

    def not_ready(self) -> str | None:
        """Why the node cannot serve; None if it can."""
        if not self.is_running():
            return NOT_RUNNING
        settings = self.settings()
        return self.probe(settings).not_ready(self.name) if settings else f"{self.config} is missing or damaged"

    def wait_until_ready(self, *, peers_may_be_down: bool) -> str | None:
        """Wait for the started service, and return None once it is ready. If it lacks only its peers and that is
        expected, return the reason instead. Raises InstallError.
        """
        assert self.service is not None
        began_s = time.monotonic()
        progress_s = began_s  # when the node was last seen starting or catching up
        while (reason := self.not_ready()) is not None:
            now_s = time.monotonic()
            if reason == NOT_RUNNING:
                raise InstallError(f"{self.service.name} has exited. {self.service.log_tail()}")
            if any(part in reason for part in _STILL_STARTING):
                progress_s = now_s

            lacks_peers = any(part in reason for part in _WAITS_FOR_PEERS)
            if peers_may_be_down and lacks_peers and now_s - progress_s >= limits.PEERS_WAIT_S:
                break
            is_stuck = now_s - progress_s >= limits.NODE_UNREADY_S_MAX
            if is_stuck or now_s - began_s >= limits.NODE_START_S_MAX:
                raise InstallError(f"{self.name} is running, but not ready after {now_s - began_s:.0f} s: {reason}")
            time.sleep(limits.POLL_S)
        return reason

    def stop(self) -> None:
        """Stop the service, also for later boots."""
        if self.service is not None and exists(self.unit):
            self.service.disable()

    def uninstall(self, *, keep_software: bool = False) -> None:
        """Remove the service, the settings and the keys, and the software unless another service uses it. Data, backups
        and logs stay. So does the history, without which an outdated directory would install the node again.
        """
        self.stop()
        units = self.unit.parent
        self.drop_in.unlink(missing_ok=True)
        if is_dir(self.drop_in.parent) and not any(self.drop_in.parent.iterdir()):
            self.drop_in.parent.rmdir()

        other_services = [
            *units.glob("kv-agent.service"),
            *units.glob("*/bundle.conf"),
            *units.glob("*.wants/kvstore@*"),
        ]
        if not (keep_software or other_services):
            self.unit.unlink(missing_ok=True)
            self.releases.remove()

        # Only the installer's files: the operator may keep the key of the data here. The settings go last, because
        # they mark the node as installed.
        secrets = [self.etc / file for file in SECRET_FILES.values()]
        for path in (
            *secrets,
            self.receipt_file,
            self.started_file,
            self.rollback_file,
            self.generation_file,
            self.config,
        ):
            path.unlink(missing_ok=True)
        if is_dir(self.etc) and not any(self.etc.iterdir()):
            self.etc.rmdir()
