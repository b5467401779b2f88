"""The wheel `kvstore-client` is small, and works with nothing but the dependencies that it declares."""

import importlib.util
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

from tests.integration.client.test_client_blocking import Served, served

__all__ = ["served"]

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = """
import importlib, pkgutil, sys
sys.path.insert(0, sys.argv[1])
import kvstore
from kvstore.client import Client, Put
for module in pkgutil.walk_packages(kvstore.__path__, "kvstore."):
    if module.name not in ("kvstore.huey", "kvstore.client.pydantic_settings"):  # for applications that have those
        importlib.import_module(module.name)
with Client(sys.argv[2], timeout_s=60) as kv:
    kv.batch([Put("config/color", "blue")])
    print(kv.mirror("config/")["color"], kv.increment("n"))
"""


def dependencies(project: Path) -> list[str]:
    return tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]


def test_the_client_wheel_works_alone(served: Served, tmp_path: Path) -> None:
    build = "import sys; from hatchling.build import build_wheel; build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=ROOT / "client-wheel", check=True, timeout=120)
    (wheel,) = tmp_path.glob("kvstore_client-*.whl")
    site = tmp_path / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
        assert sum(file.file_size for file in archive.infolist()) < 1 << 20
    assert (site / "kvstore" / "py.typed").exists()
    assert (site / "kvstore" / "huey.py").exists()
    assert "Apache" in next(site.glob("*.dist-info/licenses/LICENSE")).read_text(encoding="utf-8")

    declared = dependencies(ROOT / "client-wheel")
    assert set(declared) <= set(dependencies(ROOT))
    for name in (re.match(r"\w+", requirement)[0] for requirement in declared):
        (site / name).symlink_to(Path(importlib.util.find_spec(name).origin).parent)
    # Without site-packages, the environment and the current folder.
    command = [sys.executable, "-I", "-S", "-B", "-c", PROGRAM, site, served.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("blue 1\n", "")
