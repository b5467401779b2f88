"""A store, agents and deployments on separate hosts, set up as the manual says, keep serving when hosts fail."""

import json
import signal
import sys
import time

import pytest

from tests.support.fleet.separate_hosts import MultiHostFleet, fleet
from tests.support.steady import wait_for

__all__ = ["fleet"]

pytestmark = pytest.mark.long
WITHOUT_MAJORITY_S = 60.0
LOOKUP_SCRIPT = """
import sys, urllib.request
from dnslib import DNSRecord
answer = DNSRecord.parse(DNSRecord.question("shop.service.consul").send(sys.argv[1], 8600, timeout=9))
print(*sorted(str(each.rdata) for each in answer.rr))
print(urllib.request.urlopen(f"http://{sys.argv[1]}:8500/v1/health/service/shop?passing", timeout=9).read().decode())
"""


def test_no_request_fails_during_host_and_store_failures(fleet: MultiHostFleet) -> None:
    command = ["--command", "LISTEN=0.0.0.0 exec python -m shop", "--health", "/up", "--route", "/", "--replicas", "3"]
    fleet.deploy("deploy", "wheels/shop-1.0-py3-none-any.whl", *command)
    fleet.deploy("config", "set", "shop", "--secret", "TOKEN", stdin="correct horse")
    assert fleet.deploy("run", "shop", "--", "printenv", "TOKEN") == "correct horse\n"
    wait_for(lambda: len(fleet.instances()) == 3, within_s=120)
    instances = fleet.instances()

    # Discovery from another host, by DNS and by Consul's API.
    lookup = fleet.operator.run(sys.executable, "-c", LOOKUP_SCRIPT, fleet.hosts["kv1"].address).splitlines()
    assert lookup[0].split() == sorted(fleet.hosts[host].address for host in instances.values())
    assert {each["Service"]["ID"] for each in json.loads(lookup[1])} == instances.keys()

    cut_off = next(host for host in instances.values() if host != "web-1")
    with fleet.checked_requests(cuts=4):
        fleet.hosts[cut_off].unplug()
        # Another host takes over.
        wait_for(lambda: len(fleet.instances().keys() - instances.keys()) == 1, within_s=120)
        fleet.hosts[cut_off].plug()
        wait_for(lambda: len(fleet.instances(also_silent=True)) == 3, within_s=120)  # the surplus instance has stopped

    # A new version is deployed while one host is powered off, and the store has no majority for a minute.
    before = fleet.instances(also_silent=True)
    with fleet.checked_requests(cuts=4, lost=4):
        fleet.deploy("deploy", "shop==1.1", "--detach")
        wait_for(lambda: fleet.instances().keys() - before.keys(), within_s=120)
        fleet.hosts["kv3"].power_off()
        fleet.running["kv1 node"].end(signal.SIGKILL)
        time.sleep(WITHOUT_MAJORITY_S)
        fleet.start_node("kv1")
        fleet.hosts["kv3"].power_on()
        fleet.start_node("kv3")
        fleet.start_agent("kv3")
        wait_for(lambda: "success" in fleet.deploy("deploy", "status", code=None), within_s=120)
        newest = json.loads(fleet.deploy("deploy", "status", "-o", "json"))["shop"]["release"]
        wait_for(
            lambda: {each.rsplit("-", 1)[0] for each in fleet.instances(also_silent=True)} == {f"shop-{newest}"},
            within_s=120,
        )
    assert len(fleet.instances()) == 3
