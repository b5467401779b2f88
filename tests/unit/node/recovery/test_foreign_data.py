"""A node does not start empty in the data directory of another store."""

import pytest

from kvstore.node.recovery.foreign_data import ForeignData, refuse_foreign_data


@pytest.mark.parametrize(
    ("file", "store"),
    [
        ("member/wal/0.wal", "etcd"),
        ("snap/db", "etcd"),
        ("dump.rdb", "Redis"),
        ("appendonly.aof", "Redis"),
        ("appendonlydir/appendonly.aof.manifest", "Redis"),
        ("raft/raft.db", "Consul"),
    ],
)
def test_directory_of_another_store_is_refused_unless_a_node_uses_it_already(tmp_path, file, store):
    (tmp_path / "lost+found").mkdir()
    refuse_foreign_data(str(tmp_path))

    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).touch()
    with pytest.raises(ForeignData, match=f"holds data of {store} .* kv import"):
        refuse_foreign_data(str(tmp_path))

    (tmp_path / "identity.json").touch()
    refuse_foreign_data(str(tmp_path))
