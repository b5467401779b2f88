"""`kv doctor`: small checks that diagnose a cluster from what its nodes report.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
