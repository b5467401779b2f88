"""Locks a release's packages to exact versions and hashes, and installs the locked packages in a virtual environment on
each host.

Both steps use `uv` if it is installed, and otherwise pip. These tools read their own configuration to find the package
indexes.
"""

import asyncio
import hashlib
import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from kvcluster import processes
from kvfleet import limits
from kvfleet.build import installers, markers
from kvfleet.build.installers import PYTHON, CannotInstall, without_credentials
from kvfleet.process.program import User
from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists, is_dir, is_file

__all__ = ["BUNDLE_URL_PREFIX", "PYTHON", "CannotInstall", "Environment", "Environments", "lock", "resolve"]

BUNDLE_URL_PREFIX: Final = "bundle:"
"""A placeholder in requirement lines. Each host replaces it with the URL of its copy of the bundle's wheels."""

# Makes uv search all indexes, as pip does. By default it takes a package only from the first one that has its name.
_SEARCH_ALL_INDEXES_FLAG: Final = "--index-strategy=unsafe-best-match"
_CACHE_DIR_PREFIX: Final = "cache-"
_PYTHON_DOWNLOADS_DIR_PREFIX: Final = "python-"
_UNSYNCED_FILE: Final = "unsynced"
"""Exists while the download caches may have unsynced files. It holds the id of the boot that wrote them."""


async def lock(package: str, user: User | None = None, python: str = PYTHON) -> str:
    """Resolve `package` to exact versions with hashes, as requirements for pip. Resolving may run code of packages, so
    it runs as `user`. Raises CannotInstall.
    """
    may_hide_installer_options = package.strip().startswith("-") or len(package.splitlines()) != 1
    if may_hide_installer_options:
        raise CannotInstall(f"{package!r} is not a package")
    if "git+" in package:
        raise CannotInstall("a git URL has no hash that hosts could verify: deploy it with 'kv deploy --from URL'")
    if without_credentials(package) != package:
        raise CannotInstall("the URL of the package has credentials, which every reader of the store would see")
    return await resolve([package], python, user)


async def resolve(lines: Sequence[str], python: str, user: User | None = None, directory: Path | None = None) -> str:
    """Like `lock`, for the lines of a requirements file. Relative paths start from `directory`."""
    text = "".join(f"{line}\n" for line in lines)
    if uv := installers.uv():
        command = [uv, "pip", "compile", "-", "--generate-hashes", "--no-header", "--no-annotate", "--quiet"]
        command += ["--no-emit-index-url", "--python-version", python]
        if sys.platform != "linux":
            command += ["--python-platform", "linux"]
        has_extra_index = "PIP_EXTRA_INDEX_URL" in os.environ or any(
            line.startswith("--extra-index-url") for line in lines
        )
        if has_extra_index and "UV_INDEX_STRATEGY" not in os.environ:
            command.append(_SEARCH_ALL_INDEXES_FLAG)
        return await installers.run(command, directory, stdin=text, user=user)

    if (interpreter := installers.python_interpreters().get(python)) is None:
        raise CannotInstall(f"packages for Python {python} cannot be resolved here: install it, or uv")
    options = ["--dry-run", "--ignore-installed", "--quiet", "--report", "-", "-r", "/dev/stdin"]
    report = await installers.run([*installers.pip(interpreter), "install", *options], directory, stdin=text, user=user)
    return "".join(f"{_locked_requirement(item)}\n" for item in json.loads(report or "{}").get("install", ()))


def _locked_requirement(item: Mapping[str, Any]) -> str:
    """The requirement line, with version and hash, for a package in pip's installation report."""
    name = item["metadata"]["name"]
    download = item["download_info"]
    digest = download.get("archive_info", {}).get("hashes", {}).get("sha256")
    if digest is None and (path := _local_file(download["url"])) is not None:  # pip reports none for a folder of wheels
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
    if digest is None:
        origin = without_credentials(download["url"])
        raise CannotInstall(f"{name} comes from {origin}, which has no hash; build a wheel of it")

    requirement = f"{name} @ {download['url']}" if item["is_direct"] else f"{name}=={item['metadata']['version']}"
    return f"{requirement} --hash=sha256:{digest}"


def _local_file(url: str) -> Path | None:
    """The local file that a URL names; None for a directory or a remote URL."""
    parts = urlsplit(url)
    path = Path(unquote(parts.path))
    return path if parts.scheme == "file" and is_file(path) else None


class Environment(NamedTuple):
    """The identity of a virtual environment: its locked packages, its owner (None: the agent), and its Python
    version.
    """

    requirements: str
    user: User | None
    python: str = PYTHON


class Environments:
    """Creates and deletes the virtual environments of one host, which are all kept in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.absolute()
        self._lock = asyncio.Lock()

    def path(self, environment: Environment) -> Path:
        """The directory of an environment, which may not exist yet."""
        requirements, user, python = environment
        uid = None if user is None else user.uid
        # `python` has no patch level, because a patch release of the system's Python must not stop running instances.
        identity = f"{python}\n{uid}\n{requirements}"
        return self._directory / hashlib.sha256(identity.encode()).hexdigest()[:16]

    def is_complete(self, environment: Environment) -> bool:
        """Whether `make` has finished building the environment."""
        return markers.is_complete(self.path(environment))

    async def make(
        self, environment: Environment, wheels: Path | None = None, indexes: Mapping[str, str] | None = None
    ) -> Path:
        """Build the virtual environment unless it is already complete, and return its `bin` directory. An incomplete
        environment is rebuilt. `wheels` is the folder with the bundle's wheels. `indexes` has the environment variables
        that configure package indexes for pip or uv. Raises CannotInstall.
        """
        async with self._lock:  # one at a time: concurrent builds would compete for disk and network
            venv = self.path(environment)
            if markers.is_complete(venv):
                os.utime(venv / markers.READY_FILE)  # `prune` keeps those that were used last
                return venv / "bin"

            self._directory.mkdir(parents=True, exist_ok=True)
            if self._caches_may_be_damaged() or self._free_bytes() < limits.FLEET_DISK_FREE_BYTES_MIN:
                for cache in self._directory.glob(f"{_CACHE_DIR_PREFIX}*"):
                    await asyncio.to_thread(shutil.rmtree, cache, ignore_errors=True)
            if (free := self._free_bytes()) < limits.FLEET_DISK_FREE_BYTES_MIN:
                raise CannotInstall(f"not enough disk space: {free >> 20} MiB are free at {self._directory}")
            await asyncio.to_thread(shutil.rmtree, venv, ignore_errors=True)

            await asyncio.to_thread(write_atomically, self._directory / _UNSYNCED_FILE, processes.boot_id())
            try:
                await self._install(venv, environment, wheels, indexes or {})
            except BaseException:
                await asyncio.to_thread(shutil.rmtree, venv, ignore_errors=True)
                raise

            await markers.mark_complete(venv)
            (self._directory / _UNSYNCED_FILE).unlink()
            return venv / "bin"

    def _caches_may_be_damaged(self) -> bool:
        """Whether the host went down before the caches were synced. uv would install their empty files unchecked."""
        unsynced = self._directory / _UNSYNCED_FILE
        return exists(unsynced) and unsynced.read_text() != processes.boot_id()

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._directory).free

    async def _install(
        self, venv: Path, environment: Environment, wheels: Path | None, indexes: Mapping[str, str]
    ) -> None:
        """Create the environment and install its packages, as the service's user: root must not run a
        package's code.
        """
        requirements, user, _ = environment
        uid = os.geteuid() if user is None else user.uid
        cache = self._make_owned_dir(venv.with_name(f"{_CACHE_DIR_PREFIX}{uid}"), user)
        env = {"HOME": str(cache), "UV_CACHE_DIR": str(cache), "PIP_CACHE_DIR": str(cache)}
        self._make_owned_dir(venv, user)
        await self._create_venv(venv, environment, env)
        if not requirements.strip():
            return

        if wheels is not None:
            requirements = requirements.replace(f" @ {BUNDLE_URL_PREFIX}", f" @ {wheels.as_uri()}/")
        python = str(venv / "bin" / "python")
        options = ["--require-hashes", "--no-deps", "--no-compile", "--quiet", "-r", "/dev/stdin"]
        if uv := installers.uv():
            # Searching all indexes is safe here, because the hashes are checked.
            command = [uv, "pip", "install", "--python", python, _SEARCH_ALL_INDEXES_FLAG, *options]
        else:
            command = [*installers.pip(python), "install", "--no-input", *options]
        await installers.run(command, "/", stdin=requirements, user=user, env=env | dict(indexes))

    async def _create_venv(self, venv: Path, environment: Environment, env: dict[str, str]) -> None:
        """Create an empty virtual environment. If it needs another Python version than the agent's, and uv is
        installed, uv finds or downloads that version.
        """
        _, user, python = environment
        installed = installers.python_interpreters()
        uv = installers.uv()
        if python != PYTHON and uv:
            uid = os.geteuid() if user is None else user.uid
            downloads = venv.with_name(f"{_PYTHON_DOWNLOADS_DIR_PREFIX}{uid}")
            env = {"UV_PYTHON_INSTALL_DIR": str(self._make_owned_dir(downloads, user))} | env
            command = [uv, "venv", "--quiet", "--no-project", "--allow-existing", "--python", python, str(venv)]
        else:
            command = [installed.get(python, f"python{python}"), "-I", "-m", "venv", "--without-pip", str(venv)]

        try:
            await installers.run(command, "/", user=user, env=env)
        except (CannotInstall, FileNotFoundError) as error:
            if python == PYTHON:
                raise
            others = ", ".join(version for version in installed if version != python)
            raise CannotInstall(f"Python {python} is not available, only {others}: {error}") from None

    @staticmethod
    def _make_owned_dir(directory: Path, user: User | None) -> Path:
        directory.mkdir(exist_ok=True)
        if user is not None:
            os.chown(directory, user.uid, user.gid)
        return directory

    async def prune(self, used: Sequence[Path]) -> None:
        """Remove incomplete environments and unused ones, but keep the newest few unused ones. `used`: the `bin`
        directories of the environments in use.
        """
        async with self._lock:
            await asyncio.to_thread(self._prune, used)

    def _prune(self, used: Sequence[Path]) -> None:
        ready_files = list(self._directory.glob(f"*/{markers.READY_FILE}"))
        ready_files.sort(key=lambda path: path.lstat().st_mtime, reverse=True)
        unused = [path.parent for path in ready_files if path.parent / "bin" not in used]

        venvs = {
            path
            for path in self._directory.iterdir()
            if is_dir(path) and not path.name.startswith((_CACHE_DIR_PREFIX, _PYTHON_DOWNLOADS_DIR_PREFIX))
        }
        incomplete = venvs - {path.parent for path in ready_files}
        for venv in (*unused[limits.FLEET_ENVIRONMENTS_KEPT :], *incomplete):
            markers.remove_directory(venv)
