"""The inputs of an installation: a bundle (`kvcluster.production.bundle` writes it), and the options."""

import hashlib
import json
import math
import shlex
import time
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from kvcluster import limits
from kvcluster.production.installer.history import History
from kvcluster.production.installer.system import InstallError

FORMAT: Final = 3
"""Format 1 lacks the manifest's `written_s` and `restore`. Format 2 lacks its `expires_s`, and the history."""
MANIFEST_FILE: Final = "manifest.json"
HISTORY_FILE: Final = "history.json"
UNIT_FILE: Final = "kvstore@.service"
BACKUP_FILE: Final = "backup.kvsnap"
METRICS_CLIENT_FILE: Final = "metrics-client.pem"
CA_FILE: Final = "ca.pem"
KEY_FILE: Final = "node-key.pem"
CERTIFICATE_FILE: Final = "node.pem"
TOKEN_FILE: Final = "cluster-token"
SECRET_FILES: Final = {
    "tls_ca": CA_FILE,
    "tls_key": KEY_FILE,
    "tls_cert": CERTIFICATE_FILE,
    "cluster_token_file": TOKEN_FILE,
}
"""The name of the bundle's file for each of these node settings."""


class Restore(NamedTuple):
    """Describes the backup in a bundle.

    `prepared_s`: when `kv cluster restore` ran. `last_index`: of the backup. `token_digest`: how members of
    the restored cluster show its token in their metrics.
    """

    prepared_s: float
    last_index: int
    token_digest: str

    def has_expired(self) -> bool:
        """Whether it is too old to install. Otherwise any later change could carry out a forgotten restore."""
        return time.time() - self.prepared_s > limits.RESTORE_AGE_S_MAX


class Manifest(NamedTuple):
    """Describes the node that a bundle installs. `origin` and `data_id`: see `plan.Member`. `wheel` is the name of the
    wheel file in the bundle. `written_s` is when the bundle was written, and `expires_s` when its certificate expires.
    """

    name: str
    origin: str
    data_id: str
    wheel: str
    extras: list[str]
    settings: dict[str, Any]
    format: int = FORMAT
    written_s: float = 0.0
    restore: Restore | None = None
    expires_s: float = math.inf


class Options(NamedTuple):
    """The installer's options. If `kv` is set, it is the command that runs an existing installation of kvstore, and the
    bundle's wheel is not installed. `uninstall` names a node to remove instead; "" stands for the bundle's.
    """

    dry_run: bool = False
    replace_data: bool = False
    root: Path | None = None
    kv: Sequence[str] = ()
    force: bool = False
    uninstall: str | None = None


class Bundle:
    """A bundle whose checksums are correct. `file` must stay open."""

    def __init__(self, file: IO[bytes]) -> None:
        """Raises InstallError."""
        try:
            self.archive = zipfile.ZipFile(file)
            if (damaged := self.archive.testzip()) is not None:
                raise ValueError(f"{damaged} is damaged")

            document = json.loads(self.text(MANIFEST_FILE))
            if document["format"] > FORMAT:
                raise InstallError(
                    f"this bundle is from a newer version of kvstore; run it: {shlex.join(['python3.14', file.name])}",
                    exit_code=7,
                )
            restore = document.pop("restore", None)
            self.manifest = Manifest(**document, restore=restore and Restore(*restore))
            if any(name != Path(name).name or name.startswith(".") for name in (document["name"], document["wheel"])):
                raise ValueError("a name is a path")

            self.wheel_digest = hashlib.sha256(self.archive.read(self.manifest.wheel)).hexdigest()
            self.history = History.decode(self.text(HISTORY_FILE)) if self.manifest.format >= 3 else History()
        except (zipfile.BadZipFile, KeyError, TypeError, ValueError) as error:
            raise InstallError(f"{file.name} is not a complete bundle ({error}); copy it again", exit_code=7) from None
        self.has_backup = BACKUP_FILE in self.archive.namelist()

    def text(self, name: str) -> str:
        """The content of one of its files."""
        return self.archive.read(name).decode(errors="replace")


def version_of(wheel: str) -> str:
    """The version in the file name of a wheel."""
    return wheel.split("-")[1]


def format_time(seconds: float) -> str:
    """A time of a manifest, for messages."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds)) if seconds else "an unknown date"
