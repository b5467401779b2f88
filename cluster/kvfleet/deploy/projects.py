"""The code of a release from a folder, a git URL or a wheel, built where `kv deploy` runs.

Its bundle has the project's files, and a wheel of each package that hosts cannot get from an index: the project itself,
if it has a build system, and dependencies from git or from other folders. All other packages are locked by hash.
"""

import hashlib
import os
import re
import shutil
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

from kvfleet.build import installers, lock_files
from kvfleet.build.bundles import FILES, WHEELS, Bundle, pack
from kvfleet.build.environments import BUNDLED, resolve
from kvfleet.build.installers import PYTHON, CannotInstall, without_credentials
from kvfleet.deploy.releases import package_name

# Never shipped: secrets, and what belongs to one machine. Without git, also what it would usually ignore.
_PRIVATE: Final = (".env", ".env.*", ".envrc", ".git", ".venv", "__pycache__")
_GENERATED: Final = ("node_modules", "*.egg-info", ".*_cache", ".tox", ".hg", "*.sqlite3")
_UNINDEXED: Final = re.compile(
    r"(?:(?:-e|--editable)[ =]*)?(?:[\w.-]+ ?(?P<named>\[[^\]]*\])? ?@ ?)?"
    r"(?P<origin>git\+[^\s;]+|file:[^\s;]+|[./][^;\[]*?|[\w-][\w./-]*\.whl)(?P<extras>\[[^\]]*\])?"
    r"(?: ?; ?(?P<marker>.*?))?(?: --hash.*)?"
)


class Code(NamedTuple):
    """What a release runs: locked packages for a Python version, and perhaps a bundle with its `archive`, which is
    empty if the store has it already. `lock_file`: the one that the versions come from, "" for none.
    """

    requirements: str = ""
    python: str = ""
    bundle: Bundle | None = None
    archive: bytes = b""
    lock_file: str = ""


def is_source(text: str) -> bool:
    """Whether `build` is for this argument of `kv deploy`, and not a package index."""
    return "git+" in text or text.startswith((".", "/")) or (text.endswith(".whl") and "://" not in text)


def name_of(source: str) -> str:
    """The name of a service that is called like its repository, folder or wheel."""
    if "git+" in source:
        return package_name(_Repository.of(source).url.rstrip("/").rpartition("/")[2].removesuffix(".git"))
    path = Path(source).resolve()
    return package_name(path.name.partition("-")[0] if path.suffix == ".whl" else path.name)


async def build(source: str, python: str = "") -> Code:
    """`python`: the version; without it the project's `.python-version`, or this one. Raises CannotInstall, OSError."""
    with TemporaryDirectory(prefix="kv-deploy-") as temporary:
        wheels = _Wheels(Path(temporary).resolve())
        if "git+" in source:
            return await _of_folder(await _Repository.of(source).clone(wheels.scratch), name_of(source), python, wheels)
        path = Path(source).resolve()
        if path.is_dir():
            return await _of_folder(path, name_of(source), python, wheels)
        if path.suffix != ".whl" or not path.is_file():
            raise CannotInstall(f"{without_credentials(source)!r} is no folder, wheel or git URL (git+https://...)")
        python = python or PYTHON
        requirements = wheels.bundled(await resolve([await wheels.add(str(path), path.parent)], python))
        archive, label = pack(wheels.files()), "==".join([name_of(source), *path.name.split("-")[1:2]])
        return Code(requirements, python, Bundle.of(archive, label), archive)


async def _of_folder(folder: Path, name: str, python: str, wheels: "_Wheels") -> Code:
    files = {f"{FILES}/{each}": folder / each for each in await _file_names(folder)}  # before a build adds any
    if not files:
        raise CannotInstall(f"{folder} has no files, or git ignores all of them")
    revision, python = await _revision(folder), python or _python_version(folder)
    origin, lines, locked = await lock_files.read(folder)
    project = lock_files.toml(folder / "pyproject.toml") if (folder / "pyproject.toml").is_file() else {}
    if _is_package(folder, project):
        lines = [*lines, "."]
    elif not origin:
        lines = [*project.get("project", {}).get("dependencies", ())]
    lines = [*dict.fromkeys([await wheels.add(line, folder, locked=locked) for line in lines])]
    if locked:  # options such as --index-url are left out: they may have credentials
        requirements = "".join(f"{line}\n" for line in lines if not line.startswith("-"))
    else:
        requirements = await resolve(lines, python) if lines else ""
    requirements = wheels.bundled(requirements)
    archive = pack(files | wheels.files())
    label = f"{name}@{revision or hashlib.sha256(archive).hexdigest()[:7]}"
    return Code(requirements, python, Bundle.of(archive, label), archive, origin)


def _is_package(folder: Path, project: dict[str, dict[str, dict[str, object]]]) -> bool:
    tools = project.get("tool", {})
    if tools.get("uv", {}).get("package") is False or tools.get("poetry", {}).get("package-mode") is False:
        return False
    return "build-system" in project or (folder / "setup.py").is_file()


def _python_version(folder: Path) -> str:
    with suppress(FileNotFoundError):
        if version := re.search(r"(?m)^[\w@-]*?(3\.\d+)", (folder / ".python-version").read_text(errors="replace")):
            return version[1]
    return PYTHON


async def _git(folder: Path, *arguments: str) -> str:
    try:
        return await installers.run(["git", *arguments], folder)
    except FileNotFoundError:
        raise CannotInstall("git is not installed") from None


async def _revision(folder: Path) -> str:
    """The commit, marked if files differ from it; "" outside a repository."""
    try:
        commit = (await _git(folder, "rev-parse", "--short", "HEAD")).strip()
        return commit + ("+dirty" if await _git(folder, "status", "--porcelain", ".") else "")
    except CannotInstall:
        return ""


async def _file_names(folder: Path) -> list[str]:
    """The files of a project: in a repository those that git does not ignore."""
    try:
        listed = await _git(folder, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    except CannotInstall:
        if (folder / ".git").exists():  # what git ignores may be secret
            raise
        return _walk(folder)
    names = []
    for name in filter(None, listed.split("\0")):
        path = folder / name
        if any(fnmatch(part, each) for part in Path(name).parts for each in _PRIVATE):
            continue
        if path.is_symlink() and not path.resolve().is_relative_to(folder):
            raise CannotInstall(f"{name!r} is a link that leads out of the project: ignore it in git, or copy the file")
        if path.is_file():
            names.append(name)
        elif path.is_dir() and not folder.is_relative_to(path.resolve()):  # a submodule, or a link to a folder
            names += [f"{name.rstrip('/')}/{each}" for each in await _file_names(path.resolve())]
    return names


def _walk(folder: Path) -> list[str]:
    names = []
    for root, folders, files in os.walk(folder):
        kept = {each for each in (*folders, *files) if not any(fnmatch(each, skip) for skip in _PRIVATE + _GENERATED)}
        folders[:] = [each for each in folders if each in kept and not Path(root, each, "pyvenv.cfg").exists()]
        paths = [Path(root, each) for each in files if each in kept]
        inside = [path for path in paths if path.is_file() and path.resolve().is_relative_to(folder)]
        names += [path.relative_to(folder).as_posix() for path in inside]
    return names


class _Repository(NamedTuple):
    """The parts of git+URL@REFERENCE#subdirectory=PATH, as pip has it."""

    url: str
    reference: str
    subdirectory: str

    @classmethod
    def of(cls, source: str) -> "_Repository":
        parts = urlsplit(source.partition("git+")[2].strip())
        path, _, reference = parts.path.partition("@")
        subdirectory = parse_qs(parts.fragment).get("subdirectory", [""])[0]
        return cls(f"{parts.scheme}://{parts.netloc}{path}", reference, subdirectory)

    async def clone(self, scratch: Path) -> Path:
        """The project's folder in a new clone. Raises CannotInstall."""
        if self.reference.startswith("-"):
            raise CannotInstall(f"{self.reference!r} is no branch, tag or commit")
        folder = Path(mkdtemp(dir=scratch))
        await _git(folder, "clone", "--quiet", "--", self.url, ".")
        if self.reference:
            await _git(folder, "checkout", "--quiet", self.reference, "--")
        if (folder / ".gitmodules").exists():
            await _git(folder, "submodule", "update", "--quiet", "--init", "--recursive")
        if not (folder / self.subdirectory).is_dir():
            raise CannotInstall(f"the repository has no folder {self.subdirectory!r}")
        return folder / self.subdirectory


class _Wheels:
    """The wheels of one bundle."""

    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        self._folder = scratch / WHEELS
        self._folder.mkdir()
        self._built: dict[str, Path] = {}

    async def add(self, line: str, project: Path, *, locked: bool = False) -> str:
        """The line of a requirements file; if it names a path or git, a line for the wheel that is made of that."""
        if (match := _UNINDEXED.fullmatch(line)) is None:
            return line
        origin = match["origin"].strip()
        if not origin.startswith("git+"):
            origin = str(
                (project / (unquote(urlsplit(origin).path) if origin.startswith("file:") else origin)).resolve()
            )
        if origin not in self._built:
            self._built[origin] = await self._wheel(origin)
        wheel, marker = self._built[origin], f" ; {match['marker']}" if match["marker"] else ""
        name, extras = package_name(wheel.name.partition("-")[0]), match["named"] or match["extras"] or ""
        if not locked:
            return f"{name}{extras} @ {wheel.as_uri()}{marker}"
        return f"{name} @ {wheel.as_uri()}{marker} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"

    async def _wheel(self, origin: str) -> Path:
        source = await _Repository.of(origin).clone(self.scratch) if origin.startswith("git+") else Path(origin)
        if source.suffix != ".whl":
            output = mkdtemp(dir=self.scratch)
            if uv := installers.uv():
                await installers.run([uv, "build", "--quiet", "--wheel", "--out-dir", output, str(source)])
            else:
                await installers.run([*installers.pip(), "wheel", "--quiet", "--no-deps", "-w", output, str(source)])
            (source,) = Path(output).glob("*.whl")
        return Path(shutil.copy(source, self._folder))

    def files(self) -> dict[str, Path]:
        """By their names in the bundle."""
        return {f"{WHEELS}/{path.name}": path for path in self._built.values()}

    def bundled(self, requirements: str) -> str:
        """Requirements as a release has them. Raises CannotInstall if they have credentials."""
        for line in requirements.splitlines():
            if (shown := without_credentials(line)) != line:
                raise CannotInstall(f"{shown.split(' --hash')[0]!r} has credentials, which the store must not have")
        return requirements.replace(f" @ {self._folder.as_uri()}/", f" @ {BUNDLED}")
