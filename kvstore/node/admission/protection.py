"""Protected keys, which cache traffic must not delete or crowd out: held locks, and keys under protected prefixes.

FLUSHDB and FLUSHALL spare them, and a full store keeps a reserve for them (`kvstore.node.admission.quota`).
"""

from collections.abc import Iterable

from kvstore import limits
from kvstore.model.primitives import DATABASE_PREFIXES
from kvstore.state.lifetimes.protected_prefixes import protected_prefixes
from kvstore.state.machine import Machine


def unprotected(machine: Machine, names: Iterable[bytes]) -> list[bytes]:
    """`names` without protected ones, and without the held locks of database 0."""
    protected = protected_prefixes(machine.contents)
    return [
        name
        for name in names
        if not name.startswith(protected)
        and (name.startswith(DATABASE_PREFIXES) or not has_client_lease(machine, name))
    ]


def has_client_lease(machine: Machine, key: bytes) -> bool:
    """Whether `key` is attached to a lease that a client granted explicitly, as for a lock or an election.

    Before feature level 8, the time to live of a Redis key was stored as an ordinary lease. So a lease is assumed to be
    only a time to live if it predates that level, is long, and has a single key.
    """
    record = machine.get(key)
    leases = machine.leases
    deadlines = machine.deadlines
    if record is None or not record.lease or leases.ends_with_last_key(record.lease):
        return False

    is_old = not deadlines.running or record.lease < deadlines.first_lease
    is_long = (leases.ttl_ms(record.lease) or 0) > limits.LONG_LEASE_MS
    return not (is_old and is_long and leases.count(record.lease) == 1)
