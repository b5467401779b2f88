"""File formats and batching for `kv import` and `kv export`.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
