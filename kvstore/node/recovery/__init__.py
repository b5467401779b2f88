"""The data directory and its recovery: snapshots, backups, restores, fencing of former members, and full disks.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
