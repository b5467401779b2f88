"""The load generator of `kv bench`: parameters (plan), clients (protocols), workloads (load, fanout), results (tally,
document) and progress (live).

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
