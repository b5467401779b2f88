"""The child process of `kv lock` and `kv elect`, and job control on its terminal.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
