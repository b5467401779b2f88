"""Membership: adding and removing members, their connections and their status.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
