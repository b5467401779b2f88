"""The start of a session on a host. `ssh`, `id` and `sudo` are scripts, so it runs on this machine."""

import os
import shlex
import sys

import pytest

from kvcluster.production.installer import InstallError
from kvcluster.production.ssh import Hosts, Unreachable

SCRIPTS = {
    "ssh": 'for command; do :; done; exec sh -c "$command"',
    "id": "echo 1000",
    "python3.14": f'exec {shlex.quote(sys.executable)} "$@"',
    "sudo": """printf %s "$3"; read -r password; shift 3; [ "$password" = admin ] && exec "$@"
               echo "Sorry, user guest is not allowed to execute '$*' as root."; exit 1""",
}


@pytest.fixture(autouse=True)
def _scripts(tmp_path, monkeypatch):
    for name, script in SCRIPTS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


@pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")
def test_session_starts_after_the_password():
    with Hosts(lambda *_: "admin", print) as hosts:
        assert hosts.connect("kv1").inventory("never-installed").data_id is None


def test_host_with_only_an_older_python_is_refused(tmp_path):
    for name in ("python3", "python3.14", "python3.15"):
        (tmp_path / name).write_text("#!/bin/sh\nexit 1\n")
        (tmp_path / name).chmod(0o700)

    with Hosts(lambda *_: "admin", print) as hosts, pytest.raises(InstallError, match="kv1: kvstore needs Python 3.14"):
        hosts.connect("kv1")


def test_refusal_of_sudo_is_shown_although_it_quotes_the_command():
    with Hosts(lambda *_: "guest", print) as hosts, pytest.raises(InstallError, match="kv1: Sorry, user guest is not"):
        hosts.connect("kv1")


@pytest.mark.parametrize("greeting", ["", "echo kvstore-session:;"], ids=["at the login", "in a request"])
def test_session_with_a_hanging_host_ends_after_its_timeout(tmp_path, greeting):
    (tmp_path / "ssh").write_text(f"#!/bin/sh\n{greeting} exec cat 3>&1 >/dev/null\n")
    with Hosts(lambda *_: "admin", print) as hosts, pytest.raises(Unreachable, match=r"kv1: no response within 0\.2 s"):
        hosts.connect("kv1", timeout_s=0.2).inventory("kv1")
