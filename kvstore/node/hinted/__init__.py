"""Writes at level ONE: the hint log, and its handoff to the leader.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
