"""The replicated state machine.

It is deterministic, so every node that applies the same log holds the same contents. It uses no clocks, random numbers,
files, sockets or node-local settings, and does not depend on hash order.

    machine.py        the state machine's rules and its public interface
    operations.py     the effect of each operation, including writes that were already acknowledged at level ONE
    transactions.py   transactions
    changes.py        the effect of a put and of a delete, and the history of changes
    contents.py       the object that holds all replicated data
    past.py           reads of an older revision
    dumps.py, inventory.py  the contents, the list and the sizes of keys of all types
    clock_steps.py    corrections of log time
    new_cluster.py    the reset of restored contents for a new cluster
    keyspace.py       the sorted map of keys
    records.py, digest.py  the stored form of records and tombstones, and their hashes
    leases.py         leases and their attached keys
    expiry_deadlines.py, deadline_index.py  the expiry clock, and the deadlines of keys and leases
    expiry.py         the expiry of keys
    eviction/         eviction from Redis databases at their bounds
    databases.py      which Redis database holds a key, and the size of each database
    sessions.py, idempotency_keys.py, applied_hints.py  deduplication of retries
    stream_types.py   one stream of events, and its consumer groups
    stream_store.py   all streams by name, and the operations on them
    steps.py          atomic batches, whose steps change collections, strings and streams
    guards.py         their preconditions
    work.py           the estimated work of a batch
    draft.py, overlay.py  dry runs of steps
    collection_types.py  one list, hash, set or sorted set
    ranking.py, scan_index.py  the order of its members by score, and for scans
    collection_store.py  all collections by name, and popped elements awaiting delivery
    auth.py           users, roles and signing keys
    snapshot.py       saving the contents as a sequence of frames, and loading them

May import `model` and the layers below it.
"""
