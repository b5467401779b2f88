"""Releases before the previous one cannot run beside this one. Their clusters stop, and upgrade all nodes together."""

import json
import shlex
import tarfile
from contextlib import suppress

import pytest

from kvcluster import probe
from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from kvstore.client import Client
from kvstore.errors import KvError, LocalError
from kvstore.model.features import FLOOR, LEVEL
from tests.golden.releases.clients import HttpClient
from tests.support.cluster.two_releases import new_topology, old_and_new_cluster
from tests.support.commands import ROOT, kv
from tests.support.releases import RELEASE_0_20, RELEASE_0_21
from tests.support.steady import STEADY, wait_for

pytestmark = pytest.mark.long

STORED = sorted(path.parent for path in (ROOT / "tests/golden/releases").glob("*/hinted.tar.xz"))


def client_of(topology, *names):
    return Client([topology.node(name).http for name in names or topology.names], timeout_s=30, discover=False)


def can_write(client, level):
    with suppress(KvError, LocalError):
        return client.put("ready", "", level=level)


def has_equal_digests(client):
    """False while the members have none for the same log index."""
    digests = [member.digest for member in client.cluster().members]
    assert None in digests or digests == [digests[0]] * 3
    return None not in digests


def readiness(topology, name):
    return probe.readiness_error(topology.node(name), topology.addresses(name)) or ""


def wait_until_refused(topology, name):
    """Wait until the node `name`, of this version, gives both ways out as the reason why it is not ready."""
    wait_for(lambda: "go through 0.21.0" in readiness(topology, name))
    assert "stop all nodes" in readiness(topology, name)


def assert_upgraded(topology):
    with client_of(topology) as client:
        wait_for(lambda: can_write(client, "all"))
        wait_for(lambda: client.settings()["feature_level"] == LEVEL)
        wait_for(lambda: has_equal_digests(client))
        assert client.cluster().alarms == []


def by_key(records):
    return {record.get("key") or record["key_base64"]: record for record in records}


def unpack_into(topology: Topology, archive_path) -> None:
    with tarfile.open(archive_path) as archive:
        archive.extractall(topology.directory / "stored")
    for name in topology.names:
        topology.home(name).mkdir(exist_ok=True)
        (topology.directory / "stored" / name).rename(topology.data_dir(name))


@pytest.mark.parametrize("release", STORED, ids=lambda release: release.name)
def test_stored_cluster_upgrades_with_its_pending_writes(tmp_path, release):
    """Only n1 has the pending writes. It first runs alone, and then returns after the others have raised the level."""
    recorded = json.loads((release / "hinted.json").read_bytes())
    topology = new_topology(tmp_path)
    unpack_into(topology, release / "hinted.tar.xz")
    cluster = Cluster(topology, env=STEADY)

    try:
        cluster.start("n1")
        with client_of(topology, "n1") as alone:
            wait_for(lambda: can_write(alone, "one"))
            alone.put("alone", "v", level="one")
        cluster.kill("n1")

        cluster.launch(["n2", "n3"])
        with client_of(topology, "n2") as majority:
            wait_for(lambda: can_write(majority, "quorum"))
            assert majority.settings()["feature_level"] >= FLOOR
        cluster.up(timeout_s=60)
        assert_upgraded(topology)

        # Times to live have run since the release, for as long as today's date says.
        expiring = recorded.get("pending_hours", {})
        values = {key: value for key, value, _ in recorded["pending"] if key not in expiring} | {"alone": "dg=="}
        stored = by_key(recorded["contents"]["records"])
        kept = {key: each["mod_revision"] for key, each in stored.items() if not each["lease"] and key not in values}
        for endpoint in topology.endpoints:
            node = HttpClient(endpoint)
            for _, _, receipt in recorded["pending"]:
                assert node("GET", f"/v1/receipts/{receipt}")["state"] == "committed"
            records = by_key(node("GET", "/v1/kv?prefix=&limit=10000")["records"])
            assert {key: records.get(key, {}).get("value_base64") for key in values} == values
            assert {key: records[key]["mod_revision"] for key in kept} == kept
    finally:
        cluster.down()


def test_node_that_is_upgraded_from_0_20_by_mistake_keeps_its_pending_writes_and_goes_back(tmp_path):
    topology, old, new = old_and_new_cluster(RELEASE_0_20, tmp_path)
    try:
        old.up()
        with client_of(topology, "n1") as mistaken, client_of(topology, "n2") as other:
            mistaken.put("ready", "", level="all")
            old.kill("n2")
            old.kill("n3")
            mistaken.put("pending/old", "v", level="one")
            old.stop("n1")

            old.launch(["n2", "n3"])
            new.start("n1")
            wait_for(lambda: can_write(other, "quorum"))
            wait_until_refused(topology, "n1")
            mistaken.put("pending/new", "v", level="one")
            assert mistaken.get_value("pending/old", level="one") == b"v"
            assert (other.range(prefix="pending/").count, other.settings()["feature_level"]) == (0, FLOOR - 1)

            old.restart("n1", timeout_s=60)
            wait_for(lambda: can_write(other, "all"))
            assert other.range(prefix="pending/").count == 2
            wait_for(lambda: has_equal_digests(other))
    finally:
        new.down()


def test_node_that_is_left_at_0_20_is_refused_and_hands_off_its_writes_once_it_is_upgraded(tmp_path):
    topology, old, new = old_and_new_cluster(RELEASE_0_20, tmp_path)
    try:
        old.up()
        with client_of(topology, "n1") as forgotten, client_of(topology, "n2") as upgraded:
            forgotten.put("ready", "", level="all")
            old.stop("n2")
            old.stop("n3")
            new.launch(["n2", "n3"])
            wait_for(lambda: can_write(upgraded, "quorum"))

            forgotten.put("pending", "v", level="one")
            wait_for(lambda: "go through 0.21.0" in kv("status", "--endpoints", topology.node("n2").http).stdout)
            wait_for(lambda: readiness(topology, "n1"))
            assert (upgraded.get_value("pending"), upgraded.settings()["feature_level"]) == (None, FLOOR)

            restarted = kv("cluster", "restart", "n1", "--dir", str(topology.directory), env=STEADY)
            assert restarted.returncode == 0, restarted.stderr
            assert_upgraded(topology)
            assert upgraded.get_value("pending") == b"v"
    finally:
        new.down()


@pytest.mark.parametrize(("release", "hold"), [(RELEASE_0_20, 0), (RELEASE_0_21, FLOOR - 1)], ids=["0.20.0", "held"])
def test_local_cluster_starts_no_node_beside_old_ones_and_advises_a_full_stop(tmp_path, release, hold):
    topology, old, new = old_and_new_cluster(release, tmp_path)
    old = Cluster(topology, env=old.node_variables | {"KV_FEATURE_LEVEL_MAX": str(hold)})
    try:
        old.up()
        with client_of(topology) as client:
            client.put("before", "v", level="all")
            old.stop("n3")
            before = old.describe()

            for command in (["restart", "n1"], ["restart", "n1", "n2", "n3"], ["up"], ["up", "n3"], ["add"]):
                refused = kv("cluster", *command, "--dir", str(topology.directory))
                assert (refused.returncode, "cannot run beside n1, n2" in refused.stderr) == (4, True), refused.stderr
                assert "go through 0.21.0" in refused.stderr
            assert Cluster.open(topology.directory).describe() == before

            for advised in refused.stderr.partition("upgrade all nodes together: ")[2].split("; then: "):
                assert kv(*shlex.split(advised)[1:], env=STEADY).returncode == 0
            assert_upgraded(topology)
            assert client.get_value("before") == b"v"
    finally:
        new.down()
