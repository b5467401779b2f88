"""The bounds that local clusters enforce, each with its unit last in the name."""

from typing import Final

# Link proxies of a cluster for tests, each way of each connection.
LINK_BUFFER_BYTES_MAX: Final = 8 << 20
LINK_DELAY_MS_MAX: Final = 60_000
# On a throttled link, connections take turns with so many bytes. A late timer is made up for within this time.
LINK_TURN_BYTES: Final = 32 << 10
LINK_BURST_S_MAX: Final = 0.02
