"""The replicated state machine.

It is deterministic, so every node that applies the same log holds the same contents. It uses no clocks, random numbers,
files, sockets or node-local settings, and does not depend on hash order.

From the top down; each part imports only those below it:

    views/       dry runs, dumps and sizes, read from a machine
    machine.py   the state machine's rules and its public interface
    snapshots/   saving and loading the contents
    past.py      reads of an older revision
    effects/     what each operation does to the contents
    contents.py  the object that holds all replicated data: the strings, and the tables below
    datatypes/   collections and streams
    lifetimes/   leases, deadlines, and the order of eviction
    ordering/    the history, tombstones, delete marks, and corrections of log time
    retries/     sessions, idempotency keys, and applied hints
    auth.py      users, roles and signing keys
    base/        the sorted map, stored records, the digest, and Redis databases

May import `model` and the layers below it.
"""
