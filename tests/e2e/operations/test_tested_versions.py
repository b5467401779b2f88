"""The versions of the dependencies that the installer's pip chooses, from an index that is a folder."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from kvcluster.production.installer import releases


def write_wheel(folder: Path, name: str, version: str, requires: tuple[str, ...] = ()) -> Path:
    path = folder / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", "Provides-Extra: auth"]
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{info}/METADATA", "\n".join([*metadata, *(f"Requires-Dist: {each}" for each in requires)]))
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/RECORD", "")
    return path


@pytest.mark.long
def test_only_a_version_that_the_index_lacks_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, version in (("kept", "1"), ("kept", "2"), ("not_kept", "2")):
        write_wheel(tmp_path, name, version)
    wheel = write_wheel(tmp_path, "store", "1", ("kept", "not_kept"))
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("kvcluster/deploy/constraints.txt", "kept==1\nnot-kept==1\nunused==1\n")

    monkeypatch.setenv("PIP_NO_INDEX", "true")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    environment = tmp_path / "release"
    printed = []
    subprocess.run([sys.executable, "-m", "venv", environment], check=True)

    releases._install_wheel(environment, wheel, ["auth"], printed.append)

    assert {path.stem for path in environment.rglob("*kept*.dist-info")} == {"kept-1", "not_kept-2"}
    assert printed == ["warning: pip could not install not-kept==1, and has chosen other versions"]
