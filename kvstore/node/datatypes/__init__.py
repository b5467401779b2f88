"""Node services for streams, queues and collections, such as blocking reads.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
