"""The limits that local clusters enforce. The name of each constant includes its unit."""

from typing import Final

# The link proxies of a test cluster; the limits apply to each direction of each connection.
LINK_BUFFER_BYTES_MAX: Final = 8 << 20
LINK_DELAY_MS_MAX: Final = 60_000
# On a throttled link, connections take turns of this many bytes. A late timer is compensated for up to this time.
LINK_THROTTLE_CHUNK_BYTES: Final = 32 << 10
LINK_BURST_S_MAX: Final = 0.02
