"""The child process of `kv lock` and `kv elect`, job control on its terminal, and the signals of `kv serve`.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
