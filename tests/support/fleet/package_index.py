"""A package index on loopback, and projects that build without a network."""

import functools
import hashlib
import http.server
import inspect
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.commands import CA_VARIABLES

BUILD_SYSTEM = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'


def make_wheel(folder, name, version, modules=None, requires=(), python=""):
    """Write a wheel into `folder` and return its file name. Self-contained, since BACKEND includes its source."""
    import zipfile

    info = f"{name}-{version}.dist-info"
    file = f"{name}-{version}-py3-none-any.whl"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in requires]
    if python:
        metadata.append(f"Requires-Python: {python}")

    members = (modules or {f"{name}.py": ""}) | {
        f"{info}/METADATA": "\n".join(metadata) + "\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    members[f"{info}/RECORD"] = "".join(f"{member},,\n" for member in [*members, f"{info}/RECORD"])

    with zipfile.ZipFile(f"{folder}/{file}", "w") as archive:
        for member, text in members.items():
            archive.writestr(zipfile.ZipInfo(member), text)
    return file


# Like setuptools, it copies src/ over whatever build/lib holds, and packs build/lib.
BACKEND = f"""{inspect.getsource(make_wheel)}
def build_wheel(folder, *_, **__):
    import pathlib, shutil, tomllib
    project, staging = tomllib.load(open("pyproject.toml", "rb"))["project"], pathlib.Path("build/lib")
    shutil.copytree("src", staging, dirs_exist_ok=True)
    modules = {{str(path.relative_to(staging)): path.read_text() for path in staging.rglob("*") if path.is_file()}}
    return make_wheel(folder, project["name"], project["version"], modules, project.get("dependencies", ()))
build_editable = build_wheel
"""


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    return folder


def git(folder: Path, *arguments: str) -> None:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True)


def package(folder: str, name: str, *dependencies: str, more: str = "") -> dict[str, str]:
    """The files of a buildable package in `folder`, at version 0.1."""
    project = f'[project]\nname = "{name}"\nversion = "0.1"\nrequires-python = ">=3.11"\n'
    return {
        f"{folder}/pyproject.toml": f"{project}dependencies = {list(dependencies)}\n{more}\n{BUILD_SYSTEM}",
        f"{folder}/backend.py": BACKEND,
        f"{folder}/src/{name}.py": "",
    }


class Index:
    """A simple repository (PEP 503) at `url`."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.url = url

    def add(self, name: str, version: str, *requires: str) -> str:
        """Publish a version, and return its line for a requirements file with hashes."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        file = make_wheel(folder, name, version, requires=requires)

        digests = {wheel.name: hashlib.sha256(wheel.read_bytes()).hexdigest() for wheel in folder.glob("*.whl")}
        links = (f'<a href="{wheel}#sha256={digest}">{wheel}</a>\n' for wheel, digest in digests.items())
        (folder / "index.html").write_text("<!DOCTYPE html>\n" + "".join(links))
        return f"{name}=={version} --hash=sha256:{digests[file]}"


class _Handler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def end_headers(self):
        self.send_header("Cache-Control", "no-store")
        super().end_headers()


@contextmanager
def serve(folder: Path) -> Iterator[Index]:
    folder.mkdir()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(_Handler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield Index(folder, f"http://127.0.0.1:{server.server_port}/")
        finally:
            server.shutdown()


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Index]:
    """A local package index, configured as the only index of pip and uv."""
    for name in [name for name in os.environ if name.startswith(("UV_", "PIP_", "VIRTUAL_ENV", *CA_VARIABLES))]:
        monkeypatch.delenv(name)
    write(tmp_path, {"config/uv/uv.toml": ""})
    with serve(tmp_path / "index") as served:
        for name, value in {
            "UV_DEFAULT_INDEX": served.url,
            "PIP_INDEX_URL": served.url,
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            "XDG_CONFIG_HOME": tmp_path / "config",
            "XDG_CONFIG_DIRS": tmp_path / "config",
            "XDG_CACHE_HOME": tmp_path / "cache",
            "XDG_DATA_HOME": tmp_path / "data",
            "UV_PYTHON_DOWNLOADS": "never",
            "NO_PROXY": "127.0.0.1",
        }.items():
            monkeypatch.setenv(name, str(value))
        yield served
