"""Leases and times to live: the leader's timers, and the entries that it proposes when they expire.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
