"""The limits that local clusters and installers enforce. The name of each constant includes its unit."""

from typing import Final

# The link proxies of a test cluster; the limits apply to each direction of each connection.
LINK_BUFFER_BYTES_MAX: Final = 8 << 20
LINK_DELAY_MS_MAX: Final = 60_000
# On a throttled link, connections take turns of this many bytes. A late timer is compensated for up to this time.
LINK_THROTTLE_CHUNK_BYTES: Final = 32 << 10
LINK_BURST_S_MAX: Final = 0.02

# A node may take this long to load its data and catch up. For any other reason it may be unready only briefly.
NODE_START_S_MAX: Final = 900.0
NODE_UNREADY_S_MAX: Final = 60.0
# How long a started node looks for the other members, which may not be installed yet.
PEERS_WAIT_S: Final = 3.0
# How long a restart waits for enough other members to be ready; longer than an election.
MAJORITY_WAIT_S: Final = 10.0
PROBE_S_MAX: Final = 5.0
POLL_S: Final = 0.2
# After this time a prepared restore counts as done or abandoned.
RESTORE_AGE_S_MAX: Final = 24 * 3_600
# The disk space that a new node preallocates for its journal and its hint log, rounded up.
NEW_NODE_BYTES: Final = 64 << 20
SSH_CONNECT_S_MAX: Final = 15
# The host of a former member may hang on its broken disk. Stopping a node takes at most half of this time.
FORMER_HOST_RESPONSE_S_MAX: Final = 60
SUDO_ATTEMPTS_MAX: Final = 3
# A host ends a silent session of `kv cluster apply`, which releases its lock.
SESSION_KEEPALIVE_S: Final = 10
SESSION_SILENCE_S_MAX: Final = 60
