"""The ports that existing clusters have reserved.

The port of a dead node looks free. So each cluster records its ports in a folder shared by all clusters of this user,
and new clusters avoid them. A reservation is valid only while the cluster's cluster.json exists and lists the port, so
stale records need no cleanup.
"""

import os
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def reserve_ports(ports: Iterable[int], file: Path) -> None:
    """Reserve the ports for the cluster described by `file`. This is best effort: if the reservation cannot be
    recorded, another cluster may choose the same ports.
    """
    with suppress(OSError):
        folder = _reservations_dir()
        folder.mkdir(mode=0o700, exist_ok=True)
        for port in ports:
            (folder / str(port)).write_text(str(file))


def is_reserved(port: int) -> bool:
    """Whether an existing cluster has reserved the port."""
    record = _reservations_dir() / str(port)
    try:
        if str(port) in Path(record.read_text()).read_text():
            return True
        record.unlink(missing_ok=True)
    except FileNotFoundError:
        record.unlink(missing_ok=True)
    except OSError, ValueError:
        pass
    return False


def reserving_cluster_file(port: int) -> Path | None:
    """The path of the cluster.json of the cluster that has reserved `port`; None if the port is not reserved."""
    try:
        if _reservations_dir().stat().st_uid != os.getuid():
            return None
        file = Path((_reservations_dir() / str(port)).read_text())
        return file if str(port) in file.read_text() else None
    except OSError, ValueError:
        return None


def _reservations_dir() -> Path:
    return Path(tempfile.gettempdir()) / f"kv-ports-{os.getuid()}"
