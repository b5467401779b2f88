"""`kv cluster apply` and the installer on hosts with systemd and sshd: upgrades, failures and mistakes.

tests/e2e/manual/test_production_pages.py follows the guide and the runbooks.
"""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.model.features import FLOOR, LEVEL
from tests.support.pages import blocks
from tests.support.programs.empty_hosts import APPLY, OPERATOR, PYTHON, WORKSTATION, Site, fill_index, site
from tests.support.releases import RELEASE_0_11, RELEASE_0_20, RELEASE_0_21, unpack_source
from tests.support.steady import wait_for

NAMES = ("kv1", "kv2", "kv3")
DEBIAN_PYTHON = "/usr/bin/python3"
CHECKSUMS = "find kv-production -type f | sort | xargs sha256sum"
UPGRADE, HOLD, ROLLBACK, FINALIZE = (
    block.text for block in blocks("docs/operations/upgrades.md") if block.language == "sh"
)
(FULL_STOP,) = (block.text for block in blocks("docs/operations/full-stop.md"))
(BY_HAND,) = (block.text for block in blocks("docs/operations/hosts.md"))
# Runs a command on a terminal, and answers its prompts with a wrong password and then the right one.
TYPE_PASSWORDS = """
import os, pty, sys, termios, time
passwords = [b"wrong", b"a secret"]
def read(terminal):
    data = os.read(terminal, 4096)
    if b"Password for sudo" in data:
        while termios.tcgetattr(terminal)[3] & termios.ECHO:
            time.sleep(0.01)
        os.write(terminal, passwords.pop(0) + b"\\n")
    return data
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"""


def install_by_hand(
    hosts: Site, name: str, flags: str = "", *, on: str = "", code: int = 0, lines: str = BY_HAND
) -> str:
    copy, install, delete = lines.replace("kv1.pyz", "BUNDLE").replace("kv1", on or name).splitlines()
    script = f"{copy}; code=0; {install} {flags} || code=$?; {delete}; exit $code"
    return hosts.run(script.replace("BUNDLE", f"{name}.pyz"), code=code)


def feature_level(hosts: Site) -> int:
    return int(float(re.search(r"^kv_feature_level (\S+)", hosts.get("kv1", "metrics"), re.MULTILINE)[1]))


def known_levels(hosts: Site) -> list[int]:
    return [int(re.search(r'features="(\d+)"', hosts.get(name, "metrics"))[1]) for name in NAMES]


def pids(hosts: Site) -> list[str]:
    return [hosts.node_pid(name) for name in NAMES]


@contextmanager
def site_with_release(directory: Path, commit: str, python: str) -> Iterator[Site]:
    """Hosts that run that release on `python`, and a workstation that has then installed this one."""
    source = unpack_source(commit, directory / "old")
    constraints = [f"--constraint={file}" for file in source.glob("cluster/deploy/constraints.txt")]
    if why := fill_index(directory, python, f"{source}[auth,lua,tls]", "hatchling", *constraints):
        pytest.skip(f"needs {python} with venv, and a package index: {why}")

    with site(directory, NAMES) as hosts:
        shutil.copytree(source, hosts.hosts[WORKSTATION].path("/srv/old"))
        hosts.run(f"{python} -m venv /srv/old/.venv; /srv/old/.venv/bin/pip install '/srv/old[tls]'")
        hosts.run("export PATH=$PATH:/srv/old/.venv/bin")  # until this release's `kv` is installed
        hosts.run("kv cluster init kv1 kv2 kv3")
        for name in NAMES:
            install_by_hand(hosts, name, lines=BY_HAND.replace("python3.14", python))

        hosts.run("export KV_CONFIG=$PWD/kv-production/admin.toml")
        hosts.run("kv put before v")
        hosts.type(UPGRADE.removesuffix(f"{APPLY}\n"))
        yield hosts


def roll_back_a_node_that_does_not_start(hosts: Site) -> None:
    pids_before = pids(hosts)
    hosts.run("kv cluster set encryption_key_file=/etc/missing")
    assert "encryption_key_file: (default) -> /etc/missing" in hosts.run(f"{APPLY} --dry-run")
    assert pids(hosts) == pids_before

    assert hosts.run(APPLY, code=4).endswith("runs with its previous software and settings, and is ready\n")
    assert sum(old != new for old, new in zip(pids_before, pids(hosts), strict=True)) == 1
    assert known_levels(hosts) == [FLOOR] * 3
    hosts.run("kv cluster set encryption_key_file=")


def upgrade_and_go_back(hosts: Site) -> None:
    hosts.run("cp -a kv-production copy")
    hosts.type(HOLD)

    hosts.run("rm -r kv-production; mv copy kv-production")
    assert "is out of date" in hosts.run(APPLY, code=4)
    hosts.run("kv cluster adopt kv2; rm kv-production/previous-software.json kv-production/state.json")
    assert "previous-software.json is missing" in hosts.run(APPLY, code=2)
    hosts.run("kv cluster adopt kv2")
    assert (feature_level(hosts), known_levels(hosts)) == (FLOOR, [LEVEL] * 3)
    assert "the upgrade is on hold" in hosts.run(APPLY)

    assert ".whl" not in hosts.type(ROLLBACK)[0]  # the hosts still have it
    assert hosts.run(APPLY).count("is up to date") == 3
    assert known_levels(hosts) == [FLOOR] * 3


def upgrade_for_good(hosts: Site) -> None:
    hosts.type_with_interruptions(f"{APPLY} --upgrade")
    wait_for(lambda: feature_level(hosts) == LEVEL)
    assert hosts.type(FINALIZE)[0].count("is up to date") == 3
    assert "the upgrade is finalized" in hosts.type(ROLLBACK, code=4)[0]


def keep_the_majority(hosts: Site) -> None:
    hosts.hosts["kv3"].shell("systemctl stop kvstore@kv3 test-sshd")
    pids_before = pids(hosts)
    hosts.run("kv cluster set slow_request_ms=900")
    assert "would take the majority away: kv3" in hosts.run(APPLY, code=4)
    assert "would take the majority away: kv3" in install_by_hand(hosts, "kv1", code=4)
    assert pids(hosts) == pids_before

    hosts.hosts["kv3"].shell("systemctl start test-sshd")
    assert "[1/3] kv3" in hosts.run(APPLY)


def survive_a_killed_installer(hosts: Site) -> None:
    """The next run still knows the settings to go back to."""
    kv1 = hosts.hosts["kv1"]
    killer = '#!/bin/sh\n[ $1 != restart ] || { rm $0; kill -9 $PPID; }\nexec /bin/systemctl "$@"\n'
    kv1.run("cat > /usr/local/bin/systemctl; chmod 755 /usr/local/bin/systemctl", stdin=killer)

    hosts.run("kv cluster set kv1:encryption_key_file=/etc/missing")
    assert "Rolled back" not in hosts.run(APPLY, code=None)
    assert "/etc/missing" in kv1.shell("cat /etc/kvstore/kv1/kvstore.toml")
    assert install_by_hand(hosts, "kv1", code=4).endswith("previous software and settings, and is ready\n")
    hosts.run("kv cluster set kv1:encryption_key_file=")


def refuse_mistakes(hosts: Site) -> None:
    pids_before = pids(hosts)
    assert "this host has the node kv2" in install_by_hand(hosts, "kv1", on="kv2", code=4)
    assert "is a serving member" in install_by_hand(hosts, "kv1", "--uninstall", code=4)

    hosts.hosts["kv1"].shell("ln -sfn /var/tmp /srv/link")
    for folder, code, message in (("/srv/link/backups", 2, "hides /var/tmp"), ("/srv", 4, "cannot write there")):
        assert message in hosts.run(f"kv cluster set backup_dir={folder}; {APPLY}", code=code)
    hosts.run("kv cluster set backup_dir=")

    assert "EMPTY cluster" in hosts.run(f"kv cluster init kv1 kv2 kv3 --dir other; {APPLY} --dir other", code=4)
    assert pids(hosts) == pids_before


def restart_with_systemctl(hosts: Site) -> None:
    for name in NAMES:
        readyz = f"curl -s --cacert /etc/kvstore/{name}/ca.pem https://{name}:8480/readyz"
        assert hosts.hosts[name].shell(f"systemctl restart kvstore@{name}; {readyz}") == "ok\n"


def enter_a_password_for_sudo(hosts: Site) -> None:
    for name in ("kv2", "kv3"):
        hosts.hosts[name].shell(f"echo '{OPERATOR}:a secret' | chpasswd; sed -i s/NOPASSWD:// /etc/sudoers.d/operator")

    assert "kv2: sudo needs a password" in hosts.run(APPLY, code=2)
    assert "has refused the password" in hosts.run(f"echo wrong | {APPLY} --sudo-password-file -", code=6)
    hosts.run(f"echo a secret | {APPLY} --sudo-password-file -")

    printed = hosts.run(f"python -c '{TYPE_PASSWORDS}' {APPLY}")
    assert re.findall(r"Password for sudo on (\w+)", printed) == ["kv2", "kv2"]
    assert "a secret" not in printed


# Each step starts from the cluster that the one before it leaves.
STEPS = (
    roll_back_a_node_that_does_not_start,
    upgrade_and_go_back,
    upgrade_for_good,
    keep_the_majority,
    survive_a_killed_installer,
    refuse_mistakes,
    restart_with_systemctl,
    enter_a_password_for_sudo,
)


@pytest.mark.long
@pytest.mark.root
def test_an_upgrade_failures_and_mistakes_cost_no_write(tmp_path: Path) -> None:
    with site_with_release(tmp_path, RELEASE_0_21, PYTHON) as hosts:
        with hosts.writer() as errors:
            for step in STEPS:
                step(hosts)
        assert errors == []


@pytest.mark.long
@pytest.mark.root
def test_hosts_of_the_first_release_with_bundles_are_refused(tmp_path: Path) -> None:
    with site_with_release(tmp_path, RELEASE_0_11, DEBIAN_PYTHON) as hosts:
        before = pids(hosts), hosts.run(CHECKSUMS)
        assert "upgrade to 0.21.0 with a full stop" in hosts.run(APPLY, code=4)
        assert (pids(hosts), hosts.run(CHECKSUMS)) == before


@pytest.mark.long
@pytest.mark.root
def test_hosts_before_the_previous_release_are_refused_and_upgraded_by_a_restore(tmp_path: Path) -> None:
    with site_with_release(tmp_path, RELEASE_0_20, DEBIAN_PYTHON) as hosts:
        before = pids(hosts), hosts.run(CHECKSUMS)
        assert "hosts run kvstore 0.20.0" in hosts.run(APPLY, code=4)
        assert (pids(hosts), hosts.run(CHECKSUMS)) == before

        hosts.type(FULL_STOP.replace(APPLY, f"{APPLY} --replace-data"))  # there is no terminal to confirm it
        assert (feature_level(hosts), known_levels(hosts)) == (LEVEL, [LEVEL] * 3)
        assert hosts.run("kv get before").strip() == "v"
        assert hosts.run(APPLY).count("is up to date") == 3
