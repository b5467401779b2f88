"""The replicated state: pure and deterministic. It reads no clock, no random number, no file, no socket, no setting of
one node, and nothing that depends on hash order: every node that applies the same log holds the same content.

    machine.py        the rules, and the public interface
    operations.py     what each operation does: of a client, or acknowledged at level ONE before
    transactions.py   transactions
    changes.py        what one put and one delete do, and the history of changes
    contents.py       everything that is replicated
    past.py           reads of an older revision
    new_cluster.py    the reset of restored contents for a new cluster
    keyspace.py       the sorted map of keys
    records.py, digest.py  the stored form of records and tombstones, and their hashes
    leases.py         leases and the keys that go with them
    deadlines.py, deadline_index.py, expiry.py  the expiry clock, deadlines of keys and leases, and their operations
    databases.py      the Redis database of a name, and the size of each
    sessions.py, idempotency_keys.py, applied_hints.py  deduplication of retries
    streams.py, stream.py  events, and groups of consumers that share them
    steps.py          atomic batches: steps that change collections, together with strings and streams
    collections.py, collection.py  lists, hashes, sets and sorted sets, and popped elements that are handed out
    auth.py           users, roles and signing keys
    snapshot.py       the contents as a stream of bounded frames, and back

May import `model` and the layers below it.
"""
