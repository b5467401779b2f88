"""A client that has used a restored cluster never goes back to an older one, whose members may still be running.

Every response of a restored cluster has the time of the restore (`KV-Restored`). Once a client has seen one, it uses a
connection only after `/livez` has shown a cluster that began no earlier (`KV-Began`). So this needs nothing of the
older cluster, which may run an older version. Behind a proxy that spreads the requests of one connection over both
clusters, a request can still reach the older one, but its response is rejected.
"""

from collections.abc import Mapping
from typing import Final

PREDECESSOR: Final = (
    "it belongs to an older cluster than the restored one that this client has used; to go back, restart the program"
)


class LastRestore:
    """The time of the newest restore that a client has seen, in milliseconds since 1970; 0 if there was none."""

    def __init__(self) -> None:
        self.ms = 0


def header_ms(headers: Mapping[str, str], name: str) -> int:
    """The time in the header `name`; 0 if it is absent or malformed."""
    text = headers.get(name)
    return int(text) if text and text.isdecimal() and len(text) < 20 else 0
