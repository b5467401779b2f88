"""`kv top`: live statistics of a cluster.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
