"""The runbooks that add, remove and replace hosts work. The method is that of `test_production_pages.py`."""

from pathlib import Path

import pytest

from tests.support.programs.empty_hosts import APPLY, Site, site
from tests.support.programs.production_site import (
    DOCTOR_COMMAND,
    SHOP_PROFILE_VARIABLE,
    commands,
    run_and_wait_until_healthy,
    scraped_hosts,
    set_up,
    stop,
    wait_until_healthy,
)
from tests.support.steady import wait_for


@pytest.mark.parametrize("page", ["lost-disk", "majority-lost"])
def test_no_pasted_block_overrides_a_refusal_of_apply(page: str) -> None:
    for block in commands(f"runbooks/{page}"):
        assert block.count(APPLY) <= 1


def run_and_give_up_lost_hosts(hosts: Site, block: str) -> None:
    """Run a block whose `apply` misses the host of a former member, and then give that host up."""
    change, apply, _doctor = block.splitlines()
    hosts.run(change)
    assert "the members are ready" in hosts.type_with_interruptions(apply, code=3)[-1]
    wait_until_healthy(hosts)

    *_, give_up = commands("runbooks/lost-disk")
    assert "restart" not in hosts.run(give_up)
    hosts.run(APPLY)


def add_and_remove_member(hosts: Site) -> None:
    add, remove = commands("operations/members")
    pid = hosts.node_pid("kv1")
    wrong_host = "scp kv-production/kv1.pyz kv4:; ssh kv4 'sudo python3.14 kv1.pyz; rm kv1.pyz'"
    change, rest = add.split("\n", 1)
    assert "but this host is kv4" in hosts.run(f"{change}; {wrong_host}")
    hosts.type_with_interruptions(rest)
    wait_for(lambda: "4 of 4 voters reachable" in hosts.run(DOCTOR_COMMAND, code=None))

    hosts.type_with_interruptions(remove)
    wait_until_healthy(hosts)
    assert hosts.node_pid("kv1") == pid
    kept = hosts.hosts["kv4"].shell("test ! -e /opt/kvstore; ls /etc/kvstore/kv4; ls /var/lib/kvstore")
    assert kept.split() == ["history.json", "kv4"]


def replace_disk_and_host(hosts: Site) -> None:
    same_host, other_host, _ = commands("runbooks/lost-disk")
    stop(hosts, "kv2")
    hosts.hosts["kv2"].shell("rm -r /var/lib/kvstore/kv2")
    wait_for(lambda: "2 of 3 voters reachable" in hosts.type(DOCTOR_COMMAND, code=None)[0])
    assert "its data is missing" in hosts.run(APPLY, code=4)
    run_and_wait_until_healthy(hosts, same_host)

    hosts.hosts["kv2"].destroy()
    hosts.type("kv --timeout 60 put shop/size large")
    run_and_give_up_lost_hosts(hosts, other_host)
    assert hosts.type("kv get shop/size --level one --endpoints https://kv4:8480") == ["large"]
    wait_for(lambda: scraped_hosts(hosts) == {"kv1", "kv3", "kv4"})


def rebuild_directory(hosts: Site) -> None:
    adopt, replace_ca = commands("runbooks/lost-directory")
    pid = hosts.node_pid("kv1")
    hosts.run("mv kv-production lost")
    hosts.type(adopt)
    assert hosts.run(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == "red"

    hosts.run("cp kv-production/ca/ca.pem shop-credentials/")
    run_and_wait_until_healthy(hosts, replace_ca)
    assert hosts.run(f"{SHOP_PROFILE_VARIABLE} kv get shop/color") == "red"
    assert "has been replaced" in hosts.run("kv cluster adopt kv1 --dir lost", code=4)
    hosts.run("! KV_CONFIG=lost/admin.toml kv get shop/color --cacert kv-production/ca/ca.pem")
    assert hosts.node_pid("kv1") == pid


def lose_majority(hosts: Site) -> None:
    """Leave kv1 and kv5 of four members. Each has a pending write, and kv1 has missed a write at QUORUM."""
    hosts.type(f"kv cluster add kv5\n{APPLY}")
    wait_for(lambda: "4 of 4 voters reachable" in hosts.run(DOCTOR_COMMAND, code=None))
    hosts.run("kv --timeout 60 snapshot save newest.kvsnap")

    stop(hosts, "kv1")
    hosts.run("kv --timeout 60 put last/quorum kept")
    hosts.hosts["kv3"].shell("systemctl stop kvstore@kv3 test-sshd")
    stop(hosts, "kv4", "kv5")

    for name in ("kv1", "kv5"):
        hosts.hosts[name].shell(f"systemctl start kvstore@{name}")
        hosts.run(f"kv --timeout 60 put last/{name} kept --level one --endpoints https://{name}:8480")


def replace_majority(hosts: Site) -> None:
    advice = hosts.run(DOCTOR_COMMAND, code=None)
    assert "majority-lost.md" in advice
    assert "cluster replace" not in advice

    _, recover, restore = (
        each.replace("kv2", "kv5").replace("kv6", "kv4") for each in commands("runbooks/majority-lost")
    )
    assert "using the log of survivors/kv5" in hosts.type(recover)[-1]
    run_and_give_up_lost_hosts(hosts, restore)
    assert [hosts.run(f"kv get last/{key}") for key in ("quorum", "kv1", "kv5")] == ["kept"] * 3
    assert hosts.type(f"{SHOP_PROFILE_VARIABLE} kv get shop/size") == ["large"]
    assert "kv_raft_has_leader 1" in hosts.get("kv4", "metrics")

    hosts.hosts["kv3"].shell("systemctl start kvstore@kv3")  # the lost host is back
    wait_for(lambda: "fenced" in hosts.hosts["kv3"].shell("systemctl status kvstore@kv3 --lines=0"))
    stop(hosts, "kv3")
    for name in ("kv1", "kv4", "kv5"):
        find_leftovers = "find ~ops /tmp /var/tmp /var/lib/kvstore -name '*.pyz' -o -name 'backup.kvsnap'"
        assert hosts.hosts[name].shell(find_leftovers) == ""


def renew_expired_certificates(hosts: Site) -> None:
    # Certificates for one day are backdated, so that they expire in 45 s.
    earlier = "a._now = lambda now=a._now: now() - datetime.timedelta(days=1, seconds=-45)"
    renew = "Directory.open(pathlib.Path('kv-production')).write(renew_days=1)"
    imports = "import datetime, pathlib, kvstore.tls.authority as a; from kvcluster.production.directory import *"
    hosts.run(f'python -c "{imports}; {earlier}; {renew}"; {APPLY}')

    wait_for(lambda: "expired" in hosts.run("sleep 5; kv get shop/size", code=None), within_s=120)
    assert "First run: kv cluster renew" in hosts.run(APPLY, code=4)
    hosts.hosts["kv4"].shell("! systemctl restart kvstore@kv4")
    run_and_wait_until_healthy(hosts, *commands("runbooks/expired-certificates"))


@pytest.mark.long
@pytest.mark.root
def test_runbooks_that_replace_hosts(tmp_path: Path) -> None:
    with site(tmp_path, ["kv1", "kv2", "kv3", "kv4", "kv5"]) as hosts:
        set_up(hosts)
        with hosts.writer():
            add_and_remove_member(hosts)
            replace_disk_and_host(hosts)
            rebuild_directory(hosts)
        lose_majority(hosts)
        replace_majority(hosts)
        renew_expired_certificates(hosts)
