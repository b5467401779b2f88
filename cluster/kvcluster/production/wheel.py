"""Builds a wheel from the installed kvstore, so that hosts get the same version as the operator. The project is not
published in any package index.
"""

import base64
import hashlib
import importlib.metadata
import importlib.util
import io
import re
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from kvcluster.production.installer.manifest import version_of
from kvcluster.production.plan import PlanError
from kvstore import __version__
from kvstore.config import SETTINGS
from kvstore.model.features import LEVEL
from kvstore.util.file_status import is_file

PACKAGES: Final = ("kvstore", "kvcli", "kvcluster", "kvfleet", "kvjepsen")

_PACKAGE_DIR: Final = Path(__file__).parents[1]
DEPLOY_DIR: Final = _PACKAGE_DIR / "deploy" if (_PACKAGE_DIR / "deploy").is_dir() else _PACKAGE_DIR.parent / "deploy"
"""Units, alert rules and manifests: inside the package if it was installed from a wheel, else in cluster/deploy."""

_METADATA_FILES: Final = ("METADATA", "entry_points.txt", "licenses/LICENSE")
_WHEEL_METADATA: Final = b"Wheel-Version: 1.0\nGenerator: kvstore\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


class Wheel(NamedTuple):
    """A wheel's file name and content."""

    name: str
    content: bytes


class Software(msgspec.Struct, frozen=True):
    """A version of kvstore, with the highest feature level and the node settings that it knows."""

    wheel: Wheel
    feature_level: int
    settings: list[str]

    @classmethod
    def installed(cls) -> Software:
        """The version that runs this process. Raises PlanError."""
        return cls(pack(), LEVEL, [setting.name for setting in SETTINGS])

    @classmethod
    def from_files(cls, files: Mapping[str, bytes]) -> Software:
        """The version whose installed files these are. They are read, not run, so this depends on how the sources of
        every version since 0.11 declare the feature level and the settings. Raises ValueError.
        """
        stems = [name.removesuffix(".dist-info/METADATA") for name in files if name.endswith(".dist-info/METADATA")]
        level = re.search(rb"(?m)^LEVEL: Final = (\d+)", files.get("kvstore/model/features.py", b""))
        settings = re.findall(rb'(?m)^    _\w+\(\s*"(\w+)",', files.get("kvstore/config/settings.py", b""))
        if len(stems) != 1 or level is None or not settings:
            raise ValueError("it is damaged, or newer than this kv")
        return cls(_build(stems[0], files), int(level[1]), [name.decode() for name in settings])

    @property
    def digest(self) -> str:
        """Distinguishes builds, also those with the same version number."""
        return hashlib.sha256(self.wheel.content).hexdigest()

    @property
    def order(self) -> tuple[int, ...]:
        """Sorts older versions first."""
        return (self.feature_level, *map(int, re.findall(r"\d+", version_of(self.wheel.name))[:3]))

    def deploy_file(self, path: str) -> bytes:
        """This version's copy of a file in DEPLOY_DIR."""
        with zipfile.ZipFile(io.BytesIO(self.wheel.content)) as archive:
            return archive.read(f"kvcluster/deploy/{path}")

    def __str__(self) -> str:
        return f"kvstore {version_of(self.wheel.name)} (feature level {self.feature_level})"


def pack() -> Wheel:
    """Pack the installed kvstore into a wheel. The same installation always gives the same bytes. Raises PlanError."""
    try:
        distribution = importlib.metadata.distribution("kvstore")
    except importlib.metadata.PackageNotFoundError:
        raise PlanError("bundles contain kvstore as it is installed here, and it is not: pip install .") from None
    if distribution.version != __version__:  # an editable installation whose clone was updated
        raise PlanError(
            f"this code is kvstore {__version__}, but it was installed as {distribution.version}, whose name and "
            "dependencies the bundles would get. In the clone, run: pip install ."
        )

    stem = f"kvstore-{distribution.version}"
    files = {name: path.read_bytes() for name, path in _package_files()}
    for name in _METADATA_FILES:
        if (text := distribution.read_text(name)) is not None:
            files[f"{stem}.dist-info/{name}"] = text.encode()
    return _build(stem, files)


def _build(stem: str, installed: Mapping[str, bytes]) -> Wheel:
    """The wheel of these files, without the metadata that pip adds when it installs them."""
    names = sorted(name for name in installed if not name.startswith(f"{stem}.dist-info/"))
    names += [f"{stem}.dist-info/{name}" for name in _METADATA_FILES]
    files = {name: installed[name] for name in names if name in installed}
    files[f"{stem}.dist-info/WHEEL"] = _WHEEL_METADATA

    record = f"{stem}.dist-info/RECORD"
    lines = [f"{name},sha256={_digest(content)},{len(content)}\n" for name, content in files.items()]
    files[record] = "".join([*lines, f"{record},,\n"]).encode()

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return Wheel(f"{stem}-py3-none-any.whl", buffer.getvalue())


def _package_files() -> Iterator[tuple[str, Path]]:
    folders = {"kvcluster/deploy": DEPLOY_DIR}
    for package in PACKAGES:
        spec = importlib.util.find_spec(package)
        if spec is None and package == "kvfleet":  # the platform is optional
            continue
        assert spec is not None
        assert spec.origin is not None
        folders[package] = Path(spec.origin).parent

    for prefix, folder in folders.items():
        for path in folder.rglob("*"):
            relative = path.relative_to(folder)
            if not any(part.startswith((".", "__pycache__")) for part in relative.parts) and is_file(path):
                yield f"{prefix}/{relative.as_posix()}", path


def _digest(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
