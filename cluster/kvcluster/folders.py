"""Which cluster directory a command means, and which kind of cluster a directory holds.

`kv cluster up` (this machine) and `kv cluster init` (separate hosts) both write a cluster.json, in unrelated formats.
"""

import json
import os
from pathlib import Path
from typing import Final, Literal

from kvstore.util.file_status import exists

FILE_NAME: Final = "cluster.json"
DIRECTORY_VARIABLE: Final = "KV_CLUSTER_DIR"
DEFAULT_DIRECTORY: Final = Path("kv-cluster")
QUICKSTART_DIRECTORY: Final = Path("kv-quickstart")

Kind = Literal["local", "hosts"]


def kind_of(directory: Path) -> Kind | None:
    """The kind of cluster in `directory`; None if it has no readable cluster.json of either kind."""
    try:
        document = json.loads((directory / FILE_NAME).read_bytes())
    except OSError, ValueError:
        return None

    match document:
        case {"format": _}:
            return "hosts"
        case {"version": _}:
            return "local"
    return None


def local_folder(*, or_quickstart: bool = True) -> Path:
    """The directory that a command for a local cluster means without --dir. It may hold no cluster.

    That is KV_CLUSTER_DIR, or else ./kv-cluster. With `or_quickstart`, it is ./kv-quickstart if only that has one.
    """
    if or_quickstart and has_only_quickstart():
        return QUICKSTART_DIRECTORY
    return Path(os.environ.get(DIRECTORY_VARIABLE) or DEFAULT_DIRECTORY)


def has_only_quickstart() -> bool:
    """Whether ./kv-quickstart has a cluster, while ./kv-cluster has none and KV_CLUSTER_DIR is not set."""
    if os.environ.get(DIRECTORY_VARIABLE) or kind_of(QUICKSTART_DIRECTORY) != "local":
        return False
    try:
        return not exists(DEFAULT_DIRECTORY / FILE_NAME)
    except OSError:
        return False  # it may have one; a command that opens it reports the error
