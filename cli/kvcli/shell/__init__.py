"""`kv shell`: the commands of `kv`, line by line, plus dot commands for the shell itself.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
