"""Builds the wheels of a bundle. A wheel is built for each requirement that hosts cannot download from a package
index.
"""

import hashlib
import re
import shutil
import sys
import zipfile
from collections.abc import Sequence
from email.parser import BytesHeaderParser
from pathlib import Path
from tempfile import mkdtemp
from typing import Final
from urllib.parse import unquote, urlsplit

from packaging.utils import canonicalize_name

from kvfleet.build import installers, project_files
from kvfleet.build.bundles import WHEELS_DIR
from kvfleet.build.environments import BUNDLE_URL_PREFIX
from kvfleet.build.git import Repository
from kvfleet.build.installers import CannotInstall, without_credentials
from kvfleet.build.project import Project
from kvfleet.build.requirements_files import expand_variables
from kvstore.util.file_status import exists, is_file

# As in pip, a path begins with a dot, contains a slash, names an archive, or follows -e.
_DIRECT_REFERENCE: Final = re.compile(
    r"""(?P<editable>(?:-e|--editable)[ =]*)? (?:[\w.-]+[ ]?(?P<named>\[[^\]]*\])?[ ]?@[ ]?)?
    (?P<origin>
        (?:git\+|file:|https?:)[^\s;]+?
      | (?:[./]|\w[\w.-]*/)[^;\[]*?
      | \w[\w.+-]*\.(?:whl|zip|tar\.gz)
      | (?(editable)\w[\w.-]*|(?!))
    )
    (?P<extras>\[[^\]]*\])? (?:[ ]?;[ ]?(?P<marker>.*?))? (?P<hashes>[ ]--hash.*)?""",
    re.VERBOSE,
)


class Wheels:
    """Builds the wheels of a bundle, for the Python version `python`, in the directory `scratch`. `included`: files
    that git does not track but the builds need.
    """

    def __init__(self, scratch: Path, python: str, included: Sequence[Path] = ()) -> None:
        self._scratch = scratch
        self._interpreter = installers.python_interpreters().get(python)
        self._included = included
        self._folder = scratch / WHEELS_DIR
        self._folder.mkdir()
        self._built: dict[str, Path] = {}

    async def add(self, line: str, base: Path, *, locked: bool = False) -> str:
        """Process one line of a requirements file that is in the folder `base`. If hosts cannot fetch the requirement,
        build its wheel and return a line that refers to the wheel. Otherwise return the line unchanged. Raises
        CannotInstall.

        A URL that contains a variable is downloaded here, because the variable is usually a token, which must not be
        stored in a release.
        """
        expanded = expand_variables(line)
        if (match := _DIRECT_REFERENCE.fullmatch(expanded)) is None:
            return expanded

        origin = match["origin"].strip()
        if origin.startswith(("http:", "https:")):
            if expanded == line:
                return line
            origin += match["hashes"] or ""
        elif not origin.startswith("git+"):
            path = unquote(urlsplit(origin).path) if origin.startswith("file:") else origin
            origin = str((base / path).resolve())

        if origin not in self._built:
            self._built[origin] = Path(shutil.copy(await self._build_wheel(origin), self._folder))

        wheel = self._built[origin]
        marker = f" ; {match['marker']}" if match["marker"] else ""
        name = canonicalize_name(wheel.name.partition("-")[0])
        extras = match["named"] or match["extras"] or ""
        if not locked:
            return f"{name}{extras} @ {wheel.as_uri()}{marker}"
        return f"{name} @ {wheel.as_uri()}{marker} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"

    def files(self) -> dict[str, Path]:
        """The built wheels, by their names in the bundle."""
        return {f"{WHEELS_DIR}/{path.name}": path for path in self._built.values()}

    def rewrite_urls(self, requirements: str) -> str:
        """Rewrite the wheels' local URLs to refer to the bundle. Raises CannotInstall if a line has credentials."""
        for line in requirements.splitlines():
            if (redacted := without_credentials(line)) != line:
                raise CannotInstall(f"{redacted.split(' --hash')[0]!r} has credentials, which the store must not have")
        return requirements.replace(f" @ {self._folder.as_uri()}/", f" @ {BUNDLE_URL_PREFIX}")

    async def _build_wheel(self, origin: str) -> Path:
        output = Path(mkdtemp(dir=self._scratch))
        pip = [*installers.pip(self._interpreter or sys.executable), "wheel", "-q", "--no-deps", "-w", str(output)]
        if origin.startswith(("http:", "https:")):
            await installers.run([*pip, "-r", "/dev/stdin"], stdin=origin)
        elif (source := await self._fetch_source(origin)).suffix == ".whl":
            return source
        elif uv := installers.uv():
            python = ["--python", self._interpreter] if self._interpreter else []
            await installers.run([uv, "build", "--quiet", "--wheel", *python, "--out-dir", str(output), str(source)])
        else:
            await installers.run([*pip, str(source)])

        (wheel,) = output.glob("*.whl")
        return wheel

    async def _fetch_source(self, origin: str) -> Path:
        """Fetch the source to build from: an archive, a git clone, or a copy of a folder. The build may write to it."""
        if origin.startswith("git+"):
            return await Repository.parse(origin).clone(self._scratch)
        path = Path(origin)
        if not exists(path):
            raise CannotInstall(f"the project requires {origin}, which does not exist")
        if is_file(path):
            return path

        await project_files.refuse_untracked_sources(path, self._included)
        target = Path(mkdtemp(dir=self._scratch))
        return await project_files.clean_copy(path, Project.load(path).root, target, self._included)


def required_python(wheel: Path) -> str:
    """The Requires-Python field of a wheel's metadata; "" if the field is missing. Raises CannotInstall, OSError."""
    try:
        with zipfile.ZipFile(wheel) as archive:
            (name,) = (member for member in archive.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", member))
            return BytesHeaderParser().parsebytes(archive.read(name)).get("Requires-Python", "")
    except zipfile.BadZipFile, ValueError:
        raise CannotInstall(f"{wheel} is not a wheel") from None
