"""The versions of kvstore on a host. Each has its own virtual environment, so installing one does not disturb the
running node, and a rollback needs no package index.

    /opt/kvstore/releases/ID/     a release; complete once it has the file `bundle-wheel`
    /opt/kvstore/bin/kv           a link into the current release

Installers of 0.11 made /opt/kvstore itself the environment. It becomes a release at the first upgrade.
"""

import hashlib
import json
import os
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvcluster.production.installer.manifest import Bundle
from kvcluster.production.installer.system import create_folder, read_text, run, write_text

_STAMP_FILE: Final = "bundle-wheel"
# Runs in every version since 0.11. Its output is a `wheel.Software`.
_EXPORT_SCRIPT: Final = """\
import base64, json
from kvcluster.production.wheel import pack
from kvstore.config import SETTINGS
from kvstore.model.features import LEVEL
name, content = pack()
wheel = [name, base64.b64encode(content).decode()]
print(json.dumps({"wheel": wheel, "feature_level": LEVEL, "settings": [each.name for each in SETTINGS]}))
"""


def stamp_of(bundle: Bundle) -> str:
    """Identifies the release that `bundle` needs: its wheel, its extras, and the version of Python."""
    extras = ",".join(bundle.manifest.extras)
    return f"{bundle.wheel_digest}[{extras}] {sys.version_info.major}.{sys.version_info.minor}"


class Releases:
    """The releases below `path`, each identified by its stamp."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.kv = path / "bin/kv"

    def current(self) -> str:
        """The stamp of the current release; empty without one."""
        return read_text(self.kv.resolve().parents[1] / _STAMP_FILE)

    def has(self, stamp: str) -> bool:
        """Whether this release is installed."""
        return stamp == self.current() or (self._folder(stamp) / _STAMP_FILE).exists()

    def command(self, stamp: str) -> Path:
        """The `kv` of an installed release."""
        return self.kv if stamp == self.current() else self._folder(stamp) / "bin/kv"

    def install(self, bundle: Bundle) -> None:
        """Install the release of `bundle`, without making it current. Raises InstallError."""
        folder = self._folder(stamp_of(bundle))
        run([sys.executable, "-m", "venv", "--clear", str(folder)], "On Debian and Ubuntu: apt install python3-venv")
        with tempfile.TemporaryDirectory() as directory:
            wheel = bundle.archive.extract(bundle.manifest.wheel, directory)
            pip = [str(folder / "bin/python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            advice = "The dependencies come from the package index that pip is configured to use (/etc/pip.conf)"
            run([*pip, f"{wheel}[{','.join(bundle.manifest.extras)}]"], advice)
        run(["sync", "--file-system", str(folder)])
        write_text(folder / _STAMP_FILE, stamp_of(bundle))

    def activate(self, stamp: str) -> None:
        """Make an installed release the current one."""
        current = self.current()
        if current == stamp:
            return
        if current and not self.kv.is_symlink():  # the environment of 0.11; its script works from any folder
            create_folder(self._folder(current) / "bin")
            shutil.copy(self.kv, self._folder(current) / "bin/kv")
            write_text(self._folder(current) / _STAMP_FILE, current)
        create_folder(self.kv.parent)
        link = self.kv.with_name(".kv.new")
        link.unlink(missing_ok=True)
        link.symlink_to(self._folder(stamp) / "bin/kv")
        link.replace(self.kv)
        # Otherwise a bundle of 0.11 would take its software for the current one.
        (self.path / _STAMP_FILE).unlink(missing_ok=True)

    def prune(self, *keep: str) -> None:
        """Delete all releases except these, and except those from which a process runs."""
        for folder in set(self.path.glob("releases/*")) - set(map(self._folder, keep)):
            if not _is_in_use(folder):
                (folder / _STAMP_FILE).unlink(missing_ok=True)
                shutil.rmtree(folder)

    def remove(self) -> None:
        """Delete all software that bundles have installed, unless a process runs from it."""
        if self.current() and not _is_in_use(self.path):
            shutil.rmtree(self.path, ignore_errors=True)  # a mount point stays

    def export(self) -> dict[str, Any]:
        """The current release as a wheel, with the feature level and the settings that it knows."""
        python = self.kv.resolve().with_name("python")
        if not python.exists():  # the environment of 0.11
            python = self.kv.with_name("python")
        return dict(json.loads(run([str(python), "-I", "-c", _EXPORT_SCRIPT])))

    def _folder(self, stamp: str) -> Path:
        return self.path / "releases" / hashlib.sha256(stamp.encode()).hexdigest()[:12]


def _is_in_use(folder: Path) -> bool:
    for process in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended
            if read_text(Path("/proc", process, "cmdline")).startswith(f"{folder}/"):
                return True
    return False
