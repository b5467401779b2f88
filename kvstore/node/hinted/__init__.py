"""Writes at level ONE: the hint log, and its handoff to the leader.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
