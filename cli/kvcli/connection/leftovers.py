"""Finds the variables that `kv cluster env` has set for a local cluster, by their values. Others are the user's."""

import os
import re
from pathlib import Path
from typing import Final

from kvcluster import folders
from kvcluster.reservations import reserving_cluster_file
from kvcluster.topology import HOST, TLS_DIR_NAME

# Those that only some clusters have. etcdctl warns of empty variables, so its own are left alone.
_FILES: Final = ("KV_CACERT", "KV_CERT", "KV_KEY")
_ADDRESSES: Final = ("KV_REDIS_ENDPOINTS", "KV_ETCD_ENDPOINTS")
_ADDRESS: Final = re.compile(rf"{re.escape(HOST)}:(?P<port>\d{{1,5}})")


def leftover_variables() -> list[str]:
    """The optional variables of `kv cluster env` that name the certificates or ports of a local cluster."""
    files = [name for name in _FILES if _is_local_certificate(Path(os.environ.get(name, "")))]
    return files + [name for name in _ADDRESSES if all(map(_is_local_address, os.environ.get(name, "").split(",")))]


def _is_local_certificate(path: Path) -> bool:
    if path.parent.name != TLS_DIR_NAME:
        return False
    directory = path.parent.parent
    was_purged = str(directory) == os.environ.get(folders.DIRECTORY_VARIABLE) and not os.path.exists(path)
    return was_purged or folders.kind_of(directory) == "local"


def _is_local_address(address: str) -> bool:
    match = _ADDRESS.fullmatch(address)
    return match is not None and reserving_cluster_file(int(match["port"])) is not None
