"""The clocks of a node: the hybrid clock that stamps writes at level ONE, the time in log entries, and the expiry
clock.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
