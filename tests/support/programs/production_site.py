"""Sets up a cluster on empty hosts with the commands of the production guide, and runs those of other pages on it."""

import json
import time

from tests.alerts.rules import load_rules
from tests.support.pages import blocks
from tests.support.programs.empty_hosts import APPLY, Site
from tests.support.steady import wait_for


def commands(page: str) -> list[str]:
    return [block.text for block in blocks(f"docs/{page}.md")]


SET_UP, WATCH, APPLICATION, SETTING = commands("start/production")
DOCTOR_COMMAND = "kv doctor --production"
SHOP_PROFILE_VARIABLE = "KV_CONFIG=shop-credentials/client.toml"


def prometheus(hosts: Site, path: str) -> dict:
    (printed,) = hosts.type(f"curl -s 'http://127.0.0.1:9090/api/v1/{path}'", code=None)
    return json.loads(printed)["data"] if printed.startswith("{") else {}


def scraped_hosts(hosts: Site) -> set[str]:
    """The hosts whose metrics Prometheus has read."""
    time.sleep(0.5)  # each poll starts processes
    targets = prometheus(hosts, "targets").get("activeTargets", [])
    return {target["labels"]["instance"].partition(":")[0] for target in targets if target["health"] == "up"}


def wait_until_healthy(hosts: Site) -> None:
    def healthy() -> bool:
        (report,) = hosts.type(DOCTOR_COMMAND, code=None)
        return "3 of 3 voters reachable" in report and report.splitlines()[-1].startswith("fine")

    wait_for(healthy)


def run_and_wait_until_healthy(hosts: Site, block: str) -> list[str]:
    """Run `block`, which ends with `kv doctor`. That last command is repeated until the cluster is healthy."""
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
    has_leader_query = 'query?query=sum(kv_raft_has_leader%7Bjob="kvstore"%7D)'  # as the rules select it
    wait_for(lambda: [row["value"][1] for row in prometheus(hosts, has_leader_query)["result"]] == ["3"])
