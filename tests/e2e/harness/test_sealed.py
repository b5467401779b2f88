"""A sealed cluster of the harness runs what `kv cluster init` turns on."""

import pytest

from kvcluster.production.plan import METRICS_USER
from kvjepsen.run.access import SealedSetup
from kvstore.client import Client, Tls
from kvstore.errors import Unauthenticated
from tests.support.steady import PATIENCE_S, wait_for


@pytest.mark.long
def test_sealed_node_requires_auth_and_writes_an_audit_log_and_backups(steady_cluster, tmp_path):
    setup = SealedSetup(tmp_path)
    cluster = steady_cluster(1, tls=True, env=setup.env | {"KV_BACKUP_EVERY_S": "1"})
    anonymous = Client(cluster.endpoints, tls=Tls(str(cluster.topology.tls.ca)), timeout_s=PATIENCE_S)
    with anonymous, pytest.raises(Unauthenticated):
        anonymous.metrics()

    access = setup.grant_access(cluster)
    with Client(cluster.endpoints, tls=access.tls, token=access.token, timeout_s=PATIENCE_S) as client:
        client.put("audited-key", "v")
        assert METRICS_USER in [user["name"] for user in client.users()]

    home = cluster.topology.home("n1")
    wait_for(lambda: b"audited-key" in (home / "audit.log").read_bytes())
    wait_for(lambda: list(home.glob("backups/*.kvsnap")))
