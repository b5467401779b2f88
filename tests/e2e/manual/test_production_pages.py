"""The production guide and the runbooks work on empty Debian hosts with systemd and sshd, watched by Prometheus.

For each kind of change, `kv cluster apply` is killed at each step that it shows, and repeated.
"""

import json
import re
import time
from pathlib import Path

import pytest

from tests.alerts.rules import load_rules
from tests.support.pages import blocks
from tests.support.programs.empty_hosts import APPLY, Site, site
from tests.support.steady import wait_for


def commands(page: str) -> list[str]:
    return [block.text for block in blocks(f"docs/{page}.md")]


SET_UP, WATCH, APPLICATION, SETTING = commands("start/production")
DOCTOR_COMMAND = "kv doctor --production"
SHOP_PROFILE_VARIABLE = "KV_CONFIG=shop-credentials/client.toml"


def test_production_setup_takes_five_plain_commands() -> None:
    assert len(SET_UP.splitlines()) == 5
    assert not set(SET_UP) & set(";&|<>(")


def prometheus(hosts: Site, path: str) -> dict:
    (printed,) = hosts.type(f"curl -s 'http://127.0.0.1:9090/api/v1/{path}'", code=None)
    return json.loads(printed)["data"] if printed.startswith("{") else {}


def scraped_hosts(hosts: Site) -> set[str]:
    """The hosts whose metrics Prometheus has read."""
    time.sleep(0.5)  # each poll starts processes
    targets = prometheus(hosts, "targets").get("activeTargets", [])
    return {target["labels"]["instance"].partition(":")[0] for target in targets if target["health"] == "up"}


def certificate_of(hosts: Site, name: str) -> str:
    return hosts.type(f"""python -c "import ssl; print(ssl.get_server_certificate(('{name}', 8480)))" """)[0]


def wait_until_healthy(hosts: Site) -> None:
    def healthy() -> bool:
        (report,) = hosts.type(DOCTOR_COMMAND, code=None)
        return "3 of 3 voters reachable" in report and report.splitlines()[-1].startswith("fine")

    wait_for(healthy)


def run_and_wait_until_healthy(hosts: Site, block: str) -> list[str]:
    """Run a code block that ends with `kv doctor`, and repeat that command until the cluster is healthy."""
    assert block.endswith(f"{DOCTOR_COMMAND}\n")
    run = hosts.type_with_interruptions if APPLY in block else hosts.type
    printed = run(block.removesuffix(f"{DOCTOR_COMMAND}\n"))
    wait_until_healthy(hosts)
    return printed


def stop(hosts: Site, *names: str) -> None:
    for name in names:
        hosts.hosts[name].shell(f"systemctl stop kvstore@{name}")


def set_up(hosts: Site) -> None:
    # A runbook fills the disk of kv2.
    hosts.hosts["kv2"].shell("mkdir -p /var/lib/kvstore; mount -t tmpfs -o size=4g,mode=755 tmpfs /var/lib/kvstore")
    kv1 = hosts.hosts["kv1"]
    assert run_and_wait_until_healthy(hosts, SET_UP)[-1].endswith("ready: kv1, kv2, kv3\n")
    hosts.type(WATCH)
    assert kv1.shell("getent hosts kv1").split() == ["127.0.1.1", "kv1"]
    assert kv1.shell(f"stat -c %U /proc/{hosts.node_pid('kv1')}") == "kvstore\n"
    assert kv1.shell("systemctl is-enabled kvstore@kv1") == "enabled\n"
    wait_for(lambda: ".kvsnap\n" in kv1.shell("ls /var/backups/kvstore"))
    for path in ("v1/kv/a", "metrics"):
        anonymous = f"curl -s -o /dev/null -w '%{{http_code}}' --cacert kv-production/ca/ca.pem https://kv2:8480/{path}"
        assert hosts.type(anonymous) == ["401"]

    assert hosts.type(APPLICATION)[2] == "locked\n"
    hosts.type(f"{SHOP_PROFILE_VARIABLE} kv put other/color red", code=6)
    search = "grep -l other/color /var/log/kvstore/*/audit.log || true"
    wait_for(lambda: any(hosts.hosts[name].shell(search) for name in ("kv1", "kv2", "kv3")))
    wait_for(lambda: scraped_hosts(hosts) == {"kv1", "kv2", "kv3"})
    assert sum(len(group["rules"]) for group in prometheus(hosts, "rules")["groups"]) == len(load_rules())
    led = 'query?query=sum(kv_raft_has_leader%7Bjob="kvstore"%7D)'  # as the rules select it
    wait_for(lambda: [row["value"][1] for row in prometheus(hosts, led)["result"]] == ["3"])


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
    process, certificate = hosts.node_pid("kv1"), certificate_of(hosts, "kv1")
    run_and_wait_until_healthy(hosts, *commands("runbooks/expired-certificates"))
    assert certificate_of(hosts, "kv1") != certificate
    assert hosts.node_pid("kv1") == process


def restart_node(hosts: Site) -> None:
    inspect, restart = commands("runbooks/node-down")
    stop(hosts, "kv2")
    members, unit, log = hosts.type(inspect, code=None)
    assert "kv2" in members
    assert "inactive (dead)" in unit
    assert "kvstore" in log
    run_and_wait_until_healthy(hosts, restart)


def free_disk_space(hosts: Site) -> None:
    inspect, check = commands("runbooks/disk-full")
    hosts.hosts["kv2"].shell("mount -o remount,size=256m /var/lib/kvstore")
    hosts.hosts["kv2"].shell("fallocate -l $(df -B1 --output=avail /var/lib/kvstore | tail -1) /var/lib/kvstore/junk")
    usage, files = hosts.type(inspect)
    assert "100%" in usage
    assert "/var/lib/kvstore/junk" in files
    hosts.hosts["kv2"].shell("rm /var/lib/kvstore/junk; mount -o remount,size=4g /var/lib/kvstore")
    run_and_wait_until_healthy(hosts, check)


def free_store_space(hosts: Site) -> None:
    delete, raise_bound = commands("runbooks/store-full")
    hosts.type("head -c 500000 /dev/zero | kv put junk/1 -")
    usage, deleted = hosts.type(delete)
    assert "junk/" in usage
    assert "1 key removed" in deleted
    assert sorted(re.findall(r"restart kvstore@(\w+)", hosts.type(raise_bound)[-1])) == ["kv1", "kv2", "kv3"]


def add_and_remove_member(hosts: Site) -> None:
    add, remove = commands("operations/members")
    process = hosts.node_pid("kv1")
    wrong_host = "scp kv-production/kv1.pyz kv4:; ssh kv4 'sudo python3 kv1.pyz; rm kv1.pyz'"
    change, rest = add.split("\n", 1)
    assert "but this host is kv4" in hosts.run(f"{change}; {wrong_host}")
    hosts.type_with_interruptions(rest)
    wait_for(lambda: "4 of 4 voters reachable" in hosts.run(DOCTOR_COMMAND, code=None))
    hosts.type_with_interruptions(remove)
    wait_until_healthy(hosts)
    assert hosts.node_pid("kv1") == process
    assert (
        hosts.hosts["kv4"].shell("test ! -e /opt/kvstore; find /etc/kvstore /var/lib/kvstore -name kv4")
        == "/var/lib/kvstore/kv4\n"
    )


def rebuild_directory(hosts: Site) -> None:
    adopt, replace_ca = commands("runbooks/lost-directory")
    process = hosts.node_pid("kv1")
    hosts.run("mv kv-production lost")
    hosts.type(adopt)
    assert hosts.run(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == "red"
    hosts.run("cp kv-production/ca/ca.pem shop-credentials/")
    run_and_wait_until_healthy(hosts, replace_ca)
    assert hosts.run(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == "red"
    hosts.run("! KV_CONFIG=lost/admin.toml kv get shop/color --cacert kv-production/ca/ca.pem")
    assert hosts.node_pid("kv1") == process


def restore_backup(hosts: Site) -> None:
    hosts.type(commands("operations/backups")[0])
    hosts.type("kv delete --prefix shop/")
    (block,) = commands("runbooks/restore")
    restore, rest = block.split("\n", 1)
    hosts.run(restore)
    assert "the restore has not been installed" in hosts.run(DOCTOR_COMMAND, code=1)
    run_and_wait_until_healthy(hosts, rest)
    hosts.run("test ! -e kv-production/restore.kvsnap")
    assert hosts.type(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == ["red"]
    assert "kv1.replaced-" in hosts.hosts["kv1"].shell("ls /var/lib/kvstore")


def bring_majority_back(hosts: Site) -> None:
    stop(hosts, "kv2", "kv3")
    hosts.type("kv get shop/color", code=4)
    hosts.type(commands("runbooks/majority-lost")[0], code=None)
    wait_for(lambda: hosts.type("kv get shop/color", code=None) == ["red"])  # it is refused until kv2 is connected
    hosts.hosts["kv3"].shell("systemctl start kvstore@kv3")
    wait_until_healthy(hosts)


def replace_disk_and_host(hosts: Site) -> None:
    same_host, other_host = commands("runbooks/lost-disk")
    stop(hosts, "kv2")
    hosts.hosts["kv2"].shell("rm -r /var/lib/kvstore/kv2")
    wait_for(lambda: "2 of 3 voters reachable" in hosts.type(DOCTOR_COMMAND, code=None)[0])
    assert "its data is missing" in hosts.run(APPLY, code=4)
    run_and_wait_until_healthy(hosts, same_host)
    hosts.hosts["kv2"].destroy()
    hosts.type("kv --timeout 60 put shop/size large")
    run_and_wait_until_healthy(hosts, other_host)
    assert hosts.type("kv get shop/size --level one --endpoints https://kv4:8480") == ["large"]
    wait_for(lambda: scraped_hosts(hosts) == {"kv1", "kv3", "kv4"})


def replace_majority(hosts: Site) -> None:
    hosts.hosts["kv3"].shell("systemctl stop kvstore@kv3 test-sshd")
    stop(hosts, "kv4")
    run_and_wait_until_healthy(hosts, commands("runbooks/majority-lost")[1])
    assert hosts.type(f"{SHOP_PROFILE_VARIABLE} kv get shop/size") == ["large"]
    assert "kv_raft_has_leader 1" in hosts.get("kv4", "metrics")
    hosts.hosts["kv3"].shell("systemctl start kvstore@kv3")  # the lost host is back
    wait_for(lambda: "fenced" in hosts.hosts["kv3"].shell("systemctl status kvstore@kv3 --lines=0"))
    stop(hosts, "kv3")
    for name in ("kv1", "kv4", "kv5"):
        assert (
            hosts.hosts[name].shell("find ~ops /tmp /var/tmp /var/lib/kvstore -name '*.pyz' -o -name 'backup.kvsnap'")
            == ""
        )


def renew_expired_certificates(hosts: Site) -> None:
    earlier = "a._now = lambda now=a._now: now() - datetime.timedelta(days=1, seconds=-45)"
    renew = "Directory.open(pathlib.Path('kv-production')).write(renew_days=1)"
    imports = "import datetime, pathlib, kvstore.tls.authority as a; from kvcluster.production.directory import *"
    hosts.run(f'python -c "{imports}; {earlier}; {renew}"; {APPLY}')
    wait_for(lambda: "expired" in hosts.run("sleep 5; kv get shop/size", code=None), 120)
    hosts.hosts["kv4"].shell("! systemctl restart kvstore@kv4")
    run_and_wait_until_healthy(hosts, *commands("runbooks/expired-certificates"))


# Each step starts from the cluster that the one before it leaves: installing a cluster takes minutes.
LOSSLESS_STEPS = (
    change_setting,
    renew_certificates,
    restart_node,
    free_disk_space,
    free_store_space,
    add_and_remove_member,
    bring_majority_back,
    replace_disk_and_host,
    rebuild_directory,
)


@pytest.mark.long
@pytest.mark.root
def test_a_cluster_is_set_up_and_taken_through_every_runbook(tmp_path: Path) -> None:
    with site(tmp_path, ["kv1", "kv2", "kv3", "kv4", "kv5"]) as hosts:
        set_up(hosts)
        restore_backup(hosts)
        with hosts.writer():
            for step in LOSSLESS_STEPS:
                step(hosts)
        replace_majority(hosts)
        renew_expired_certificates(hosts)
