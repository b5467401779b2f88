"""The commands of docs/guides/moving.md import what etcd, Consul and a Redis server export."""

from pathlib import Path

import pytest

from tests.support.pages import blocks, run_commands

# Shell functions stand in for etcdctl and consul, and a second node for the Redis server.
SET_UP_SCRIPT = """
etcdctl() {
    echo '{"header": {"cluster_id": 14841639068965178418, "revision": 7}, "count": 1, "kvs": [{"key": "c2hvcC9ob3N0",
           "create_revision": 2, "mod_revision": 7, "version": 3, "value": "ZGIxLmludGVybmFs"}]}'
}
consul() {
    echo '[{"key": "web/color", "flags": 0, "value": "Z3JlZW4="}, {"key": "web/motd", "flags": 0, "value": "aGVsbG8="}]'
}
kv serve --data-dir old --listen 127.0.0.1:8482 --listen-redis 127.0.0.1:6379 2> old.log &
kv serve --data-dir new --listen 127.0.0.1:8480 2> new.log &
export KV_ENDPOINTS=http://127.0.0.1:8480
job='{"key": "jobs", "type": "list", "value": ["resize", "mail"]}'
until echo "$job" | kv import - --database 1 --endpoints 127.0.0.1:8482; do sleep 0.2; done
until kv put ready yes; do sleep 0.2; done
"""


@pytest.mark.long
def test_data_of_each_system_is_imported(tmp_path: Path) -> None:
    from_servers = blocks("docs/guides/moving.md")[:3]  # tests/integration/cli/test_backup_file_advice.py has the rest
    imports = [block.text.replace("old:6379", "127.0.0.1:6379") for block in from_servers]
    *_, strings, jobs = run_commands([SET_UP_SCRIPT, *imports, "kv get '' --prefix", "kv get __db1__:jobs"], tmp_path)
    assert "shop/host\tdb1.internal\nweb/color\tgreen\nweb/motd\thello\n" in strings
    assert jobs.endswith("resize\nmail\n")
