"""The services of one node: writes and reads by level, leases, watches, membership and recovery.

May import `raft`, `storage`, `transport`, `state` and the layers below them, but no client protocol.
"""
