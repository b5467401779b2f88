"""The services of one node: writes and reads by level, leases, watches, membership, snapshots and recovery.

Where each level is implemented:

    level    write                                             read
    ONE      hinted/local_writes.py, then handoff.py           reads/reads.py, with local/overlay.py
    QUORUM   writes/writes.py, then admission/proposals.py     reads/read_index.py
    ALL      writes/leader_writes.py, with hinted/drains.py    reads/all_reads.py

From the top down; each part imports only those below it:

    lineage.py    fences the former members of a restored cluster
    node.py       passes requests, log entries and the events of peers to the services
    services.py   creates and connects the services
    applied.py    the applied state, and what is notified when it changes
    datatypes/    streams, queues and collections
    health/       whether the node can serve
    leases/       leases, and the expiry of keys
    writes/       writes at QUORUM and ALL
    reads/        reads at every level
    membership/   adding and removing members, and their status
    recovery/     restores, and recovery from a lost majority
    backups/      backups, on request and on a schedule
    gossip/       reports between members, outside the log
    snapshots/    snapshots, and compaction of the log
    hinted/       writes at ONE: the hint log and its handoff
    clocks/       stamps, log time and the expiry clock
    admission/    the leader's queue of proposals, and its checks
    peer_api.py   the methods that members call on each other
    store.py      the interface that a node offers to `kvstore.service`
    queries.py    the kinds of read
    local/        watches, and other state that is not in the log
    base/         context, calls, timeouts, alarms and the data directory

May import `raft`, `storage`, `transport`, `state` and the layers below them, but no client protocol.
"""
