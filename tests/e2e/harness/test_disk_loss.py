"""`kv chaos odds --fault destroy` on real clusters, with the real `kv member recover`."""

import json

import pytest

from kvcli import main

DESTROY = ["chaos", "odds", "--fault", "destroy", "-o", "json"]


@pytest.mark.long
@pytest.mark.parametrize("n", [3, 5])
def test_write_is_lost_only_with_all_its_disks(n, capfd):
    assert main.run([*DESTROY, "--nodes", str(n)]) == 0
    assert len(json.loads(capfd.readouterr().out)["disk_losses"]) == 2 * (2**n - 2)


@pytest.mark.long
def test_recovery_without_the_pending_writes_is_refuted(capfd):
    assert main.run([*DESTROY, "--nodes", "2", "--mutant", "drops-pending"]) == 1
    assert json.loads(capfd.readouterr().out)["disk_losses"][0]["problems"] == ["one/n2 is lost"]
