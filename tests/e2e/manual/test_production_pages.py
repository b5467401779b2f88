"""The production guide and the runbooks work on empty Debian hosts with systemd and sshd, watched by Prometheus.

Each step starts from the cluster that the one before it leaves, because installing one takes minutes. For each kind of
change, `kv cluster apply` is killed at each step that it shows, and repeated.
"""

import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.programs.empty_hosts import APPLY, PYTHON, Site, site
from tests.support.programs.production_site import (
    DOCTOR_COMMAND,
    SET_UP,
    SETTING,
    SHOP_PROFILE_VARIABLE,
    commands,
    run_and_wait_until_healthy,
    set_up,
    stop,
    wait_until_healthy,
)
from tests.support.steady import wait_for


def test_production_setup_takes_five_plain_commands() -> None:
    assert len(SET_UP.splitlines()) == 5
    assert not set(SET_UP) & set(";&|<>(")


def certificate_of(hosts: Site, name: str) -> str:
    return hosts.type(f"""python -c "import ssl; print(ssl.get_server_certificate(('{name}', 8480)))" """)[0]


def change_setting(hosts: Site) -> None:
    closed = hosts.run(f"kv cluster set listen=127.0.0.1:8480; {APPLY}", code=4)
    assert closed.count("restart kvstore@") == closed.count("no longer answers") == closed.count("Rolled back") == 1
    hosts.run("kv cluster set listen=")

    change, apply = SETTING.splitlines()
    hosts.run(change)
    assert "backup_every_s is the default, not 900" in hosts.run(DOCTOR_COMMAND, code=1)
    hosts.type_with_interruptions(apply)
    wait_for(lambda: ".kvsnap\n" in hosts.hosts["kv1"].shell("ls /mnt/backups"))


def renew_certificates(hosts: Site) -> None:
    assert hosts.run(APPLY).count("is up to date") == 3

    pid = hosts.node_pid("kv1")
    certificate = certificate_of(hosts, "kv1")
    run_and_wait_until_healthy(hosts, *commands("runbooks/expired-certificates"))

    assert certificate_of(hosts, "kv1") != certificate
    assert hosts.node_pid("kv1") == pid


def restart_node(hosts: Site) -> None:
    inspect, restart = commands("runbooks/node-down")
    stop(hosts, "kv2")
    members, unit, log = hosts.type(inspect, code=None)
    assert "kv2" in members
    assert "inactive (dead)" in unit
    assert "kvstore" in log
    run_and_wait_until_healthy(hosts, restart)


@contextmanager
def full_disk(hosts: Site, free_bytes: int = 0):
    kv2 = hosts.hosts["kv2"]
    kv2.shell("mount -o remount,size=256m /var/lib/kvstore")
    available = int(kv2.shell("df -B1 --output=avail /var/lib/kvstore | tail -1"))
    kv2.shell(f"fallocate -l {available - free_bytes} /var/lib/kvstore/junk")
    yield
    kv2.shell("rm /var/lib/kvstore/junk; mount -o remount,size=4g /var/lib/kvstore")


def free_disk_space(hosts: Site) -> None:
    inspect, check = commands("runbooks/disk-full")
    with full_disk(hosts):
        usage, files = hosts.type(inspect)
    assert "100%" in usage
    assert "/var/lib/kvstore/junk" in files
    run_and_wait_until_healthy(hosts, check)


def free_store_space(hosts: Site) -> None:
    delete, raise_bound = commands("runbooks/store-full")
    hosts.type("head -c 500000 /dev/zero | kv put junk/1 -")
    usage, deleted = hosts.type(delete)
    assert "junk/" in usage
    assert "1 key removed" in deleted
    assert sorted(re.findall(r"restart kvstore@(\w+)", hosts.type(raise_bound)[-1])) == ["kv1", "kv2", "kv3"]


def restore_backup(hosts: Site) -> None:
    hosts.type(commands("operations/backups")[0])
    hosts.type("kv delete --prefix shop/")
    fetch, block, undo = commands("runbooks/restore")
    save, restore, rest = block.split("\n", 2)

    hosts.run(save)
    hosts.run(restore)
    assert "the restore has not been installed" in hosts.run(DOCTOR_COMMAND, code=1)
    assert "is healthy. Replace its data" in hosts.run(f"echo n | script -qec '{APPLY}' /dev/null", code=4)

    assert "add --replace-data" in hosts.run(APPLY, code=4)

    rest, undo = (each.replace(APPLY, f"{APPLY} --replace-data") for each in (rest, undo))  # there is no terminal
    pids = [hosts.node_pid(name) for name in ("kv1", "kv2", "kv3")]
    with full_disk(hosts, free_bytes=20 << 20):
        assert "Make room" in hosts.run(f"{APPLY} --replace-data", code=4)
    assert [hosts.node_pid(name) for name in ("kv1", "kv2", "kv3")] == pids

    run_and_wait_until_healthy(hosts, rest)
    hosts.run("test ! -e kv-production/restore.kvsnap")
    assert hosts.type(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == ["red"]
    assert "kv1.replaced-" in hosts.hosts["kv1"].shell("ls /var/lib/kvstore")

    hosts.type(undo.removesuffix(f"{DOCTOR_COMMAND}\n"))
    hosts.run("kv get shop/color", code=1)
    hosts.run("kv put shop/color red; rm monday.kvsnap")
    hosts.type(fetch.replace("FILE", hosts.hosts["kv1"].shell("ls /var/backups/kvstore").split()[0]))
    hosts.run("kv snapshot verify monday.kvsnap")


def replace_python(hosts: Site) -> None:
    kv3 = hosts.hosts["kv3"]
    kv3.shell(f"mv {PYTHON} {PYTHON}-new; ln -sf {PYTHON}-new /usr/bin/python3")
    kv3.shell("! systemctl restart kvstore@kv3")
    wait_for(lambda: "run: kv cluster apply" in kv3.shell("journalctl -u kvstore@kv3 -o cat"))
    run_and_wait_until_healthy(hosts, *commands("runbooks/system-upgrade"))


def update_old_copy(hosts: Site) -> None:
    hosts.run("kv cluster adopt kv1 --dir mistake; rm -r mistake")
    assert "restart" not in hosts.run(APPLY)

    profile = "KV_CONFIG=copy/admin.toml"
    assert "copy is an old copy" in hosts.run(f"{profile} {DOCTOR_COMMAND}", code=1)
    refusal = hosts.run(f"{APPLY} --dir copy", code=4)
    assert "backup_dir: (none) -> /mnt/backups" in refusal
    hosts.run(refusal.partition("Update it with: ")[2])
    assert hosts.run(f"{APPLY} --dir copy").count("is up to date") == 3


def bring_majority_back(hosts: Site) -> None:
    stop(hosts, "kv2", "kv3")
    hosts.type("kv get shop/color", code=4)
    hosts.type(commands("runbooks/majority-lost")[0], code=None)
    wait_for(lambda: hosts.type("kv get shop/color", code=None) == ["red"])  # it is refused until kv2 is connected
    hosts.hosts["kv3"].shell("systemctl start kvstore@kv3")
    wait_until_healthy(hosts)


@pytest.mark.long
@pytest.mark.root
def test_runbooks_that_keep_the_hosts(tmp_path: Path) -> None:
    with site(tmp_path, ["kv1", "kv2", "kv3"]) as hosts:
        set_up(hosts)
        hosts.run("cp -a kv-production copy")
        restore_backup(hosts)
        with hosts.writer():
            change_setting(hosts)
            renew_certificates(hosts)
            update_old_copy(hosts)
            replace_python(hosts)
            restart_node(hosts)
            free_disk_space(hosts)
            free_store_space(hosts)
            bring_majority_back(hosts)
