"""The data directory and its recovery: snapshots, backups, restores and full disks.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
