"""docs/start/production.md is true: its commands, on empty Debian hosts with systemd, watched by Prometheus."""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.alerts.rules import rules
from tests.support.cluster import namespaces
from tests.support.pages import blocks
from tests.support.programs import systemd
from tests.support.programs.empty_hosts import Site, fill_index, site
from tests.support.steady import wait_for

SET_UP, APPLICATION, SETTING, RENEW, REPLACE, BACK_UP, RESTORE = (
    block.text for block in blocks("docs/start/production.md")
)
AS_SHOP = "KV_CONFIG=shop-credentials/client.toml"


def test_the_set_up_has_eleven_plain_commands() -> None:
    assert len(SET_UP.splitlines()) == 11
    assert not set(SET_UP) & set(";&|<>(")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Site]:
    if why := systemd.missing() or namespaces.skip_reason():
        pytest.skip(why)
    if not all(shutil.which(program, path="/usr/bin") for program in ("prometheus", "curl")):
        pytest.skip("needs prometheus and curl: cluster/install-extras.sh")
    if why := fill_index(tmp_path):
        pytest.skip(f"needs Debian's Python with venv, and a package index: {why}")
    with site(tmp_path, ["kv1", "kv2", "kv3", "kv4"]) as running:
        yield running


def prometheus(hosts: Site, path: str) -> dict:
    (printed,) = hosts.type(f"curl -s 'http://127.0.0.1:9090/api/v1/{path}'", code=None)
    return json.loads(printed)["data"] if printed.startswith("{") else {}


def scraped(hosts: Site) -> set[str]:
    """The hosts whose metrics Prometheus has read."""
    time.sleep(0.5)  # each poll starts processes
    targets = prometheus(hosts, "targets").get("activeTargets", [])
    return {target["labels"]["instance"].partition(":")[0] for target in targets if target["health"] == "up"}


def process_of(hosts: Site, name: str) -> str:
    return hosts.hosts[name].shell(f"systemctl show --property=MainPID --value kvstore@{name}")


def certificate_of(hosts: Site, name: str) -> str:
    return hosts.type(f"""python -c "import ssl; print(ssl.get_server_certificate(('{name}', 8480)))" """)[0]


@pytest.mark.long
@pytest.mark.root
def test_a_cluster_is_set_up_changed_repaired_and_restored(hosts: Site) -> None:
    kv1 = hosts.hosts["kv1"]
    printed = hosts.type(SET_UP)
    assert "waits for kv2, kv3" in printed[3]
    assert printed[7].endswith("kv3 is ready\n")
    assert printed[9].splitlines()[-1].startswith("fine")
    assert kv1.shell("getent hosts kv1").split() == ["127.0.1.1", "kv1"]
    assert kv1.shell(f"stat -c %U /proc/{process_of(hosts, 'kv1')}") == "kvstore\n"
    assert kv1.shell("systemctl is-enabled kvstore@kv1") == "enabled\n"
    wait_for(lambda: ".kvsnap\n" in kv1.shell("ls /var/backups/kvstore"))
    for path in ("v1/kv/a", "metrics"):
        anonymous = f"curl -s -o /dev/null -w '%{{http_code}}' --cacert kv-production/ca/ca.pem https://kv2:8480/{path}"
        assert hosts.type(anonymous) == ["401"]

    assert hosts.type(APPLICATION)[2] == "locked\n"
    hosts.type(f"{AS_SHOP} kv put other/color red", code=6)
    wait_for(lambda: scraped(hosts) == {"kv1", "kv2", "kv3"})
    assert sum(len(group["rules"]) for group in prometheus(hosts, "rules")["groups"]) == len(rules())
    led = 'query?query=sum(kv_raft_has_leader%7Bjob="kvstore"%7D)'  # as the rules select it
    wait_for(lambda: [row["value"][1] for row in prometheus(hosts, led)["result"]] == ["3"])

    before = process_of(hosts, "kv1")
    assert hosts.type("ssh -t kv1 sudo python3 kv1.pyz") == ["kv1 is ready\n"]
    certificate = certificate_of(hosts, "kv1")
    hosts.type(RENEW)
    wait_for(lambda: certificate_of(hosts, "kv1") != certificate)
    assert process_of(hosts, "kv1") == before

    assert "restart kvstore@kv1" in hosts.type(SETTING)[2]
    wait_for(lambda: ".kvsnap\n" in kv1.shell("ls /mnt/backups"))

    hosts.hosts["kv2"].end()
    hosts.type("kv --timeout 60 put shop/size large")
    assert "3 of 3 voters reachable" in hosts.type(REPLACE)[3]
    assert hosts.type("kv get shop/size --level one --endpoints https://kv4:8480") == ["large"]
    wait_for(lambda: scraped(hosts) == {"kv1", "kv3", "kv4"})

    hosts.type(BACK_UP)
    hosts.type("kv delete --prefix shop/")
    restore, copy, install, *rest = RESTORE.splitlines()
    refused = hosts.type("\n".join([restore, copy]) + "\n") + hosts.type(
        install.removesuffix(" --replace-data"), code=4
    )
    assert "Nothing was changed" in refused[-1]
    assert "3 of 3 voters reachable" in hosts.type("\n".join([install, *rest]))[-1]
    assert hosts.type(f"{AS_SHOP} kv get shop/color") == ["red"]
    assert "kv1.replaced-" in kv1.shell("ls /var/lib/kvstore")
    files = "kv-production/prometheus/kvstore"
    as_prometheus = f"--cacert {files}-ca.pem --cert {files}-client.pem --key {files}-client-key.pem"
    assert "kv_raft_has_leader 1" in hosts.type(f"curl -sf {as_prometheus} https://kv4:8480/metrics")[0]
