"""Recognizes the data directories of other stores. A node would start empty in one, as if the data were lost."""

from pathlib import Path
from typing import Final

from kvstore.errors import LocalError
from kvstore.node.base.directory import IDENTITY_FILE
from kvstore.util.file_status import exists

# The store, the files that identify it, and the command that copies its data.
_STORES: Final = (
    ("etcd", ("member/wal", "member/snap", "snap/db"), "etcdctl get --prefix '' -w json | kv import --skip-leased -"),
    ("Redis", ("*.rdb", "*.aof", "appendonlydir"), "kv import redis://HOST:6379"),
    ("Consul", ("raft/raft.db", "raft/wal"), "consul kv export | kv import -"),
)


class ForeignData(LocalError):
    """The data directory belongs to another store."""

    exit_code = 7


def refuse_foreign_data(directory: str) -> None:
    """Raise ForeignData if `directory` has the files of another store, unless a node has been using it already."""
    root = Path(directory)
    if exists(root / IDENTITY_FILE):
        return
    for store, patterns, command in _STORES:
        if evidence := next((path for pattern in patterns for path in root.glob(pattern)), None):
            raise ForeignData(
                f"{directory} holds data of {store} ({evidence.relative_to(root)}), which kvstore cannot open. Give an "
                f"empty --data-dir, then copy the data from the running {store}: {command} (docs/guides/moving.md)"
            )
