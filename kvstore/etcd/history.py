"""The history of a cluster that serves the etcd protocol: kept until a client compacts it, as far as memory allows.

Clients of etcd read a long list page by page at one revision, and resume watches minutes later. The default bounds of
the history are too low for that, and are part of the log's format, so they are replaced by replicated commands.
"""

import asyncio
from typing import Final

import structlog

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands
from kvstore.model.settings import HISTORY_BYTES_MAX, HISTORY_REVISIONS_MAX, default_settings
from kvstore.node import queries
from kvstore.node.store import NodeStore

_log = structlog.get_logger("kvstore.etcd")

_RETRY_S: Final = 0.25
_TIMEOUT_S: Final = limits.TIMEOUT_MS_DEFAULT / 1000


async def raise_history_bounds(node: NodeStore, data_bytes_max: int) -> None:
    """Raises each bound that has its default value; any other value is an operator's. Retries until it is done."""
    history_bytes = min(int(data_bytes_max * limits.ETCD_HISTORY_DATA_SHARE), limits.ETCD_HISTORY_BYTES_MAX)
    for name, value in ((HISTORY_BYTES_MAX, history_bytes), (HISTORY_REVISIONS_MAX, limits.ETCD_HISTORY_CHANGES_MAX)):
        default = default_settings()[name]
        while value > default and node.machine.settings[name] == default:
            try:
                # This node may be behind, so the setting is read again through the cluster.
                _, settings = await node.view(queries.settings(), timeout_s=_TIMEOUT_S)
                if settings[name] == default:
                    auth_revision = node.auth.revision if node.auth.enabled else 0
                    op = commands.checked(commands.set_setting(name, value), auth_revision)
                    await node.write(op, timeout_s=_TIMEOUT_S)
                    _log.info("history_bound_raised", setting=name, value=value)
                break
            except KvError:
                await asyncio.sleep(_RETRY_S)
