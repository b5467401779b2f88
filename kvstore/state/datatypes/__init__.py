"""Collections and streams.

    collection_store.py        all collections by name, and popped elements awaiting delivery
    collection_types.py        one list, hash, set or sorted set
    ranking.py, scan_index.py  the order of its members by score, and for scans
    overlay.py                 changes on top of a read-only collection, for dry runs
    stream_store.py            all streams by name, and the operations on them
    stream_types.py            one stream of events, and its consumer groups

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
