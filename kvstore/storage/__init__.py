"""Raft's durable state: the journal, its segments and snapshots, plain or encrypted.

This package may import lower layers such as `model` and `encryption`, but not `raft` or `state`.
"""
