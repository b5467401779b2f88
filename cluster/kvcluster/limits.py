"""The bounds that local clusters enforce, each with its unit last in the name."""

from typing import Final

# Link proxies of a cluster for tests, each way of each connection.
LINK_BUFFER_BYTES_MAX: Final = 8 << 20
LINK_DELAY_MS_MAX: Final = 60_000
