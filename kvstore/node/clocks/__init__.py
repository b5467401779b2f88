"""The clocks of a node: the hybrid clock that stamps writes at level ONE, the time in log entries, and the expiry
clock.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
