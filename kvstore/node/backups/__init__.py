"""Backups, on request and on a schedule. `kvstore.node.recovery` restores them.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
