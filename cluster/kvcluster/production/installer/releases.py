"""The versions of kvstore on a host. Each has its own virtual environment, so installing one does not disturb the
running node, and a rollback needs no package index.

    /opt/kvstore/releases/ID/     a release; complete once it has the file `bundle-wheel`
    /opt/kvstore/bin/kv           a link into the current release
    /opt/kvstore/previous/        see `Node.previous_software_file`
"""

import base64
import hashlib
import importlib.metadata
import os
import re
import shutil
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvcluster.production.installer.manifest import Bundle
from kvcluster.production.installer.system import (
    InstallError,
    Report,
    create_folder,
    read_text,
    run,
    sync_folder,
    write_text,
)
from kvstore.util.file_status import exists

_STAMP_FILE: Final = "bundle-wheel"
_PIN: Final = r"[\w.-]+==\S+"
_CONSTRAINTS_FILE: Final = "kvcluster/deploy/constraints.txt"
_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


def stamp_of(bundle: Bundle) -> str:
    """Identifies a release of `bundle`: its wheel, its extras, and the version of Python."""
    extras = ",".join(bundle.manifest.extras)
    return f"{bundle.wheel_digest}[{extras}] {_PYTHON}"


def describe_stamp(stamp: str) -> str:
    """A stamp, for messages."""
    return f"build {stamp[:8]} for Python {stamp.rpartition(' ')[2]}" if stamp else "none"


class Releases:
    """The releases below `path`, each identified by its stamp."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.kv = path / "bin/kv"

    def current(self) -> str:
        """The stamp of the current release; empty without one."""
        return read_text(self.kv.resolve().parents[1] / _STAMP_FILE)

    def has(self, stamp: str) -> bool:
        """Whether this release is installed, and its interpreter still exists."""
        folder = self._folder(stamp)
        return exists(folder / _STAMP_FILE) and exists(folder / "bin/python")

    def command(self, stamp: str) -> Path:
        """The `kv` of an installed release."""
        return self._folder(stamp) / "bin/kv"

    def install(self, bundle: Bundle, report: Report) -> None:
        """Install the release of `bundle`, without making it current. Raises InstallError."""
        folder = self._folder(stamp_of(bundle))
        # The environment links to this path. An upgrade of the system points `python3` at another version.
        python = os.path.realpath(sys.executable)
        run([python, "-m", "venv", "--clear", str(folder)], f"On Debian and Ubuntu: apt install python{_PYTHON}-venv")
        with tempfile.TemporaryDirectory() as directory:
            wheel = bundle.archive.extract(bundle.manifest.wheel, directory)
            _install_wheel(folder, Path(wheel), bundle.manifest.extras, report)
        run(["sync", "--file-system", str(folder)])
        write_text(folder / _STAMP_FILE, stamp_of(bundle))

    def activate(self, stamp: str) -> None:
        """Make an installed release the current one."""
        if self.current() == stamp:
            return

        create_folder(self.kv.parent)
        link = self.kv.with_name(".kv.new")
        link.unlink(missing_ok=True)
        link.symlink_to(self._folder(stamp) / "bin/kv")
        link.replace(self.kv)
        sync_folder(self.kv.parent)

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

    def export(self) -> dict[str, str]:
        """The installed files of the current release, in base64 by name. It is not run: its interpreter may be gone."""
        folders = [str(folder) for folder in self._folder(self.current()).glob("lib/python*/site-packages")]
        return {
            str(file): base64.b64encode(file.read_binary()).decode()
            for distribution in importlib.metadata.distributions(name="kvstore", path=folders)
            for file in distribution.files or ()
            # Paths that begin with ".." are outside site-packages, such as the script bin/kv.
            if file.parts[0] != ".." and "__pycache__" not in file.parts
        }

    def _folder(self, stamp: str) -> Path:
        return self.path / "releases" / hashlib.sha256(stamp.encode()).hexdigest()[:12]


def _install_wheel(environment: Path, wheel: Path, extras: list[str], report: Report) -> None:
    """Install `wheel` with the tested versions of its dependencies, except those that the host cannot get."""
    with zipfile.ZipFile(wheel) as archive:
        tested = archive.read(_CONSTRAINTS_FILE).decode() if _CONSTRAINTS_FILE in archive.namelist() else ""
    all_pins = set(re.findall(_PIN, tested))
    pins = all_pins
    constraints = wheel.with_name("constraints.txt")
    # Not --quiet, with which pip does not name the constraint that it cannot meet.
    pip = [str(environment / "bin/python"), "-m", "pip", "install", "--disable-pip-version-check"]
    advice = "The dependencies come from the package index that pip is configured to use (/etc/pip.conf)"

    while True:
        constraints.write_text("\n".join(sorted(pins)))
        try:
            run([*pip, "--constraint", str(constraints), f"{wheel}[{','.join(extras)}]"], advice)
            break
        except InstallError as error:
            if not pins:
                raise
            unavailable = pins & set(re.findall(rf"\(constraint\) ({_PIN})", str(error)))
            # pip names none if, for example, a tested version does not build for this Python. Then all are dropped.
            pins = (pins - unavailable) if unavailable else set()

    if pins != all_pins:
        missing = ", ".join(sorted(all_pins - pins)) if pins else "the tested versions of the dependencies"
        report(f"warning: pip could not install {missing}, and has chosen other versions")


def _is_in_use(folder: Path) -> bool:
    for process in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended
            if read_text(Path("/proc", process, "cmdline")).startswith(f"{folder}/"):
                return True
    return False
