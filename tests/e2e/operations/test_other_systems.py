"""What works on macOS and Windows, by emulation (tests/support/programs/other_systems.py)."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import environment
from tests.support.programs import other_systems

APPLICATION = """
import io
from kvstore.client import Client, tables

with Client.from_env() as client, client.lock("job", ttl=60), client.watch("a") as changes:
    client.put("a", "1")
    client.backup(io.BytesIO())
    print(next(changes).value.decode(), client.increment("a"), client.mirror("")["a"])
"""


def python_on(system, folder, **variables):
    """A function that runs Python in `folder`, and checks its exit code."""
    site = folder / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(f"{Path(other_systems.__file__).read_text()}\n{system}()\n")
    env = environment() | {"KV_TIMEOUT": "60"} | variables
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(site), env.get("PYTHONPATH")]))

    def run(*words, code=0):
        done = subprocess.run(
            [sys.executable, *words], cwd=folder, env=env, capture_output=True, text=True, timeout=1_200
        )
        assert done.returncode == code, done.stderr
        assert "sitecustomize" not in done.stderr
        return done

    return run


@pytest.fixture
def kv(tmp_path, kv_store):
    if not os.path.exists("/bin/ps"):
        pytest.skip("ps is not installed")
    python = python_on("macos", tmp_path, KV_ENDPOINTS=kv_store.endpoint)
    return lambda line, code=0: python("-m", "kvcli", *line.split(), code=code)


def test_client_works_on_windows(tmp_path, kv_store):
    python = python_on("windows", tmp_path, KV_ENDPOINTS=kv_store.endpoint)
    assert python("-c", APPLICATION).stdout == "1 2 2\n"


@pytest.mark.long
@pytest.mark.parametrize("options", ["--nodes 1", "--proxy --redis --etcd"])
def test_cluster_keeps_its_data_on_macos(kv, tmp_path, options):
    folder = "longer-than-the-path-of-a-socket-" * 4

    try:
        endpoints = ",".join(json.loads(kv(f"cluster up {options} --dir {folder} -o json").stdout)["endpoints"])
        kv(f"put color red --endpoints {endpoints}")
        if "--proxy" in options:
            kv(f"cluster heal --dir {folder}")

        kv(f"cluster kill leader --dir {folder}")
        kv(f"cluster up --dir {folder}")
        assert kv(f"get color --endpoints {endpoints}").stdout == "red"
        assert "Traceback" not in (tmp_path / folder / "n1" / "log").read_text()
    finally:
        kv(f"cluster down --purge --dir {folder}")


@pytest.mark.long
def test_commands_work_on_macos_or_say_that_they_need_linux(kv, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "requirements.txt").touch()

    assert "release 1" in kv("deploy shop --from ./shop --command true --detach").stdout
    assert kv("lock job -- echo held").stdout == "held\n"
    for command in ("agent", "demo"):
        (line,) = kv(command, code=8).stderr.splitlines()
        assert "needs Linux" in line


@pytest.mark.long
def test_default_odds_are_measured_on_macos(kv, tmp_path):
    kv("chaos odds --out odds --budget 15m")  # the default trials, however slow the machine is
    assert (tmp_path / "odds" / "odds.html").exists()
