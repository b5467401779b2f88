"""The tables that decide how long a key lives: leases, deadlines, the order of eviction, and protected prefixes.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
