"""Whole nodes in this process: the feature level of a restored cluster, a hold, and a level that is not known."""

import asyncio
import random
import re

import pytest
from structlog.testing import capture_logs

from kvstore.client import AsyncClient
from kvstore.errors import UnknownFeatureLevel
from kvstore.model import commands, features
from kvstore.model.features import FEATURE_LEVEL, FLOOR, LEVEL, LINEAGE
from kvstore.model.primitives import Level
from kvstore.node.base.directory import bootstrap_of
from kvstore.node.recovery.new_cluster import restore, verify
from kvstore.server import Server
from kvstore.storage.backup_files import BackupDisk
from kvstore.storage.disk import OsDisk
from tests.support.commands import ROOT
from tests.support.servers.http_server import HttpConnection
from tests.support.servers.whole_nodes import configs_of, serving
from tests.support.steady import PATIENCE_S, eventually

OLD_BACKUP = str(ROOT / "tests" / "golden" / "releases" / "0.1.0" / "snapshot.kvsnap")


@pytest.fixture(autouse=True)
def _leave_signals_and_garbage_collection_alone(monkeypatch):
    monkeypatch.setattr(Server, "_set_up_process", lambda _: None)


@pytest.mark.parametrize("hold", [None, FLOOR])
async def test_a_restored_majority_has_the_highest_level_or_its_hold_when_it_is_ready(tmp_path, hold):
    assert verify(BackupDisk(), OLD_BACKUP)[1].feature_level < LINEAGE
    *configs, _absent = configs_of(tmp_path, ["n1", "n2", "n3"], feature_level_max=hold)
    for config in configs:
        restore(OsDisk(), OLD_BACKUP, config.data_dir, bootstrap_of(config), random.Random(), without_auth=True)

    async with serving(*configs) as servers:
        for server in servers:
            await eventually(lambda node=server._node: node.ready() is None)
            assert server._node.machine.feature_level == (hold or LEVEL)
            await server._node.write(commands.put(b"key", b""), level=Level.QUORUM, timeout_s=PATIENCE_S)
            await eventually(
                lambda node=server._node: node.machine.contents.restored_ms
            )  # it counts only after the rise

        host, port = servers[0]._protocols["http"].address
        async with AsyncClient(f"http://{host}:{port}") as client:
            view = await client.cluster()
        assert view.feature_level == (hold or LEVEL)
        shown = [(member.feature_level_known, member.feature_level_max) for member in view.members]
        assert shown == [(LEVEL, hold), (LEVEL, hold), (None, None)]

        connection = HttpConnection(*await asyncio.open_connection(host, port))
        metrics = (await connection.request("GET", "/metrics")).body.decode().replace(".0\n", "\n")
        connection.writer.close()
        assert f"\nkv_feature_level {hold or LEVEL}\n" in metrics
        assert f"\nkv_feature_level_max {hold or 0}\n" in metrics


async def write_as_a_newer_version(config, *, snapshot):
    with pytest.MonkeyPatch.context() as newer:
        newer.setattr(features, "LEVEL", LEVEL + 1)
        async with serving(config) as (server,):
            node = server._node
            await eventually(lambda: node.ready() is None)
            await node.write(commands.set_setting(FEATURE_LEVEL, LEVEL + 1), level=Level.ALL, timeout_s=PATIENCE_S)
            if snapshot:
                _, file = await node.compaction.open_current_snapshot(node, node._loop.time() + PATIENCE_S)
                file.close()


ADVICE = f"feature level {LEVEL + 1}, but this version .* only levels up to {LEVEL}.* run the newer version"


async def test_an_unknown_level_in_the_log_stops_the_node_with_advice(tmp_path):
    (config,) = configs_of(tmp_path, ["n1"])
    await write_as_a_newer_version(config, snapshot=False)

    with capture_logs() as logged:
        async with serving(config) as (server,), asyncio.timeout(PATIENCE_S):
            assert await server.until_stopped() == 7

    (stopped,) = (line for line in logged if line["log_level"] == "error")
    assert re.search(ADVICE, stopped["error"])
    assert "exc_info" not in stopped


async def test_an_unknown_level_in_the_snapshot_refuses_the_start_with_advice(tmp_path):
    (config,) = configs_of(tmp_path, ["n1"])
    await write_as_a_newer_version(config, snapshot=True)
    with pytest.raises(UnknownFeatureLevel, match=ADVICE) as refused:
        async with serving(config):
            pass
    assert refused.value.exit_code == 7
