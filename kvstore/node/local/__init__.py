"""State of one process that is not in the log: watches, pending writes, subscriber counts and token renewals.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
